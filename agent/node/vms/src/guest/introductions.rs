//! The identities that a guest is to get.

use std::sync::Arc;

use super::Introduction;

pub(super) type Identities = tokio::sync::watch::Receiver<Option<Arc<Introduction>>>;

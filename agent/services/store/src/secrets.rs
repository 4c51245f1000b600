//! What is needed to use a bucket, and must appear in no log or answer.

use serde::{Deserialize, Serialize};

use crate::{credentials::Credentials, key::Key};

/// The state stores this as encrypted JSON, so the names of fields and variants must not change.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Secrets {
    pub key: Key,
    pub credentials: Credentials,
}

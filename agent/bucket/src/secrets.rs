//! What is needed to use a bucket, and must appear in no log or answer.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::key::Key;

/// The state stores this as encrypted JSON, so the names of fields and variants must not change.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Secrets {
    pub key: Key,
    pub credentials: Credentials,
}

#[derive(Clone, Serialize, Deserialize)]
pub enum Credentials {
    /// For a folder.
    None,
    Static {
        access_key_id: String,
        secret_access_key: String,
        session_token: Option<String>,
    },
    /// The AWS variables of each process, or else the role of its host.
    OfHost,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::None => "None",
            Self::Static { .. } => "Static",
            Self::OfHost => "OfHost",
        })
    }
}

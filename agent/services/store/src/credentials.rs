//! How a node signs in to S3.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A part of the stored secrets, so the names of fields and variants must not change.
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

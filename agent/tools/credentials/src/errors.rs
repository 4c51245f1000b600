//! Errors about identities, certificates and keys.

use std::{
    io,
    path::{Path, PathBuf},
};

use crate::names;

/// An error about identities, certificates or keys. No message contains a secret.
#[derive(Debug, thiserror::Error)]
pub enum TrustError {
    /// A file or folder could not be read or written.
    #[error("cannot {action} {}", path.display())]
    File {
        /// The failed action, such as "read" or "write".
        action: &'static str,
        /// The file or folder.
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The content of a file is invalid.
    #[error("{} is damaged: {problem}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong with the content.
        problem: String,
    },
    /// A certificate or key could not be created.
    #[error("cannot create a certificate")]
    Certificate(#[from] rcgen::Error),
    /// The operating system provided no random numbers.
    #[error("the operating system provides no random numbers")]
    NoRandomness,
    /// A certificate request, certificate or key is invalid.
    #[error("{what} is not valid: {problem}")]
    Malformed {
        /// The kind of object.
        what: &'static str,
        /// What is wrong with it.
        problem: String,
    },
    /// rustls does not accept the keys and certificates.
    #[error("TLS cannot be set up")]
    Tls(#[from] rustls::Error),
    /// A name or an address is malformed.
    #[error(transparent)]
    Name(#[from] names::NameError),
    /// A join token is invalid.
    #[error(transparent)]
    Token(#[from] TokenError),
    /// The data directory belongs to another cluster.
    #[error("{} belongs to the cluster {cluster}", path.display())]
    OtherCluster {
        /// The directory.
        path: PathBuf,
        /// The id of the cluster that it belongs to.
        cluster: String,
    },
    /// The data directory belongs to a node with another name.
    #[error("{} already belongs to the node {name:?}", path.display())]
    OtherNode {
        /// The directory.
        path: PathBuf,
        /// The name of the node that it belongs to.
        name: String,
    },
    /// The directory's node was removed from its cluster.
    #[error(
        "{} holds node {name:?}, which was removed from its cluster on {at} and cannot come back", path.display()
    )]
    Removed {
        /// The directory.
        path: PathBuf,
        /// The node's name.
        name: String,
        /// The time at which the node learned that it was removed.
        at: String,
    },
    /// The directory contains files that are not from a node.
    #[error("{} is not empty and holds no node (it contains {found:?})", path.display())]
    NotEmpty {
        /// The directory.
        path: PathBuf,
        /// The name of such a file.
        found: String,
    },
    /// The directory holds no node.
    #[error("{} holds no node", path.display())]
    NoNode {
        /// The directory.
        path: PathBuf,
    },
    /// Another process uses the directory.
    #[error("{} is in use by another fpagent", path.display())]
    Locked {
        /// The directory.
        path: PathBuf,
    },
}

impl TrustError {
    /// Returns a closure for `map_err` that adds the failed action and the path to an error.
    pub fn file(action: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::File {
            action,
            path,
            source,
        }
    }

    /// The error for a file whose content is invalid.
    pub fn damaged(path: &Path, problem: String) -> Self {
        Self::Damaged {
            path: path.to_owned(),
            problem,
        }
    }

    /// The error for an authority whose certificate or key cannot be used.
    pub fn malformed_authority(problem: String) -> Self {
        Self::Malformed {
            what: "the authority",
            problem,
        }
    }
}

/// An invalid join token. The text itself is a secret, and appears in no message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The text does not look like a token.
    #[error(
        "this is not a join token: a join token begins with \"fpjoin1.\" and comes from `fpagent token create`"
    )]
    NotAToken,
    /// The token has another version.
    #[error(
        "this fpagent does not support the version of this join token: use the cluster's version of fpagent"
    )]
    OtherVersion,
    /// The token was truncated or altered.
    #[error(
        "this join token is damaged: a part is missing or was changed; copy the whole token again"
    )]
    Damaged,
}

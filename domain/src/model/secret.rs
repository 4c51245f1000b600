//! Secrets for the header rules of egress policies, and for the guests of forks. The state contains them only encrypted.

use std::{collections::BTreeMap, sync::Arc};

use super::values::{Labels, Millis};
use crate::{authority::Fingerprint, layout::layouts};

/// The keys that the cluster's secrets need.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Vault {
    /// The keys that encrypt the secrets. They are themselves encrypted with the key of the cluster's authority, which no
    /// record contains: once for each authority that a node may be using.
    pub keys: BTreeMap<Fingerprint, Vec<u8>>,
    /// The certificate, in PEM, that guests trust for hosts with header rules.
    pub certificate: String,
    /// The private key of `certificate`, encrypted like a secret.
    pub signing_key: Vec<u8>,
}

/// A secret of an owner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Secret {
    /// The encrypted value.
    pub sealed: Vec<u8>,
    pub labels: Labels,
    /// How often a value was stored, from 1.
    pub version: u64,
    pub created_at: Millis,
    pub updated_at: Millis,
}

/// The encrypted values of a fork's secrets, by key.
pub type SealedSecrets = Arc<BTreeMap<String, Vec<u8>>>;

layouts! {
    struct Vault { keys, certificate, signing_key }
    struct Secret { sealed, labels, version, created_at, updated_at }
}

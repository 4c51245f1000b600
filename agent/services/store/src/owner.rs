//! The record of who owns a cluster's objects. It is the only object in plain text, so that a wrong key can be told from
//! damage.

use std::fmt;

use crate::{errors::BucketError, key::Key};

pub(crate) const NAME: &str = "owner";

pub(crate) struct OwnerRecord {
    owner: u128,
    key_id: String,
}

impl OwnerRecord {
    pub(crate) fn new(owner: u128, key: &Key) -> Self {
        Self {
            owner,
            key_id: key.id(),
        }
    }

    pub(crate) fn parse(bytes: &[u8]) -> Result<Self, BucketError> {
        let text = String::from_utf8_lossy(bytes);
        let words: Vec<_> = text.split_whitespace().collect();

        if let ["forkypig-store", "1", "owner", owner, "key", key_id] = words[..]
            && let Ok(owner) = u128::from_str_radix(owner, 16)
        {
            return Ok(Self {
                owner,
                key_id: key_id.to_owned(),
            });
        }
        Err(BucketError::Damaged(NAME.to_owned()))
    }

    pub(crate) fn owner(&self, key: &Key) -> Result<u128, BucketError> {
        if self.key_id != key.id() {
            return Err(BucketError::WrongKey);
        }
        Ok(self.owner)
    }
}

impl fmt::Display for OwnerRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "forkypig-store 1\nowner {:032x}\nkey {}",
            self.owner, self.key_id
        )
    }
}

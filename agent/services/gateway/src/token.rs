//! Tokens: each stands for one API key at one sandbox, upload or volume.
//!
//! No token is stored. Every node derives it from the key's hash, so it ends with its key. A *sealed* token also depends
//! on a secret that only the key of the cluster's authority opens. Tokens from before that feature keep their value.

use domain::{CertificateId, State};
use ring::hmac;
use tokio::time::Instant;
use tonic::Status;
use trust::encryption::TokenSecrets;

use crate::{
    agent::retry,
    caller::Caller,
    limits::RETRY_TIMEOUT,
    secret::{PREFIX, hex, same},
};

/// What a token permits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Commands and files.
    Guest = 1,
    /// Requests to ports.
    Ports = 2,
    /// The upload of one archive for a build. Its subject is a hash, not an id.
    Upload = 3,
    /// The files of a volume.
    Volume = 4,
}

/// Returns the caller's token for `subject`. The first sealed token of a cluster creates the secret.
pub async fn issue(caller: &Caller, subject: u128, purpose: Purpose) -> Result<String, Status> {
    if let Some(token) = of_caller(caller, subject, purpose) {
        return Ok(token);
    }

    retry(|| {
        caller
            .agent
            .create_token_secret(Instant::now() + RETRY_TIMEOUT)
    })
    .await?;
    of_caller(caller, subject, purpose).ok_or_else(|| {
        let keys = &caller.agent.state().certificates;
        if keys.contains_key(&caller.user.certificate) {
            Status::unavailable("this node does not use the cluster's new CA yet: try again")
        } else {
            Status::unauthenticated("the API key has expired")
        }
    })
}

fn of_caller(caller: &Caller, subject: u128, purpose: Purpose) -> Option<String> {
    let state = &caller.agent.state();
    let secrets = caller.agent.token_secrets(state);
    Tokens { state, secrets }.derive(caller.user.certificate, subject, purpose)
}

/// The tokens that are valid in one version of the state.
pub struct Tokens<'a> {
    pub state: &'a State,
    /// See [`crate::Agent::token_secrets`].
    pub secrets: TokenSecrets,
}

impl Tokens<'_> {
    /// Returns `None` if there is no such key, or if the token needs a secret and there is none.
    pub fn derive(&self, key: CertificateId, subject: u128, purpose: Purpose) -> Option<String> {
        let record = self.state.certificates.get(&key)?;
        let is_kept =
            purpose != Purpose::Upload && (1..=record.last_unsealed_id).contains(&subject);

        let mut signer = record.key_hash?.to_vec();
        if !is_kept {
            let replacement = self.state.replacement.as_ref();
            let secret = if replacement.is_some_and(|one| one.new.fingerprint == record.authority) {
                self.secrets.of_successor
            } else {
                self.secrets.usual
            };
            signer.extend(secret?);
        }

        let message = [&subject.to_be_bytes()[..], &[purpose as u8]].concat();
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &signer), &message);
        Some(format!("{PREFIX}{key}_{}", hex(tag.as_ref())))
    }

    /// Returns the key from which a token for this subject was derived.
    pub fn key_of(&self, token: &str, subject: u128, purpose: Purpose) -> Option<CertificateId> {
        let key = token
            .strip_prefix(PREFIX)?
            .split_once('_')?
            .0
            .parse()
            .ok()?;
        same(token, &self.derive(key, subject, purpose)?).then_some(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD_KEY: CertificateId = CertificateId(1);
    const NEW_KEY: CertificateId = CertificateId(2);
    const OLD_VM: u128 = 7;
    const NEW_VM: u128 = 8;

    /// The old key has issued unsealed tokens for subjects up to `last_old_id`, and the new key for those up to `last_new_id`.
    fn state(last_old_id: u128, last_new_id: u128) -> State {
        let mut state = State::new();
        for (id, last_unsealed_id) in [(OLD_KEY, last_old_id), (NEW_KEY, last_new_id)] {
            let record = domain::Certificate {
                name: id.to_string(),
                owner: "ann".into(),
                role: domain::Role::Operator,
                created_at: 0,
                expires_at: 1,
                revoked_at: None,
                authority: [0; 32],
                key_hash: Some([id.0 as u8; 32]),
                session: None,
                last_unsealed_id,
            };
            state.certificates.insert(id, record);
        }
        state
    }

    fn usual(secret: Option<[u8; 32]>) -> TokenSecrets {
        TokenSecrets {
            usual: secret,
            of_successor: None,
        }
    }

    #[test]
    fn a_token_fits_one_key_one_sandbox_and_one_purpose() {
        let tokens = Tokens {
            state: &state(OLD_VM, 0),
            secrets: usual(Some([9; 32])),
        };
        let token = tokens.derive(NEW_KEY, NEW_VM, Purpose::Ports).unwrap();

        assert_eq!(tokens.key_of(&token, NEW_VM, Purpose::Ports), Some(NEW_KEY));
        assert_eq!(tokens.key_of(&token, OLD_VM, Purpose::Ports), None);
        assert_eq!(tokens.key_of(&token, NEW_VM, Purpose::Guest), None);
        let forged = token.replace(&NEW_KEY.to_string(), &OLD_KEY.to_string());
        assert_eq!(tokens.key_of(&forged, NEW_VM, Purpose::Ports), None);
    }

    #[test]
    fn the_state_alone_gives_only_the_tokens_of_old_keys_for_old_sandboxes() {
        let backup = Tokens {
            state: &state(u128::MAX, u128::MAX),
            secrets: usual(None),
        };
        let state = &state(OLD_VM, 0);

        for secrets in [None, Some([9; 32])].map(usual) {
            for (key, vm, is_valid) in [
                (OLD_KEY, OLD_VM, true),
                (OLD_KEY, NEW_VM, false),
                (NEW_KEY, OLD_VM, false),
            ] {
                let token = backup.derive(key, vm, Purpose::Guest).unwrap();
                let found = Tokens { state, secrets }.key_of(&token, vm, Purpose::Guest);
                assert_eq!(found, is_valid.then_some(key));
            }
        }
    }
}

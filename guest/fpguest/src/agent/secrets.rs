//! Answers a program's request for a setting or a secret. Each secret is fetched from the host, so that it is not in the
//! memory that snapshots and forks get.

use std::io;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use fp_guest::channel::{
    message::{EncryptedSecret, FetchSecret, Request, request::What},
    mux::Broken,
    secret::OneTimeKey,
};
use serde_json::{Value, json};
use tokio::sync::Mutex;

use super::shared::Agent;

/// Any number of programs may ask at once, but a guest has only a few streams.
static TURN: Mutex<()> = Mutex::const_new(());

#[derive(Debug, thiserror::Error)]
pub enum GetError {
    #[error("no setting or secret {0:?} was given with the request for this fork")]
    Unknown(String),
    #[error("the host's answer is invalid")]
    Answer,
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Broken(#[from] Broken),
}

/// Returns the answer for the program. With a `public_key`, this agent does not see a fetched secret.
pub async fn get(
    agent: &Agent,
    key: String,
    public_key: Option<Vec<u8>>,
) -> Result<Value, GetError> {
    let identity = agent.identity.borrow().clone().unwrap_or_default();
    if let Some(value) = identity.settings.get(&key) {
        return Ok(json!({ "value": value }));
    }
    if let Some(value) = identity.secrets.get(&key) {
        return Ok(describe(value));
    }
    if !identity.secret_keys.contains(&key) {
        return Err(GetError::Unknown(key));
    }

    if let Some(public_key) = public_key {
        let secret = fetch(agent, key, public_key).await?;
        return Ok(
            json!({ "public_key": secret.public_key, "base64": STANDARD.encode(secret.value) }),
        );
    }
    let own_key = OneTimeKey::generate()?;
    let secret = fetch(agent, key, own_key.public_key()).await?;
    Ok(describe(&own_key.decrypt(&secret).ok_or(GetError::Answer)?))
}

fn describe(value: &[u8]) -> Value {
    match std::str::from_utf8(value) {
        Ok(text) => json!({ "value": text }),
        Err(_) => json!({ "base64": STANDARD.encode(value) }),
    }
}

async fn fetch(
    agent: &Agent,
    key: String,
    public_key: Vec<u8>,
) -> Result<EncryptedSecret, GetError> {
    let request = Request::from(What::FetchSecret(FetchSecret { key, public_key }));
    let _turn = TURN.lock().await;
    loop {
        let link = agent.wait_for_link().await?;
        match async { link.open(&request)?.hear().await }.await {
            // The host of the next session knows which VM this is by then, and whether it has such a secret.
            Err(Broken::Lost(_) | Broken::Forked) => tokio::task::yield_now().await,
            answer => return answer?.ok_or(GetError::Answer),
        }
    }
}

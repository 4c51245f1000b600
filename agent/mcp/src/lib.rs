//! A Model Context Protocol server on standard input and output. It is a client of the HTTP gateway, so it has exactly
//! the rights of its API key.

mod api;
mod command;
mod history;
mod screen;
mod tools;

use rmcp::ServiceExt as _;
use serde_json::json;

pub use self::api::Error;

/// Serves one assistant until it closes the input.
///
/// # Errors
/// The gateway cannot be reached or refuses the key, or the assistant violates the protocol.
pub async fn serve(url: &str, key: &str) -> Result<(), Error> {
    let api = api::Api::new(url, key)?;
    // A wrong address or key is reported to the person who configures the assistant, not at its first call.
    api.call("ClusterService/GetStatus", json!({})).await?;
    let session = tools::Tools(api).serve(rmcp::transport::stdio()).await;
    let ended = session
        .map_err(|error| Error::Session(error.into()))?
        .waiting()
        .await;
    ended
        .map(drop)
        .map_err(|error| Error::Session(error.into()))
}

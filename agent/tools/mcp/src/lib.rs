//! The tools of the Model Context Protocol. They call the JSON API, so they have exactly the rights of an API key.
//!
//! `fpagent mcp` offers them on standard input and output, and the gateway over HTTP. All tools refuse unknown arguments,
//! because an assistant that guesses a name would otherwise believe in a restriction or a dry run that it has not got.

mod api;
mod command;
mod history;
mod http;
mod screen;
mod tools;

use rmcp::ServiceExt as _;
use serde_json::json;

pub use self::{
    api::{Answers, Error, Transport},
    http::Http,
    tools::Tools,
};

/// Serves one assistant on standard input and output, until it closes the input.
///
/// # Errors
/// The gateway cannot be reached or refuses the key, or the assistant violates the protocol.
pub async fn serve(gateway: Http) -> Result<(), Error> {
    let tools = Tools::new(gateway);
    // A wrong address or key is reported to the person who configures the assistant, not at its first call.
    tools.0.call("ClusterService/GetStatus", json!({})).await?;
    let session = tools.serve(rmcp::transport::stdio()).await;
    let ended = session
        .map_err(|error| Error::Session(error.into()))?
        .waiting()
        .await;
    ended
        .map(drop)
        .map_err(|error| Error::Session(error.into()))
}

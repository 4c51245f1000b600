//! Cancels calls for clients of MCP before 2026-07-28, which send a notice and leave the call's request open.
//!
//! A balancer may send the notice to another node than the call, so all nodes are told. Assistants that share a key use the
//! same request ids. They are told apart by a session id, which each client gets at its start, and which no node stores.

use std::collections::VecDeque;

use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::watch;

use crate::caller::Caller;

pub(super) const SESSION: &str = "mcp-session-id";

/// Names a call in the whole cluster.
type CallId = Vec<u8>;

/// The parts of a JSON-RPC message that concern cancellation.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Message {
    pub method: String,
    pub id: Value,
    pub params: Parameters,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Parameters {
    /// The call that a notice cancels.
    pub request_id: Value,
}

pub(super) fn call_id(caller: &Caller, session: &str, request: &Value) -> CallId {
    let name = format!("{} {request} {session}", caller.user.certificate);
    digest(&SHA256, name.as_bytes()).as_ref().to_vec()
}

/// Returns when the call is among the node's recent cancellations. A notice that has overtaken its call counts, too.
pub(super) async fn cancelled(mut recent: watch::Receiver<VecDeque<CallId>>, call: CallId) {
    let _agent_ends = recent.wait_for(|recent| recent.contains(&call)).await;
}

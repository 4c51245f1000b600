//! How requests reach the cluster. The oracle sees each request and its outcome.

use std::{collections::BTreeSet, time::Duration};

use domain::NodeId;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Code, Status};
use trust::tls::connect::WINDOWS;

use crate::{
    model::network::Port,
    oracle::{Oracle, Outcome},
    requests::{Answer, Request, summary},
    runtime::{
        chance,
        trace::{self, event},
    },
};

const RETRY_PAUSE: Duration = Duration::from_millis(300);

/// Sends requests to random nodes.
#[derive(Clone)]
pub struct Sender {
    port: Port,
    pub oracle: Oracle,
    /// The nodes to choose from. `None` for all members.
    pub through: Option<BTreeSet<NodeId>>,
    /// How long a client waits for a final answer. Giving up is a fault like any other.
    pub timeout: Duration,
    /// How often a request is sent while nodes are unavailable.
    pub attempts: u32,
    /// True if some answers are lost, so that their requests are repeated.
    pub loses_answers: bool,
}

impl Sender {
    pub fn new(port: Port, oracle: Oracle) -> Self {
        Self {
            port,
            oracle,
            through: None,
            timeout: Duration::from_secs(10),
            attempts: 3,
            loses_answers: false,
        }
    }

    pub fn send(&self, request: Request) -> impl Future<Output = Result<Answer, Status>> + use<> {
        let sender = self.clone();
        async move { Box::pin(sender.send_with_retries(&request)).await }
    }

    /// Fails the run unless the request succeeds, with all of its children. Returns the id of the first object that it has created.
    pub fn demand<R: Into<Request>>(&self, request: R) -> impl Future<Output = String> + use<R> {
        let request = request.into();
        let shown = summary(&request);
        let answer = self.send(request);
        async move {
            first_created(answer.await).unwrap_or_else(|problem| {
                trace::violate(format!(
                    "a request that must succeed has failed: {problem}: {shown}"
                ));
                String::new()
            })
        }
    }

    /// Repeats the request through other nodes while they are unavailable, as the real client does.
    async fn send_with_retries(&self, request: &Request) -> Result<Answer, Status> {
        let call = self.oracle.begin(request);
        let deadline = Instant::now() + self.timeout;
        let mut attempts = 1;
        let mut result = self.attempt(request, deadline).await;
        while attempts < self.attempts && result.as_ref().is_err_and(is_transient) {
            sleep(RETRY_PAUSE).await;
            attempts += 1;
            result = self.attempt(request, deadline).await;
        }

        let outcome = match &result {
            Ok(answer) => Outcome::Acknowledged(answer),
            // An earlier attempt may still be on its way.
            Err(status) if attempts == 1 && is_refusal(status) => Outcome::Refused,
            Err(_) => Outcome::Unknown,
        };
        self.oracle.end(call, request, outcome);
        trace::count(if result.is_ok() {
            request.name()
        } else {
            "failed requests"
        });
        result
    }

    async fn attempt(&self, request: &Request, deadline: Instant) -> Result<Answer, Status> {
        let state = self.oracle.state();
        let node = match &self.through {
            Some(nodes) => chance::pick(nodes),
            None => chance::pick(state.nodes.keys()),
        };
        let node = *node.ok_or_else(|| Status::unavailable("there is no node"))?;
        event!("through node{node}: {}", summary(request));

        let call = request.clone().send(self.port.channel_to(node, WINDOWS));
        let result = match timeout_at(deadline, Box::pin(call)).await {
            Ok(_) if self.loses_answers && chance::one_in(12) => {
                Err(Status::unavailable("the answer was lost"))
            }
            Ok(result) => result,
            Err(_) => Err(Status::cancelled("the client gave up")),
        };

        let name = request.name();
        match &result {
            Ok(_) => event!("{name} through node{node} has succeeded"),
            Err(status) => event!(
                "{name} through node{node}: {:?}: {}",
                status.code(),
                status.message()
            ),
        }
        result
    }
}

fn first_created(answer: Result<Answer, Status>) -> Result<String, String> {
    match answer.map_err(|status| status.message().to_owned())? {
        Answer::Created(id) => Ok(id),
        Answer::Forked(fork) => match fork.children.iter().find(|child| !child.error.is_empty()) {
            Some(failed) => Err(failed.error.clone()),
            None => Ok(fork.children[0].id.clone()),
        },
        Answer::Done | Answer::Removed(_) | Answer::Listed(_) => Ok(String::new()),
    }
}

fn is_transient(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::Unknown)
}

/// Other errors may come after the work has begun.
fn is_refusal(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::InvalidArgument | Code::NotFound | Code::AlreadyExists | Code::FailedPrecondition
    )
}

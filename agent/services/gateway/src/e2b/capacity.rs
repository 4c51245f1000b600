//! Tells E2B's clients that the cluster or the template has no room for a sandbox, in their own terms.

use std::time::Duration;

use hyper::{StatusCode, header};
use proto::{LIMIT_OF_MAXIMA, LIMIT_OF_NODES};
use tokio::time::Instant;
use tonic::Status;
use tonic_types::StatusExt as _;

use crate::{
    answer::{self, Answer},
    limits::CLIENT_TIMEOUT,
};

/// Runs a call that starts sandboxes, and translates its errors about room.
pub async fn explained(
    call: impl Future<Output = Result<Answer, Status>>,
) -> Result<Answer, Status> {
    let begun = Instant::now();
    call.await
        .or_else(|status| refusal(&status, begun.elapsed()).ok_or(status))
}

fn refusal(status: &Status, waited: Duration) -> Option<Answer> {
    let info = status.get_details_error_info()?;
    let problem = status.message();
    let limit = info.metadata.get("limit").map(String::as_str);
    match info.reason.as_str() {
        "NO_CAPACITY" if status.get_details_retry_info().is_some() => {
            Some(try_later(problem, waited))
        }
        "NO_CAPACITY" if limit == Some(LIMIT_OF_NODES) => Some(answer::problem(
            StatusCode::BAD_REQUEST,
            &format!("this does not fit even an empty cluster: {problem}; ask for less"),
        )),
        "INVALID_FIELD" if limit == Some(LIMIT_OF_MAXIMA) => Some(answer::problem(
            StatusCode::BAD_REQUEST,
            &format!(
                "{problem}; the options of Template.build are max_cpu_count and max_memory_mb"
            ),
        )),
        "PENDING" if info.metadata.contains_key("operation") => {
            Some(try_later("the sandbox's node is too busy or away", waited))
        }
        _ => None,
    }
}

fn try_later(problem: &str, waited: Duration) -> Answer {
    let message = format!("{problem}; try again later, or kill or pause other sandboxes");
    let mut answer = answer::problem(StatusCode::TOO_MANY_REQUESTS, &message);

    // The clients repeat a request only if the delay fits their time-out. They would then give up in the queue, and
    // never show this message.
    let delay = CLIENT_TIMEOUT.saturating_sub(waited).as_secs() + 1;
    answer
        .headers_mut()
        .insert(header::RETRY_AFTER, delay.into());
    answer
}

//! Converts errors to gRPC statuses: see `errors.proto` for their details.

use std::{collections::HashMap, time::Duration};

use client::failure::chain;
use domain::{Problem, Rejection};
use proto::v1::Reason;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

use super::{ApiError, answer::Answer};

/// The `domain` of all reasons in `google.rpc.ErrorInfo`.
const DOMAIN: &str = "forkypig";

impl From<ApiError> for Status {
    fn from(error: ApiError) -> Self {
        let Answer {
            code,
            reason,
            field,
            hint,
            operation,
        } = error.answer();

        let mut metadata = HashMap::new();
        metadata.insert("hint".to_owned(), hint);
        if let Some(field) = &field {
            metadata.insert("field".to_owned(), field.clone());
        }
        if let Some(operation) = operation {
            metadata.insert("operation".to_owned(), operation.to_string());
        }
        if let Some(limit) = limit_of(&error) {
            metadata.insert("limit".to_owned(), limit.to_owned());
        }
        if reason == Reason::Pending {
            metadata.insert("cause".to_owned(), proto::CAUSE_DEADLINE.to_owned());
        }

        let message = chain(&error);
        let name = reason.as_str_name().trim_start_matches("REASON_");
        let mut details = ErrorDetails::with_error_info(name, DOMAIN, metadata);
        if let Some(field) = field {
            details.add_bad_request_violation(field, message.clone());
        }
        if code == Code::Unavailable {
            details.set_retry_info(Some(Duration::from_millis(200)));
        } else if matches!(error, ApiError::QueueTimeout { .. } | ApiError::QueueFull) {
            details.set_retry_info(Some(Duration::from_secs(1)));
        } else if matches!(error, ApiError::Overloaded(_)) {
            details.set_retry_info(Some(control::operations::LONGEST_QUEUE));
        }
        Status::with_error_details(code, one_line(&message), details)
    }
}

/// Returns a `PENDING` status with another `cause` than the deadline. `None` for any other status.
pub(crate) fn pending_for(cause: &str, status: &Status) -> Option<Status> {
    let mut info = status.get_details_error_info()?;
    cause.clone_into(info.metadata.get_mut("cause")?);
    let details = ErrorDetails::with_error_info(info.reason, info.domain, info.metadata);
    Some(Status::with_error_details(
        status.code(),
        status.message(),
        details,
    ))
}

/// The limit that a refused request has met, for clients that advise in their own terms.
fn limit_of(error: &ApiError) -> Option<&'static str> {
    match error {
        ApiError::Rejected(Rejection::NoCapacity { .. }) => Some(proto::LIMIT_OF_NODES),
        ApiError::Rejected(Rejection::InvalidField {
            problem:
                Problem::BeyondMaxCpus { .. }
                | Problem::BeyondMaxMemory { .. }
                | Problem::FixedSize { .. }
                | Problem::DevicesWithMaxima,
            ..
        }) => Some(proto::LIMIT_OF_MAXIMA),
        _ => None,
    }
}

/// Makes a message fit on one line of at most 1,000 characters: the message may quote the caller's input.
fn one_line(text: &str) -> String {
    const LONGEST: usize = 1000;
    let mut line: String = text
        .chars()
        .map(|c| if c.is_control() { ' ' } else { c })
        .take(LONGEST + 1)
        .collect();
    if line.chars().count() > LONGEST {
        line.pop();
        line.push('…');
    }
    line
}

#[cfg(test)]
mod tests {
    use domain::ObjectKind;

    use super::*;

    #[test]
    fn a_status_contains_a_reason_and_a_hint() {
        let status = Status::from(ApiError::Rejected(Rejection::NotFound {
            kind: ObjectKind::Vm,
            name: "a\nb".into(),
        }));
        assert_eq!(status.code(), Code::NotFound);
        assert!(!status.message().contains('\n'));
        let info = status.get_details_error_info().unwrap();
        assert_eq!(
            (info.reason.as_str(), info.domain.as_str()),
            ("NOT_FOUND", DOMAIN)
        );
        assert!(info.metadata["hint"].contains("fpagent vm ls"));
    }

    #[test]
    fn only_pending_work_gets_a_shutdown_as_its_cause() {
        let details = |status: &Status| status.get_details_error_info().unwrap();
        let pending = Status::from(ApiError::Pending {
            what: "work".to_owned(),
            operation: None,
        });
        assert_eq!(details(&pending).metadata["cause"], "deadline");

        let at_shutdown = details(&pending_for("shutdown", &pending).unwrap());
        assert_eq!(
            (&*at_shutdown.reason, &*at_shutdown.metadata["cause"]),
            ("PENDING", "shutdown")
        );
        assert!(pending_for("shutdown", &ApiError::Cancelled.into()).is_none());
    }

    #[test]
    fn a_long_message_is_shortened() {
        let status = Status::from(ApiError::InvalidField {
            field: "name",
            problem: "x".repeat(5000),
        });
        assert!(status.message().chars().count() <= 1001);
        assert_eq!(
            status.get_details_error_info().unwrap().metadata["field"],
            "name"
        );
    }
}

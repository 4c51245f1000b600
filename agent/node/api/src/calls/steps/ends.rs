//! Finds the end of a step in the answers of its call.

use bytes::BytesMut;
use client::{
    exec::{BY_SIGNAL, NOT_STARTED},
    failure::FailureKind,
};
use guest::sandbox::{Frame, PayloadKind};
use proto::v1::{
    CopyInResponse, ExecResponse, ForwardResponse, copy_in_response, exec_end::How, exec_response,
    forward_response,
};
use serde_json::Value;

/// Size of the largest message of the sandbox service that is parsed, bytes.
const MAX_EVENT: usize = 4 << 10;

/// How a call parts from its step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// The step is complete, with this exit code.
    Exited(Option<i32>),
    /// The client has left a command of a sandbox in the background. As with `exec --detach`, its start was the step.
    Detached,
    /// The guest ends the step, because its call has broken off.
    Killed,
    /// The step continues, and another call may attend to it.
    Lost,
    /// The request has not reached the guest.
    Withdrawn,
}

/// Reads the answers of one kind of call.
pub trait EndFinder<A> {
    fn find_end(&mut self, answer: &A) -> Option<Ending>;

    /// What becomes of the step if the client leaves now.
    fn on_disconnect(&self) -> Ending {
        Ending::Killed
    }

    /// What becomes of the step if the call fails now.
    fn on_error(&self) -> Ending {
        self.on_disconnect()
    }
}

/// A call of `Exec`.
pub struct ExecCall {
    /// True if the program waits for another call when this one breaks off.
    pub outlives_call: bool,
}

impl EndFinder<ExecResponse> for ExecCall {
    fn find_end(&mut self, answer: &ExecResponse) -> Option<Ending> {
        let Some(exec_response::Part::End(end)) = &answer.part else {
            return None;
        };
        let exit_code = end.how.as_ref().map(|how| match how {
            How::Code(code) => *code,
            How::Signal(signal) => BY_SIGNAL.saturating_add(*signal),
            How::TimedOut(_) => FailureKind::TimedOut.exit_code().into(),
            How::NotStarted(_) => NOT_STARTED.into(),
        });
        Some(Ending::Exited(exit_code))
    }

    fn on_disconnect(&self) -> Ending {
        if self.outlives_call {
            Ending::Lost
        } else {
            Ending::Killed
        }
    }
}

/// A call of `CopyIn`.
pub struct Upload;

impl EndFinder<CopyInResponse> for Upload {
    fn find_end(&mut self, answer: &CopyInResponse) -> Option<Ending> {
        matches!(answer.part, Some(copy_in_response::Part::Done(_))).then_some(Ending::Exited(None))
    }
}

/// A call to the sandbox service, whose frames are read as they pass.
#[derive(Default)]
pub struct SandboxCall {
    buffer: BytesMut,
    /// True once the call has started a command, which continues without it.
    has_started: bool,
}

impl EndFinder<ForwardResponse> for SandboxCall {
    fn find_end(&mut self, answer: &ForwardResponse) -> Option<Ending> {
        let Some(forward_response::Part::Data(bytes)) = &answer.part else {
            return None;
        };
        self.buffer.extend_from_slice(bytes);

        loop {
            let message: Value = match Frame::take(&mut self.buffer).transpose()? {
                Ok(Frame(PayloadKind::Data | PayloadKind::Errors | PayloadKind::Terminal, _)) => {
                    continue;
                }
                Ok(Frame(PayloadKind::Message, json)) if json.len() <= MAX_EVENT => {
                    serde_json::from_slice(&json).unwrap_or_default()
                }
                _ => Value::Null,
            };

            if message["event"]["start"].is_null() {
                let code = message["event"]["end"]["exitCode"].as_i64();
                return Some(Ending::Exited(code.and_then(|code| code.try_into().ok())));
            }
            self.has_started = true;
        }
    }

    fn on_disconnect(&self) -> Ending {
        if self.has_started {
            Ending::Detached
        } else {
            Ending::Killed
        }
    }

    fn on_error(&self) -> Ending {
        if self.has_started {
            Ending::Lost
        } else {
            Ending::Killed
        }
    }
}

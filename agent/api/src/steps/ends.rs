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
use tonic::Status;

/// Size of the largest message of the sandbox service that is parsed, bytes.
const MAX_EVENT: usize = 4 << 10;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct End {
    pub exit_code: Option<i32>,
}

pub fn of_exec(answer: &Result<ExecResponse, Status>) -> Option<End> {
    let Some(exec_response::Part::End(end)) = &answer.as_ref().ok()?.part else {
        return None;
    };
    let exit_code = end.how.as_ref().map(|how| match how {
        How::Code(code) => *code,
        How::Signal(signal) => BY_SIGNAL.saturating_add(*signal),
        How::TimedOut(_) => FailureKind::TimedOut.exit_code().into(),
        How::NotStarted(_) => NOT_STARTED.into(),
    });
    Some(End { exit_code })
}

pub fn of_copy(answer: &Result<CopyInResponse, Status>) -> Option<End> {
    let part = answer.as_ref().map(|answer| &answer.part);
    matches!(part, Ok(Some(copy_in_response::Part::Done(_))) | Err(_)).then(End::default)
}

/// Reads the frames of a call to the sandbox service as they pass.
#[derive(Default)]
pub struct SandboxCall(BytesMut);

impl SandboxCall {
    pub fn find_end(&mut self, answer: &Result<ForwardResponse, Status>) -> Option<End> {
        match answer.as_ref().map(|answer| &answer.part) {
            Ok(Some(forward_response::Part::Data(bytes))) => self.0.extend_from_slice(bytes),
            Ok(_) => return None,
            Err(_) => return Some(End::default()),
        }

        loop {
            let message: Value = match Frame::take(&mut self.0).transpose()? {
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
                return Some(End {
                    exit_code: code.and_then(|code| code.try_into().ok()),
                });
            }
        }
    }
}

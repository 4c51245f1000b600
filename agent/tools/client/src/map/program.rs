//! Runs a program in a fork, and records its outcome.

use std::time::Duration;

use proto::v1::{
    ExecEnd, ExecRequest, ExecResponse, ExecStart, Reason, exec_end, exec_request::Part as In,
    exec_response::Part as Out,
};
use tokio::sync::mpsc;

use crate::{
    exec::{BY_SIGNAL, NOT_STARTED, open},
    failure::{Failure, FailureKind},
    reach::Reach,
};

/// Bytes to keep of each output stream, for results that are printed at once.
pub const MAX_OUTPUT: usize = 16 << 20;
/// Bytes of input in one message, the limit of agents.
const PIECE: usize = 64 << 10;

/// A program to run.
#[derive(Debug, Clone)]
pub struct Program {
    /// The program and its arguments.
    pub argv: Vec<Vec<u8>>,
    /// Environment, as NAME=VALUE.
    pub env: Vec<String>,
    /// User in the guest that runs the program.
    pub user: String,
    /// Time limit for the program.
    pub limit: Option<Duration>,
    /// Standard input.
    pub input: Option<Vec<u8>>,
    /// Bytes to keep of each output stream.
    pub most_output: usize,
}

/// The outcome of a program.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ProgramOutcome {
    /// Exit code, as in a shell: the program's own, 128 plus the number of a signal, 124 after a
    /// timeout, or 127 if the program was not started.
    pub code: u8,
    /// Reason of a failure that the exit code does not explain.
    pub error: String,
    /// Standard output.
    pub output: Vec<u8>,
    /// Standard error.
    pub errors: Vec<u8>,
    /// True if the program printed more than was kept.
    pub is_cut: bool,
    /// Running time, microseconds.
    pub took_us: u64,
}

/// Why one attempt to run a program in a fork failed. Another attempt may succeed.
#[derive(Debug, thiserror::Error)]
pub enum AttemptError {
    /// A call to the cluster failed.
    #[error("{}", .0.message())]
    Call(Failure),
    /// The fork failed, with this reason from the agent.
    #[error("its fork failed: {0}")]
    Fork(String),
    /// The fork's node, which has this name, is offline.
    #[error("node {0} is gone")]
    NodeGone(String),
    /// The agent's answers lack the program's exit status.
    #[error("the agent did not say how the program ended")]
    NoEnd,
    /// The map ended before the fork was created.
    #[error("the map has ended")]
    MapEnded,
}

/// Why a program has no outcome.
#[derive(Debug)]
pub enum Broken {
    /// The fork or its host failed. Another try may succeed.
    Again(AttemptError),
    /// Another try would fail the same way.
    Final(Failure),
}

impl From<Failure> for Broken {
    fn from(failure: Failure) -> Self {
        match failure.reason {
            Reason::InvalidField | Reason::NotAllowed | Reason::NotSupported => {
                Self::Final(failure)
            }
            _ => Self::Again(AttemptError::Call(failure)),
        }
    }
}

impl Program {
    /// Runs the program in the VM `vm`.
    pub async fn run(&self, reach: &Reach, vm: &str) -> Result<ProgramOutcome, Broken> {
        let start = ExecStart {
            vm: vm.to_owned(),
            argv: self.argv.iter().cloned().map(Into::into).collect(),
            env: self.env.iter().cloned().map(Into::into).collect(),
            user: self.user.clone(),
            timeout_ms: self.limit.map_or(0, |limit| limit.as_millis() as u64),
            input: self.input.is_some(),
            needs_hooks: true,
            ..ExecStart::default()
        };
        let (requests, mut answers) = open(reach, start).await?;

        let ended = async {
            let mut outcome = ProgramOutcome::default();
            loop {
                match answers.message().await {
                    Ok(Some(ExecResponse { part })) => {
                        if let Some(end) = outcome.note(part, self.most_output) {
                            return outcome.ended(end);
                        }
                    }
                    Ok(None) => {
                        return Err(Broken::Again(AttemptError::NoEnd));
                    }
                    Err(status) => return Err(Failure::from(status).into()),
                }
            }
        };
        tokio::select! {
            ended = ended => ended,
            // `feed` never returns: the program's end comes with the answers.
            never = self.feed(requests) => match never {},
        }
    }

    /// Sends the program its input.
    async fn feed(&self, requests: mpsc::Sender<ExecRequest>) -> std::convert::Infallible {
        if let Some(input) = &self.input {
            let pieces = input
                .chunks(PIECE)
                .map(|piece| In::Input(piece.to_vec().into()));
            for part in pieces.chain([In::InputEnd(true)]) {
                // An error means that the call has ended. Then its answers have the reason.
                if requests
                    .send(ExecRequest { part: Some(part) })
                    .await
                    .is_err()
                {
                    break;
                }
            }
        }
        // Keep the sender: the call would end with it.
        let _open = requests;
        std::future::pending().await
    }
}

impl ProgramOutcome {
    /// Records a message. Returns the program's end, if the message has it.
    fn note(&mut self, part: Option<Out>, most: usize) -> Option<ExecEnd> {
        match part {
            Some(Out::Output(bytes)) => self.is_cut |= keep(&mut self.output, &bytes, most),
            Some(Out::Errors(bytes)) => self.is_cut |= keep(&mut self.errors, &bytes, most),
            Some(Out::End(end)) => return Some(end),
            // Only for programs with a key, or a kind of message from a newer agent.
            Some(Out::InputTaken(_) | Out::InputWindow(_) | Out::Exited(_)) | None => {}
        }
        None
    }

    fn ended(mut self, end: ExecEnd) -> Result<Self, Broken> {
        self.took_us = end.took_us;
        (self.code, self.error) = match end.how {
            Some(exec_end::How::Code(code)) => (
                u8::try_from(code).unwrap_or(u8::MAX),
                end.refused.join(". "),
            ),
            Some(exec_end::How::Signal(signal)) => {
                let code = u8::try_from(BY_SIGNAL + signal).unwrap_or(u8::MAX);
                (code, format!("ended by signal {signal}"))
            }
            Some(exec_end::How::TimedOut(_)) => (
                FailureKind::TimedOut.exit_code(),
                "took longer than --timeout".to_owned(),
            ),
            Some(exec_end::How::NotStarted(why)) => (NOT_STARTED, format!("not started: {why}")),
            None => {
                return Err(Broken::Again(AttemptError::NoEnd));
            }
        };
        Ok(self)
    }
}

/// Appends bytes up to the limit `most`. Returns true if some did not fit.
fn keep(kept: &mut Vec<u8>, bytes: &[u8], most: usize) -> bool {
    let room = most.saturating_sub(kept.len()).min(bytes.len());
    kept.extend_from_slice(&bytes[..room]);
    room < bytes.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_comes_is_kept_as_far_as_there_is_room() {
        let mut outcome = ProgramOutcome::default();
        let piece = vec![b'x'; MAX_OUTPUT - 1];
        assert_eq!(
            outcome.note(Some(Out::Output(piece.into())), MAX_OUTPUT),
            None
        );
        assert!(!outcome.is_cut);
        assert_eq!(
            outcome.note(Some(Out::Output(b"yz".as_slice().into())), MAX_OUTPUT),
            None
        );
        assert!(outcome.is_cut);
        assert_eq!(outcome.output.len(), MAX_OUTPUT);
        assert_eq!(outcome.output.last(), Some(&b'y'));
    }

    #[test]
    fn ends_are_what_a_shell_says() {
        let code = |how| {
            let end = ExecEnd {
                output_incomplete: false,
                refused: Vec::new(),
                took_us: 5,
                how: Some(how),
            };
            ProgramOutcome::default().ended(end).unwrap().code
        };
        assert_eq!(code(exec_end::How::Code(3)), 3);
        assert_eq!(code(exec_end::How::Signal(9)), 137);
        assert_eq!(code(exec_end::How::TimedOut(true)), 124);
        assert_eq!(code(exec_end::How::NotStarted("x".into())), 127);
        let unsaid = ExecEnd {
            output_incomplete: false,
            refused: Vec::new(),
            took_us: 5,
            how: None,
        };
        assert!(ProgramOutcome::default().ended(unsaid).is_err());
    }
}

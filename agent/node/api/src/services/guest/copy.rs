//! Copies files into and out of guests.

use guest::{
    channel::{
        link::Stream,
        message::{
            request, {self},
        },
        mux::Broken,
    },
    files::{
        Reply, SenderMessage, api,
        check::{
            Malformed, {self},
        },
        wire,
    },
};
use proto::{
    rpc::Answers,
    v1::{
        CopyInRequest, CopyInResponse, CopyInStart, CopyOutRequest, CopyOutResponse, CopyOutStart,
        copy_in_request::Part as In, copy_out_request::Part as Back,
    },
};
use tokio::{sync::mpsc, time::Instant};
use tonic::{Status, Streaming};
use vms::guest::Contact;

use super::{access::Guests, copy_qemu};
use crate::{calls::cluster_access::Found, errors::ApiError};

/// Maximum length of a path in Linux, with its terminating zero byte.
const MAX_PATH: usize = 4096;

fn check_path(field: &'static str, path: &[u8]) -> Result<(), ApiError> {
    let problem = if path.contains(&0) {
        "must not contain a zero byte"
    } else if path.len() >= MAX_PATH {
        "must be shorter than 4096 bytes"
    } else {
        return Ok(());
    };
    Err(ApiError::InvalidField {
        field,
        problem: problem.to_owned(),
    })
}

/// Returns the start message of `CopyIn`, after checking it.
pub fn start_in(first: CopyInRequest) -> Result<CopyInStart, ApiError> {
    let Some(In::Start(start)) = first.part else {
        return Err(ApiError::InvalidField {
            field: "start",
            problem: "the first message must name the VM and the target".to_owned(),
        });
    };
    check_path("path", &start.path)?;
    if !start.name.is_empty() && !check::is_name(&start.name) {
        return Err(ApiError::InvalidField {
            field: "name",
            problem: "is not a valid file name".to_owned(),
        });
    }
    Ok(start)
}

/// Returns the start message of `CopyOut`, after checking it.
pub fn start_out(first: CopyOutRequest) -> Result<CopyOutStart, ApiError> {
    let Some(Back::Start(start)) = first.part else {
        return Err(ApiError::InvalidField {
            field: "start",
            problem: "the first message must name the VM and the files".to_owned(),
        });
    };
    check_path("path", &start.path)?;
    Ok(start)
}

/// The guest's request for `CopyIn`.
pub(super) fn request_in(start: &CopyInStart) -> Result<request::What, ApiError> {
    if start.uid.or(start.gid).is_some() {
        return Err(ApiError::InvalidField {
            field: "uid",
            problem: "applies only to volumes: in a VM, run `chown` after the copy".to_owned(),
        });
    }
    Ok(request::What::Receive(message::Receive {
        path: start.path.to_vec(),
        name: start.name.to_vec(),
    }))
}

/// The guest's request for `CopyOut`.
pub(super) fn request_out(start: &CopyOutStart) -> request::What {
    request::What::Send(message::Send {
        path: start.path.to_vec(),
    })
}

/// Copies files into a VM on this node.
pub(super) async fn open_in(
    guests: &Guests,
    found: &Found,
    start: CopyInStart,
    step: Option<domain::StepId>,
    inputs: Streaming<CopyInRequest>,
    deadline: Instant,
) -> Result<Answers<CopyInResponse>, ApiError> {
    let request = super::access::request_of(request_in(&start)?, step);
    let guest = super::access::prepared_guest(guests, found, deadline).await?;
    if let Contact::Qemu(qemu) = guest.contact() {
        return Ok(copy_qemu::open_in(guests, found, qemu, start, inputs));
    }

    let stream = guest
        .open(request)
        .map_err(|problem| found.unheard(problem))?;
    Ok(serve_in(guests, found, stream, inputs))
}

/// Copies files out of a VM on this node.
pub(super) async fn open_out(
    guests: &Guests,
    found: &Found,
    start: CopyOutStart,
    inputs: Streaming<CopyOutRequest>,
    deadline: Instant,
) -> Result<Answers<CopyOutResponse>, ApiError> {
    let guest = super::access::prepared_guest(guests, found, deadline).await?;
    if let Contact::Qemu(qemu) = guest.contact() {
        return Ok(copy_qemu::open_out(guests, found, qemu, start, inputs));
    }

    let stream = guest
        .open(request_out(&start))
        .map_err(|problem| found.unheard(problem))?;
    Ok(serve_out(guests, found, stream, inputs))
}

/// Connects a call of `CopyIn` to its stream.
pub(super) fn serve_in(
    guests: &Guests,
    found: &Found,
    stream: Stream,
    inputs: Streaming<CopyInRequest>,
) -> Answers<CopyInResponse> {
    super::access::attended(guests, found, |answers| async move {
        Ok(copy_in(&stream, inputs, &answers).await?)
    })
}

/// Connects a call of `CopyOut` to its stream.
pub(super) fn serve_out(
    guests: &Guests,
    found: &Found,
    stream: Stream,
    inputs: Streaming<CopyOutRequest>,
) -> Answers<CopyOutResponse> {
    super::access::attended(guests, found, |answers| async move {
        Ok(copy_out(&stream, inputs, &answers).await?)
    })
}

type Answer<A> = mpsc::Sender<Result<A, Status>>;

/// Checks a message before it is passed on: neither side may send the other invalid data.
fn check_message(message: &SenderMessage) -> Result<(), Malformed> {
    match message {
        SenderMessage::Piece(piece) => check::piece(piece).map(drop),
        SenderMessage::Content(content) => check::content(content),
        SenderMessage::End(_) => Ok(()),
    }
}

fn failed(why: impl ToString) -> Broken {
    Broken::Failed(why.to_string())
}

/// Passes the caller's files to the guest, and the guest's replies back, until the guest has everything.
async fn copy_in(
    stream: &Stream,
    mut inputs: Streaming<CopyInRequest>,
    answers: &Answer<CopyInResponse>,
) -> Result<(), Broken> {
    tokio::select! {
        outcome = replies_to_caller(stream, answers) => outcome?,
        broken = files_to_guest(stream, &mut inputs) => return Err(broken),
    }
    stream.close();
    Ok(())
}

/// Returns only if the copy fails.
async fn files_to_guest(stream: &Stream, inputs: &mut Streaming<CopyInRequest>) -> Broken {
    let mut at_end = false;
    loop {
        let part = match inputs.message().await {
            Ok(Some(CopyInRequest { part: Some(part) })) => part,
            // The part is of a kind that only newer clients know.
            Ok(Some(CopyInRequest { part: None })) => continue,
            // The caller has sent everything: wait for the guest's replies.
            Ok(None) if at_end => return std::future::pending().await,
            Ok(None) | Err(_) => return Broken::Cancelled,
        };

        let message = match part {
            In::Piece(piece) => SenderMessage::Piece(api::piece(piece)),
            In::Content(content) => SenderMessage::Content(api::content(content)),
            In::End(end) => SenderMessage::End(api::end(end)),
            In::Failed(why) => {
                stream.fail(why.clone());
                return Broken::Failed(why);
            }
            In::Start(_) => return failed("a call can start only one copy"),
        };
        if let Err(malformed) = check_message(&message) {
            return failed(malformed);
        }

        at_end |= matches!(message, SenderMessage::End(_));
        if let Err(broken) = wire::say(stream, message).await {
            return broken;
        }
    }
}

async fn replies_to_caller(
    stream: &Stream,
    answers: &Answer<CopyInResponse>,
) -> Result<(), Broken> {
    loop {
        let reply = wire::hear_answer(stream).await?;
        let done = matches!(reply, Reply::Done(_));
        let answer = CopyInResponse {
            part: Some(api::copy_in_reply(reply)),
        };
        let sent = answers.send(Ok(answer)).await;
        sent.map_err(|_| Broken::Cancelled)?;
        if done {
            return Ok(());
        }
    }
}

/// Passes the guest's files to the caller, and the caller's replies back, until the caller has everything.
async fn copy_out(
    stream: &Stream,
    mut inputs: Streaming<CopyOutRequest>,
    answers: &Answer<CopyOutResponse>,
) -> Result<(), Broken> {
    tokio::select! {
        outcome = replies_to_guest(stream, &mut inputs) => outcome?,
        broken = files_to_caller(stream, answers) => return Err(broken),
    }
    stream.close();
    Ok(())
}

async fn replies_to_guest(
    stream: &Stream,
    inputs: &mut Streaming<CopyOutRequest>,
) -> Result<(), Broken> {
    loop {
        let part = match inputs.message().await {
            Ok(Some(CopyOutRequest { part: Some(part) })) => part,
            // The part is of a kind that only newer clients know.
            Ok(Some(CopyOutRequest { part: None })) => continue,
            Ok(None) | Err(_) => return Err(Broken::Cancelled),
        };
        match part {
            Back::Wanted(wanted) => {
                let reply = Reply::Wanted(api::wanted(wanted));
                wire::answer(stream, reply).await?;
            }
            Back::Done(done) => {
                return wire::answer(stream, Reply::Done(api::done(done))).await;
            }
            Back::Start(_) => return Err(failed("a call can start only one copy")),
        }
    }
}

/// Returns only if the copy fails.
async fn files_to_caller(stream: &Stream, answers: &Answer<CopyOutResponse>) -> Broken {
    let mut assembler = wire::MessageAssembler::default();
    loop {
        let message = match assembler.next(stream).await {
            Ok(message) => message,
            Err(broken) => return broken,
        };
        if let Err(malformed) = check_message(&message) {
            return failed(format!("the guest's agent sent invalid data: {malformed}"));
        }

        let answer = CopyOutResponse {
            part: Some(api::copy_out(message)),
        };
        if answers.send(Ok(answer)).await.is_err() {
            return Broken::Cancelled;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_that_are_none_are_refused_before_a_guest_hears_of_them() {
        let start = |path: &'static [u8], name: &'static [u8]| {
            start_in(CopyInRequest {
                part: Some(In::Start(CopyInStart {
                    vm: "v".to_owned(),
                    path: path.into(),
                    name: name.into(),
                    ..CopyInStart::default()
                })),
            })
        };
        assert!(start(b"/a", b"b").is_ok() && start(b"", b"").is_ok());
        for (path, name) in [
            (&b"a\0b"[..], &b"b"[..]),
            (&[b'x'; 5000], b"b"),
            (b"/a", b".."),
            (b"/a", b"b/c"),
        ] {
            assert!(start(path, name).is_err(), "{path:?} {name:?}");
        }
        assert!(start_in(CopyInRequest { part: None }).is_err());
        let out = CopyOutRequest {
            part: Some(Back::Start(CopyOutStart {
                vm: "v".to_owned(),
                path: vec![0].into(),
            })),
        };
        assert!(start_out(out).is_err());
    }
}

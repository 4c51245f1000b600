//! Calls the sandbox service of a guest: see [`guest::sandbox`]. Its answers may be hostile.

use std::{future::pending, io, pin::pin};

use bytes::{Bytes, BytesMut};
use domain::VmId;
use futures::{
    FutureExt as _, SinkExt as _, Stream, StreamExt as _, TryStreamExt as _,
    stream::{SplitSink, SplitStream},
};
use guest::channel::abilities::TooOld;
use guest::sandbox::{self, Failure, Frame, PayloadKind, Selector, What};
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::timeout;
use tokio_util::codec::{Decoder, Encoder, Framed};
use tonic::{Code, Status};

use crate::{
    answer,
    caller::Caller,
    limits::READ_TIMEOUT,
    tunnel::{End, Tunnel},
};

/// The port at which the clients expect commands and files.
pub const GUEST_PORT: u16 = 49983;
/// Largest piece of an upload, and largest answer that is parsed here, in bytes.
const PIECE: usize = 64 << 10;
/// Number of characters that describe a step. The VM's history keeps fewer.
const MAX_STEP: usize = 1000;

/// An open call.
pub struct Call(Framed<Tunnel, Frames>);

impl Call {
    pub async fn open(caller: &Caller, vm: VmId, user: &str, what: What) -> Result<Self, Status> {
        let step = guest::steps::of_sandbox_call(&what);
        let joins_step = match guest::steps::fed_command(&what) {
            Some(process) => Self::step_of(caller, vm, process).await?,
            None => String::new(),
        };
        let call = Self::connect(caller, vm, &step, joins_step).await?;
        call.ask(user, what).await
    }

    /// The id of the step that has started a command. Empty if that step cannot be running.
    async fn step_of(caller: &Caller, vm: VmId, process: &Selector) -> Result<String, Status> {
        let found = caller.agent.state().vms.get(&vm).cloned();
        if found.is_none_or(|vm| vm.running_steps().is_empty()) {
            return Ok(String::new());
        }

        let process = process.clone();
        let call = Self::connect(caller, vm, "", String::new()).await?;
        let mut call = call.ask("root", What::StepOf { process }).await?;
        match in_time(call.answer()).await {
            // The agent in a snapshot from 0.6.0 or earlier cannot tell, so each input gets a line.
            Err(status) if status.code() == Code::Unimplemented => Ok(String::new()),
            answer => parse(&answer?),
        }
    }

    /// Connects to the service, and begins `step` unless that is empty. The step ends with the answer to [`Self::ask`].
    pub async fn connect(
        caller: &Caller,
        vm: VmId,
        step: &str,
        joins_step: String,
    ) -> Result<Self, Status> {
        let step = format!("{step:.MAX_STEP$}");
        let tunnel = Tunnel::open(caller, vm, End::Sandbox { step, joins_step })
            .await
            .map_err(|status| match status.code() {
                Code::PermissionDenied | Code::ResourceExhausted => status,
                // The image has no agent for sandboxes, which no later attempt changes.
                Code::Unimplemented => Status::failed_precondition(answer::explain(&status).1),
                // Other codes would be taken for errors of the file or the command.
                _ => Status::unavailable(status.message()),
            })?;
        Ok(Self(Framed::new(tunnel, Frames)))
    }

    /// Sends the request of a call that has just connected.
    pub async fn ask(mut self, user: &str, what: What) -> Result<Self, Status> {
        self.tell(&sandbox::Call {
            user: user.to_owned(),
            what,
            confirms: true,
        })
        .await?;
        Ok(self)
    }

    /// Sends a message.
    pub async fn tell(&mut self, message: &impl Serialize) -> Result<(), Status> {
        let frame = Frame::json(PayloadKind::Message, message)?;
        // If this fails, the answer says why.
        let _sent = self.0.send(frame).await;
        Ok(())
    }

    /// Makes a short call as root, and returns its answer.
    pub async fn once(caller: &Caller, vm: VmId, what: What) -> Result<Bytes, Status> {
        in_time(Self::open(caller, vm, "root", what).await?.answer()).await
    }

    /// The next message or data. `None` at the end. Safe to cancel.
    pub async fn next(&mut self) -> Result<Option<Frame>, Status> {
        checked(self.0.next().await)
    }

    /// The next answer, which must exist.
    pub async fn answer(&mut self) -> Result<Bytes, Status> {
        only(self.0.next().await)
    }

    /// Sends data, and returns the answer. A refusal ends the upload early.
    pub async fn upload(
        &mut self,
        data: impl Stream<Item = Result<Bytes, Status>>,
    ) -> Result<Bytes, Status> {
        let (mut sender, mut answers) = self.split();
        let sending = async {
            sender.send_data(data).await?;
            sender.flush().await;
            Ok(())
        };
        tokio::select! {
            Err(status) = sending => Err(status),
            answer = answers.next() => only(answer),
        }
    }

    /// Runs `send`, which may send any number of uploads without waiting. Returns their answers, of which there may be `most`.
    pub async fn upload_all(
        &mut self,
        most: usize,
        send: impl AsyncFnOnce(&mut Sender<'_>) -> Result<(), Status>,
    ) -> Result<Vec<Bytes>, Status> {
        let (mut sender, mut frames) = self.split();
        let sending = async {
            send(&mut sender).await?;
            sender.put(Frame::DONE).await;
            sender.flush().await;
            Ok(())
        };
        let receiving = async {
            let mut answers = Vec::new();
            while let Some(Frame(_, answer)) = checked(frames.next().await)? {
                if answers.len() == most || answer.len() > PIECE {
                    return Err(Status::internal("the guest's answer is too long"));
                }
                answers.push(answer);
            }
            Ok(answers)
        };
        tokio::select! {
            Err(status) = sending => Err(status),
            answers = receiving => answers,
        }
    }

    fn split(&mut self) -> (Sender<'_>, SplitStream<&mut Framed<Tunnel, Frames>>) {
        let (to, from) = (&mut self.0).split();
        (Sender(to), from)
    }
}

/// The direction of a call that leads to the guest. If sending fails, the guest's answer says why, so the sender just waits for it.
pub struct Sender<'a>(SplitSink<&'a mut Framed<Tunnel, Frames>, Frame>);

impl Sender<'_> {
    /// Adds a frame to those that are sent together.
    pub async fn put(&mut self, frame: Frame) {
        if self.0.feed(frame).await.is_err() {
            pending().await
        }
    }

    /// Sends the data of an upload, and marks its end.
    pub async fn send_data(
        &mut self,
        data: impl Stream<Item = Result<Bytes, Status>>,
    ) -> Result<(), Status> {
        let mut data = pin!(data);
        while let Some(bytes) = self.wait_for(data.try_next()).await? {
            for piece in bytes.chunks(PIECE) {
                self.put(Frame(PayloadKind::Data, bytes.slice_ref(piece)))
                    .await;
            }
        }
        self.put(Frame::DONE).await;
        Ok(())
    }

    /// Waits for more input. If that takes time, the guest first gets the frames so far.
    pub async fn wait_for<T>(&mut self, input: impl Future<Output = T>) -> T {
        let mut input = pin!(input);
        if let Some(ready) = input.as_mut().now_or_never() {
            return ready;
        }
        self.flush().await;
        input.await
    }

    async fn flush(&mut self) {
        let _sent = self.0.flush().await;
    }
}

/// Limits the time of a short call.
pub async fn in_time<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    timeout(READ_TIMEOUT, call)
        .await
        .map_err(|_| Status::unavailable("the guest's agent does not answer"))?
}

fn only(next: Option<io::Result<Frame>>) -> Result<Bytes, Status> {
    checked(next)?
        .map(|frame| frame.1)
        .ok_or_else(|| Status::internal("the guest gave no answer"))
}

fn checked(next: Option<io::Result<Frame>>) -> Result<Option<Frame>, Status> {
    let next = next.unwrap_or_else(|| Err(io::ErrorKind::UnexpectedEof.into()));
    match next.map_err(broken)? {
        Frame(PayloadKind::Done, _) => Ok(None),
        Frame(PayloadKind::Failed, failure) => Err(status_of(parse(&failure)?)),
        frame => Ok(Some(frame)),
    }
}

/// Programs for E2B look for the words of this message.
fn broken(error: io::Error) -> Status {
    Status::unavailable(format!(
        "the connection broke ({error}): probably the sandbox was killed or reached its end of life"
    ))
}

fn status_of(failure: Failure) -> Status {
    match failure {
        Failure::NotFound(text) => Status::not_found(text),
        Failure::Exists(text) => Status::already_exists(text),
        Failure::Invalid(text) => Status::invalid_argument(text),
        Failure::User(text) => Status::unauthenticated(text),
        Failure::Full(text) => Status::out_of_range(text),
        Failure::TimedOut(text) => Status::deadline_exceeded(text),
        Failure::Other(text) if proto::wording::is_unknown_request(&text) => {
            Status::unimplemented(TooOld("this call").to_string())
        }
        Failure::Other(text) => Status::internal(text),
    }
}

/// Reads a short answer.
pub fn parse<T: DeserializeOwned>(answer: &[u8]) -> Result<T, Status> {
    serde_json::from_slice(&answer[..answer.len().min(PIECE)])
        .map_err(|error| Status::internal(format!("the guest's answer is invalid: {error}")))
}

struct Frames;

impl Decoder for Frames {
    type Item = Frame;
    type Error = io::Error;

    fn decode(&mut self, buffer: &mut BytesMut) -> io::Result<Option<Frame>> {
        Frame::take(buffer)
    }
}

impl Encoder<Frame> for Frames {
    type Error = io::Error;

    fn encode(&mut self, frame: Frame, buffer: &mut BytesMut) -> io::Result<()> {
        frame.put(buffer);
        Ok(())
    }
}

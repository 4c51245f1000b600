//! `fpagent cp`: copies files into or out of a VM or a volume.

use std::{
    fs,
    io::{self, Read},
    os::unix::ffi::OsStrExt as _,
    path::PathBuf,
    pin::pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    thread,
    time::Duration,
};

use guest::files::api;
use guest::{
    channel::mux::Broken,
    files::{self, CopyError, From as Source, Limits, Meter, Mover, To},
};
use proto::v1::{
    CopyInRequest, CopyInResponse, CopyInStart, CopyOutRequest, CopyOutResponse, CopyOutStart,
    FilePermissions, Reason, copy_in_request::Part as In, copy_out_request::Part as Out,
};
use tokio::{
    signal::ctrl_c,
    sync::{mpsc, oneshot},
    time::{interval, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status, Streaming};

use super::{copy_check::unconfirmed, service::Service};
use crate::{
    args::work::{CopySide, CpArgs, Remote, name_at},
    context::Context,
    terminal,
    views::copy::{CopyView, show_files},
};
use client::{
    failure::{Failure, FailureKind},
    progress::Progress,
    reach::broken,
};

/// Number of requests to send ahead of the guest.
const AHEAD: usize = 4;
/// Pause between two updates of the progress line.
const SHOWN: Duration = Duration::from_millis(100);
/// Time limit for the other side to receive the last message.
const LAST_WORD: Duration = Duration::from_secs(2);
/// Hint after an interrupted copy.
const RESUME: &str = "run the command again, and it goes on where it was";

pub(crate) async fn run(context: &Context, args: CpArgs) -> Result<(), Failure> {
    let source = CopySide::of(&args.source);
    let destination = CopySide::of(&args.destination);
    if args.chown.is_some() {
        check_can_chown(&destination)?;
    }
    let progress = Progress::flow(format!(
        "{} to {}",
        args.source.to_string_lossy(),
        args.destination.to_string_lossy()
    ));
    let to_standard_output = destination == CopySide::Standard;

    let copy = Transfer {
        context,
        owner: args.chown,
        progress: &progress,
    };
    let view = match args.service {
        None => copy.run(source, destination).await?,
        Some(service) => copy.with_service(service, source, destination).await?,
    };
    drop(progress);

    for warning in view.warnings() {
        eprintln!("fpagent: {warning}");
    }
    match (to_standard_output, context.for_people()) {
        (true, _) => Ok(()),
        (false, true) => context.say(view.line()),
        (false, false) => context.data(&view),
    }
}

/// The settings of a copy.
struct Transfer<'a> {
    context: &'a Context,
    owner: Option<FilePermissions>,
    progress: &'a Progress,
}

impl Transfer<'_> {
    async fn run(&self, source: CopySide, destination: CopySide) -> Result<CopyView, Failure> {
        let Self {
            context,
            owner,
            progress,
        } = *self;
        let limit = context.global.timeout;

        match (source, destination) {
            (CopySide::Here(path), CopySide::In { remote, path: to }) => {
                let name = name_at(path.as_os_str().as_bytes());
                check_here(&path)?;
                let start = start_in(&remote, to, name, owner);
                within(limit, self.upload(path, &remote, &start)).await
            }
            (CopySide::Standard, CopySide::In { remote, path: to }) => {
                let input = Input {
                    pieces: terminal::input(),
                    rest: Vec::new(),
                };
                let source = Source::Reader(Box::new(input));
                let start = start_in(&remote, to, Vec::new(), owner);
                let meter = within(limit, copy_in(context, source, &remote, &start, progress));
                Ok(CopyView::from(&*meter.await?))
            }
            (CopySide::In { remote, path }, CopySide::Here(to)) => {
                let name = name_at(&path);
                let to = To::Path { path: to, name };
                copy_out(context, remote, path, to, limit, progress).await
            }
            (CopySide::In { remote, path }, CopySide::Standard) => {
                let to = To::Writer(Box::new(io::stdout()));
                copy_out(context, remote, path, to, limit, progress).await
            }
            _ => Err(Failure::usage(
                "exactly one of SRC and DST must be in a VM or a volume",
                "write it VM:PATH or volume@NAME:PATH",
            )),
        }
    }

    /// Copies a local path. Needs a second call if the receiver has skipped a changed file by its size and time.
    async fn upload(
        &self,
        path: PathBuf,
        remote: &Remote,
        start: &CopyInStart,
    ) -> Result<CopyView, Failure> {
        let copy = |source| copy_in(self.context, source, remote, start, self.progress);
        let first = copy(Source::Path(path.clone())).await?;
        let mut view = CopyView::from(&*first);

        let mut unchecked = first.take_unchecked();
        if !unchecked.is_empty() && matches!(remote, Remote::Vm(_)) {
            unchecked = unconfirmed(&self.context.reach()?, start, &path, unchecked).await?;
        }
        if !unchecked.is_empty() {
            let second = CopyView::from(&*copy(Source::Again(path, unchecked)).await?);
            view.files += second.files;
            view.bytes += second.bytes;
            view.gone += second.gone;
        }
        Ok(view)
    }

    /// Copies through a temporary folder of the VM. Only Docker follows a container's links as the container does.
    async fn with_service(
        &self,
        name: String,
        source: CopySide,
        destination: CopySide,
    ) -> Result<CopyView, Failure> {
        let (vm, path, file_name) = match (&source, &destination) {
            (
                CopySide::In {
                    remote: Remote::Vm(vm),
                    path,
                },
                CopySide::Here(_) | CopySide::Standard,
            ) => (vm, path.clone(), name_at(path)),
            (
                CopySide::Here(from),
                CopySide::In {
                    remote: Remote::Vm(vm),
                    path,
                },
            ) => (vm, path.clone(), name_at(from.as_os_str().as_bytes())),
            (
                CopySide::Standard,
                CopySide::In {
                    remote: Remote::Vm(vm),
                    path,
                },
            ) => (vm, path.clone(), name_at(path)),
            _ => {
                let problem = "with --service, exactly one of SRC and DST must be in a VM";
                return Err(Failure::usage(problem, "write it VM:PATH"));
            }
        };

        let reach = self.context.reach()?;
        let service = Service::find(&reach, vm, name).await?;
        let folder = service.create_folder(&reach).await?;
        let last = if file_name.is_empty() {
            b"."
        } else {
            &file_name[..]
        };
        let staged = [folder.as_bytes(), b"/", last].concat();
        let in_vm = CopySide::In {
            remote: Remote::Vm(vm.clone()),
            path: staged.clone(),
        };

        let copied = async {
            if matches!(source, CopySide::In { .. }) {
                service.get(&reach, &path, &staged).await?;
                return self.run(in_vm, destination).await;
            }
            let view = self.run(source, in_vm).await?;
            service.put(&reach, &staged, &path).await?;
            Ok(view)
        };
        let copied = copied.await;
        let removed = service.remove_folder(&reach, &folder).await;
        copied.and_then(|view| removed.map(|()| view))
    }
}

fn check_can_chown(destination: &CopySide) -> Result<(), Failure> {
    let CopySide::In {
        remote: Remote::Volume(_),
        ..
    } = destination
    else {
        return Err(Failure::usage(
            "--chown applies only to copies into a volume",
            "leave it out, and run `chown` after the copy",
        ));
    };
    Ok(())
}

/// Checks the local file first, before an agent is called.
fn check_here(path: &PathBuf) -> Result<(), Failure> {
    match fs::metadata(path) {
        Ok(_) => Ok(()),
        Err(error) => Err(Failure::refused(
            format!("{} cannot be read: {error}", path.display()),
            "check the path",
        )),
    }
}

/// Standard input as a blocking reader, for the thread that sends it.
struct Input {
    pieces: mpsc::Receiver<io::Result<Vec<u8>>>,
    rest: Vec<u8>,
}

impl Read for Input {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.rest.is_empty() {
            let Some(piece) = self.pieces.blocking_recv() else {
                return Ok(0);
            };
            self.rest = piece?;
        }
        let count = self.rest.len().min(buffer.len());
        buffer[..count].copy_from_slice(&self.rest[..count]);
        self.rest.drain(..count);
        Ok(count)
    }
}

fn start_in(
    remote: &Remote,
    path: Vec<u8>,
    name: Vec<u8>,
    owner: Option<FilePermissions>,
) -> CopyInStart {
    let FilePermissions { uid, gid, .. } = owner.unwrap_or_default();
    CopyInStart {
        vm: remote.name().to_owned(),
        path: path.into(),
        name: name.into(),
        uid,
        gid,
    }
}

async fn copy_in(
    context: &Context,
    source: Source,
    remote: &Remote,
    start: &CopyInStart,
    progress: &Progress,
) -> Result<Arc<Meter>, Failure> {
    let reach = context.reach()?;
    let opened = reach.call(async |attempt| {
        let (sender, inputs) = mpsc::channel(AHEAD);
        let first = CopyInRequest {
            part: Some(In::Start(start.clone())),
        };
        // The channel is empty, so this cannot fail.
        let _kept = sender.try_send(first);
        // No deadline: the copy may take any time.
        let request = Request::new(ReceiverStream::new(inputs));
        let answer = match remote {
            Remote::Vm(_) => attempt.guests().copy_in(request).await?,
            Remote::Volume(_) => attempt.volume_content().copy_in(request).await?,
        };
        Ok(answer.map(|answers| (sender, answers)))
    });
    let (requests, answers) = opened
        .await
        .map_err(|failure| with_volume_hint(failure, remote))?;

    let (mut ends, mover) = files::sender();
    let work = Work::start(move |meter| files::send(source, &mut ends, meter));
    let call = Call {
        requests,
        answers,
        to_request: |message| CopyInRequest {
            part: Some(api::copy_in(message)),
        },
        from_answer: |answer: CopyInResponse| answer.part.map(api::reply),
        // The guest has a part of the file, and must know whether to keep it for a later try.
        failed: Some(|why| CopyInRequest {
            part: Some(In::Failed(why)),
        }),
    };
    converse(call, mover, work, progress).await
}

/// Copies files out of a VM or a volume, within the time `limit` if there is one.
pub(crate) async fn copy_out(
    context: &Context,
    remote: Remote,
    path: Vec<u8>,
    to: To,
    limit: Option<Duration>,
    progress: &Progress,
) -> Result<CopyView, Failure> {
    let start = CopyOutStart {
        vm: remote.name().to_owned(),
        path: path.into(),
    };
    let reach = context.reach()?;
    let opened = reach.call(async |attempt| {
        let (sender, inputs) = mpsc::channel(AHEAD);
        let first = CopyOutRequest {
            part: Some(Out::Start(start.clone())),
        };
        let _kept = sender.try_send(first);
        let request = Request::new(ReceiverStream::new(inputs));
        let answer = match remote {
            Remote::Vm(_) => attempt.guests().copy_out(request).await?,
            Remote::Volume(_) => attempt.volume_content().copy_out(request).await?,
        };
        Ok(answer.map(|answers| (sender, answers)))
    });
    let (requests, answers) = opened
        .await
        .map_err(|failure| with_volume_hint(failure, &remote))?;

    let (mut ends, mover) = files::receiver();
    let work = Work::start(move |meter| files::receive(to, Limits::OF_GUESTS, &mut ends, meter));
    let call = Call {
        requests,
        answers,
        to_request: |reply| CopyOutRequest {
            part: Some(api::copy_out_reply(reply)),
        },
        from_answer: |answer: CopyOutResponse| answer.part.map(api::said),
        failed: None,
    };
    let meter = within(limit, converse(call, mover, work, progress)).await?;
    Ok(CopyView::from(&*meter))
}

/// A user who names a missing VM may mean a volume.
fn with_volume_hint(failure: Failure, remote: &Remote) -> Failure {
    match remote {
        Remote::Vm(name) if failure.reason == Reason::NotFound => {
            failure.and(&format!("a volume is written volume@{name}:PATH"))
        }
        _ => failure,
    }
}

/// Ends a copy that takes longer than `limit`.
async fn within<T>(
    limit: Option<Duration>,
    copying: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let Some(limit) = limit else {
        return copying.await;
    };
    timeout(limit, copying).await.unwrap_or_else(|_| {
        let message = format!("the copy took longer than {limit:?}");
        Err(Failure::new(FailureKind::TimedOut, message, RESUME))
    })
}

/// The thread that reads or writes the local files. It is not joined after a failure: a blocked
/// read of a terminal ends only when a key is pressed.
struct Work {
    meter: Arc<Meter>,
    outcome: oneshot::Receiver<Result<(), CopyError>>,
}

impl Work {
    fn start(work: impl FnOnce(&Meter) -> Result<(), CopyError> + Send + 'static) -> Self {
        let (done, outcome) = oneshot::channel();
        let meter = Arc::new(Meter::default());
        let counted = Arc::clone(&meter);
        thread::spawn(move || {
            // The receiver may be gone after a failure.
            let _gone = done.send(work(&counted));
        });
        Self { meter, outcome }
    }
}

/// A call that copies files, and the conversions between its messages and those of the thread.
struct Call<Q, A, Out, In> {
    requests: mpsc::Sender<Q>,
    answers: Streaming<A>,
    to_request: fn(Out) -> Q,
    from_answer: fn(A) -> Option<In>,
    /// Creates the message that this side has failed.
    failed: Option<fn(String) -> Q>,
}

/// Passes messages between the thread and the call until both have ended.
async fn converse<Q, A, Out, In>(
    call: Call<Q, A, Out, In>,
    mover: Mover<Out, In>,
    mut work: Work,
    progress: &Progress,
) -> Result<Arc<Meter>, Failure> {
    let meter = Arc::clone(&work.meter);
    let last_word = call.requests.clone();
    let last_heard = mover.heard.clone();
    let mut outward = pin!(send_requests(mover.said, call.requests, call.to_request));
    let mut inward = pin!(receive_answers(call.answers, mover.heard, call.from_answer));

    let mut ticks = interval(SHOWN);
    let mut all_sent = false;
    let outcome = loop {
        tokio::select! {
            outcome = &mut work.outcome => break outcome,
            () = &mut outward, if !all_sent => all_sent = true,
            ended = &mut inward => {
                // A sender has nothing to clean up after a failure, and may be blocked in a read of
                // standard input. So only wait for the thread if it receives, or if the call ended
                // without an error.
                let waits = ended.is_none() || call.failed.is_none();
                let (reason, failure) = ending(ended);
                // The thread may have received the success already. Otherwise the reason tells it
                // whether to keep the part of the file.
                let reported = async {
                    let telling = last_heard.send(Err(reason));
                    if all_sent {
                        drop(telling.await);
                    } else {
                        drop(tokio::join!(telling, outward));
                    }
                    (&mut work.outcome).await
                };
                if waits && let Ok(Ok(Ok(()))) = timeout(LAST_WORD, reported).await {
                    return Ok(meter);
                }
                return Err(failure);
            }
            interrupted = ctrl_c() => {
                interrupted?;
                return Err(Failure::refused("the copy was interrupted", RESUME));
            }
            _ = ticks.tick() => show(progress, &work.meter),
        }
    };

    let outcome = outcome.map_err(|_| Failure::refused("the copy failed without a reason", ""))?;
    if let Err(CopyError::Broken(_)) = &outcome {
        // The thread failed because the call ended. The call has the reason.
        let ended = timeout(LAST_WORD, inward).await.unwrap_or(None);
        return Err(ending(ended).1);
    }

    if let (Err(error), Some(failed)) = (&outcome, call.failed) {
        // An error means that the call has ended. Then the guest needs no message.
        drop(last_word.send(failed(error.to_string())).await);
    }
    drop(last_word);
    if outcome.is_ok() || call.failed.is_some() {
        let rest = async {
            if !all_sent {
                outward.await;
            }
            drop(inward.await);
        };
        // The copy is complete. A timeout here does not matter.
        let _in_time = timeout(LAST_WORD, rest).await;
    }

    match outcome {
        Ok(()) => Ok(meter),
        Err(CopyError::NoReader) => Err(Failure::new(FailureKind::NoReader, "", "")),
        Err(error) => Err(Failure::refused(error, "")),
    }
}

/// Passes the thread's messages to the call, until either ends.
async fn send_requests<Q, Out>(
    mut messages: mpsc::Receiver<Out>,
    requests: mpsc::Sender<Q>,
    to_request: fn(Out) -> Q,
) {
    while let Some(message) = messages.recv().await {
        if requests.send(to_request(message)).await.is_err() {
            return;
        }
    }
}

/// Passes the call's answers to the thread. Returns the status if the call fails.
async fn receive_answers<A, In>(
    mut answers: Streaming<A>,
    messages: mpsc::Sender<Result<In, Broken>>,
    from_answer: fn(A) -> Option<In>,
) -> Option<Status> {
    loop {
        match answers.message().await {
            // An unknown message comes from a newer agent. A thread that has ended receives nothing more.
            Ok(Some(answer)) => {
                if let Some(message) = from_answer(answer) {
                    drop(messages.send(Ok(message)).await);
                }
            }
            Ok(None) => return None,
            Err(status) => return Some(status),
        }
    }
}

fn show(progress: &Progress, meter: &Meter) {
    let done = meter.bytes.load(Relaxed) + meter.spared.load(Relaxed) + meter.holes.load(Relaxed);
    let files = meter.files.load(Relaxed) + meter.same.load(Relaxed);
    progress.at_of(done, meter.total.load(Relaxed), show_files(files));
}

/// Converts the end of a call to the reason for the thread, and to the failure for the user.
fn ending(status: Option<Status>) -> (Broken, Failure) {
    let lost = Broken::Lost("the call ended".to_owned());
    let Some(status) = status else {
        let failure = Failure::refused(
            "the agent ended the call before everything was copied",
            RESUME,
        );
        return (lost, failure);
    };
    if std::error::Error::source(&status).is_some() {
        return (lost, broken(&status, RESUME));
    }
    match status.code() {
        Code::Aborted | Code::Cancelled => (lost, Failure::refused(status.message(), RESUME)),
        Code::Unavailable => {
            let failure = Failure::new(FailureKind::Unreachable, status.message(), RESUME);
            (lost, failure)
        }
        _ => (
            Broken::Failed(status.message().to_owned()),
            Failure::from(status),
        ),
    }
}

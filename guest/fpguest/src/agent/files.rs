//! Copies files from and to the host with [`fp_guest::files`]. Each copy has its own thread,
//! because disk access may block.
//!
//! A copy continues in the parent when the VM is forked. In the child the conversation ends and the
//! partial file is removed.

use std::{
    ffi::OsString,
    os::unix::ffi::OsStringExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use fp_guest::{
    channel::{
        link::Stream,
        message::{Receive, Send},
        mux::Broken,
    },
    files::{self, CopyError, From, Limits, Meter, Mover, To, wire},
};
use tokio::{
    task::{JoinError, spawn_blocking},
    time::sleep,
};

use super::users::{UnknownUser, User};

/// While the receiving thread has more to do, its answers collect for this long. A write to the port costs more than a small file.
const ANSWER_DELAY: Duration = Duration::from_millis(5);

/// Sends files to the host.
pub async fn send(stream: Stream, request: Send) {
    let path = match path(request.path) {
        Ok(path) => path,
        Err(problem) => return stream.fail(problem.to_string()),
    };
    let (mut ends, Mover { mut said, heard }) = files::sender();
    let work = spawn_blocking(move || files::send(From::Path(path), &mut ends, &Meter::default()));
    let inward = tokio::spawn({
        let stream = stream.clone();
        async move {
            loop {
                let next = wire::hear_answer(&stream).await;
                let is_broken = next.is_err();
                if heard.send(next).await.is_err() || is_broken {
                    return;
                }
            }
        }
    });
    while let Some(next) = said.recv().await {
        if wire::say(&stream, next).await.is_err() {
            break;
        }
    }
    // If the stream was aborted, this makes the thread's next message fail, which ends the thread.
    drop(said);
    end(&stream, work.await);
    inward.abort();
}

/// Receives files from the host.
pub async fn receive(stream: Stream, request: Receive) {
    let to = match path(request.path) {
        Ok(path) => To::Path {
            path,
            name: request.name,
        },
        Err(problem) => return stream.fail(problem.to_string()),
    };
    let (mut ends, Mover { mut said, heard }) = files::receiver();
    let work =
        spawn_blocking(move || files::receive(to, Limits::OF_HOSTS, &mut ends, &Meter::default()));
    let backlog = heard.downgrade();
    let inward = tokio::spawn({
        let stream = stream.clone();
        async move {
            let mut hearing = wire::MessageAssembler::default();
            loop {
                // Otherwise the thread would wake this task for each message that it takes.
                if heard.capacity() == 0 {
                    drop(heard.reserve_many(heard.max_capacity() / 2).await);
                }
                let next = hearing.next(&stream).await;
                let is_broken = next.is_err();
                if heard.send(next).await.is_err() || is_broken {
                    return;
                }
            }
        }
    });
    while let Some(next) = said.recv().await {
        if wire::answer(&stream, next).await.is_err() {
            break;
        }
        let has_backlog = backlog
            .upgrade()
            .is_some_and(|heard| heard.capacity() < heard.max_capacity());
        if has_backlog && said.is_empty() {
            sleep(ANSWER_DELAY).await;
        }
    }
    drop(said);
    end(&stream, work.await);
    inward.abort();
}

fn end(stream: &Stream, outcome: Result<Result<(), CopyError>, JoinError>) {
    match outcome {
        Ok(Ok(())) => stream.close(),
        // The host no longer listens.
        Ok(Err(CopyError::Broken(Broken::Forked | Broken::Lost(_) | Broken::Cancelled))) => {}
        Ok(Err(error)) => stream.fail(error.to_string()),
        Err(error) => stream.fail(format!("the guest's agent failed: {error}")),
    }
}

/// Why a path cannot be resolved.
#[derive(Debug, thiserror::Error)]
enum PathError {
    #[error("the path contains a zero byte")]
    ZeroByte,
    #[error(transparent)]
    Home(#[from] UnknownUser),
}

/// Resolves a path that the host sent. Relative paths start at root's home directory.
fn path(path: Vec<u8>) -> Result<PathBuf, PathError> {
    if path.contains(&0) {
        return Err(PathError::ZeroByte);
    }
    let home = User::find("root")?.home;
    Ok(Path::new(&home).join(OsString::from_vec(path)))
}

//! Tests that copy files between a sender and a receiver in one process.

mod destination;
mod equal;
mod resume;
mod sender;
mod sparse;
mod untrusted_sender;

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink},
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    thread,
};

use tokio::sync::mpsc;

use super::*;
use crate::channel::mux::Broken;

/// The results of both sides of a copy.
struct Outcome {
    sent: Result<(), CopyError>,
    received: Result<(), CopyError>,
    meter: Arc<Meter>,
}

/// Copies by forwarding messages between a sender and a receiver thread. Interrupts the copy with
/// `broken` once more than `most` bytes of content were sent.
fn copy_until(from: From, to: To, limits: Limits, most: u64, broken: Broken) -> Outcome {
    let (mut sender, Mover { mut said, heard }) = sender();
    let (mut receiver, back) = receiver();
    let meter = Arc::new(Meter::default());
    let counted = Arc::clone(&meter);
    let Mover {
        said: mut replies,
        heard: pieces,
    } = back;
    let sending = thread::spawn(move || send(from, &mut sender, &Meter::default()));
    let receiving = thread::spawn(move || receive(to, limits, &mut receiver, &counted));
    let answering = thread::spawn(move || {
        while let Some(reply) = replies.blocking_recv() {
            if heard.blocking_send(Ok(reply)).is_err() {
                return;
            }
        }
    });
    let mut bytes = 0;
    while let Some(next) = said.blocking_recv() {
        if let SenderMessage::Content(content) = &next {
            bytes += content.bytes.len() as u64;
        }
        if bytes > most {
            // The receiver may have ended with an error.
            let _failed = pieces.blocking_send(Err(broken));
            break;
        }
        if pieces.blocking_send(Ok(next)).is_err() {
            break;
        }
    }
    drop((said, pieces));
    let received = receiving.join().unwrap();
    answering.join().unwrap();
    Outcome {
        sent: sending.join().unwrap(),
        received,
        meter,
    }
}

/// Copies without an interruption.
fn copy(from: &Path, to: &Path, name: &str, limits: Limits) -> Outcome {
    let to = To::Path {
        path: to.to_owned(),
        name: name.into(),
    };
    let from = From::Path(from.to_owned());
    copy_until(from, to, limits, u64::MAX, Broken::Cancelled)
}

fn get(counter: &AtomicU64) -> u64 {
    counter.load(Relaxed)
}

/// Describes all entries of a tree: type, permissions, modification time, and content.
fn listed(root: &Path) -> BTreeMap<PathBuf, String> {
    fn inspect(root: &Path, path: &Path, all: &mut BTreeMap<PathBuf, String>) {
        let metadata = fs::symlink_metadata(path).unwrap();
        let (mode, time) = (
            metadata.permissions().mode(),
            (metadata.mtime(), metadata.mtime_nsec()),
        );
        let content = if metadata.is_symlink() {
            format!("{:?}", fs::read_link(path).unwrap())
        } else if metadata.is_dir() {
            for entry in fs::read_dir(path).unwrap() {
                inspect(root, &entry.unwrap().path(), all);
            }
            String::new()
        } else {
            format!("{:x?}", fs::read(path).unwrap())
        };
        let line = format!("{mode:o} {time:?} {content}");
        all.insert(path.strip_prefix(root).unwrap().to_owned(), line);
    }
    let mut all = BTreeMap::new();
    inspect(root, root, &mut all);
    all
}

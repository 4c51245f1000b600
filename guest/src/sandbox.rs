//! The protocol between the HTTP gateway and the sandbox service of a guest's agent, which runs commands and handles
//! files for E2B's clients.
//!
//! A call is one byte stream of [`Frame`]s. The gateway sends a [`Call`], and for uploads data and
//! [`PayloadKind::Done`]. The guest answers with messages and data, and then [`PayloadKind::Done`] or
//! [`PayloadKind::Failed`]. Requests and messages are JSON with E2B's field names, so the gateway passes most of them
//! on unchanged. Data is not encoded: that is slow in a guest.

use std::{collections::BTreeMap, io};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

/// Largest payload of a frame in bytes.
pub const MAX_FRAME: usize = 16 << 20;
/// Bytes before the payload: the kind, and the payload's length in big-endian order.
const HEADER: usize = 5;

/// What a frame carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum PayloadKind {
    /// JSON.
    Message = 0,
    /// A part of a file, of a command's input, or of its standard output.
    Data = 1,
    /// A part of a command's standard error.
    Errors = 2,
    /// A part of a terminal's output.
    Terminal = 3,
    /// Nothing follows.
    Done = 4,
    /// A [`Failure`] as JSON. Nothing follows.
    Failed = 5,
}

/// A part of a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame(pub PayloadKind, pub Bytes);

impl Frame {
    /// The last frame of a successful direction.
    pub const DONE: Self = Self(PayloadKind::Done, Bytes::new());

    /// Creates a frame of JSON.
    ///
    /// # Errors
    /// The value is too large for a frame.
    pub fn json(kind: PayloadKind, value: &impl Serialize) -> io::Result<Self> {
        match serde_json::to_vec(value)? {
            text if text.len() <= MAX_FRAME => Ok(Self(kind, text.into())),
            _ => Err(io::Error::other("the message is larger than 16 MiB")),
        }
    }

    /// Appends the frame to a buffer.
    pub fn put(&self, buffer: &mut BytesMut) {
        buffer.put_u8(self.0 as u8);
        buffer.put_u32(self.1.len() as u32);
        buffer.put_slice(&self.1);
    }

    /// Removes the first frame from a buffer. `None` if it is not complete yet.
    ///
    /// # Errors
    /// The frame is too large, or of an unknown kind.
    pub fn take(buffer: &mut BytesMut) -> io::Result<Option<Self>> {
        let Some(&[kind, ref length @ ..]) = buffer.first_chunk::<HEADER>() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes(*length) as usize;
        let kind = match PayloadKind::try_from(i32::from(kind)) {
            Ok(kind) if length <= MAX_FRAME => kind,
            _ => return Err(io::ErrorKind::InvalidData.into()),
        };
        Ok((buffer.len() >= HEADER + length).then(|| {
            buffer.advance(HEADER);
            Self(kind, buffer.split_to(length).freeze())
        }))
    }
}

/// Why a call failed, with a description.
#[derive(Debug, Serialize, Deserialize)]
pub enum Failure {
    /// The file, process or watcher does not exist.
    NotFound(String),
    /// The folder exists already.
    Exists(String),
    /// The request cannot be carried out as it is.
    Invalid(String),
    /// The user does not exist.
    User(String),
    /// The disk is full.
    Full(String),
    /// The command was killed at its time limit.
    TimedOut(String),
    /// Anything else.
    Other(String),
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        use io::ErrorKind as Is;
        let failure = match error.kind() {
            Is::NotFound => Self::NotFound,
            Is::AlreadyExists => Self::Exists,
            Is::InvalidInput | Is::IsADirectory | Is::NotADirectory => Self::Invalid,
            Is::StorageFull | Is::QuotaExceeded => Self::Full,
            _ => Self::Other,
        };
        failure(error.to_string())
    }
}

/// Names and their values.
pub type Pairs = BTreeMap<String, String>;

/// A part of a file, as in HTTP's `Range`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ByteRange {
    /// The first and the last byte.
    Between(u64, u64),
    /// This many bytes at the end.
    Last(u64),
}

/// The part of a file that follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilePart {
    pub offset: u64,
    pub length: u64,
    /// Size of the whole file.
    pub size: u64,
}

impl ByteRange {
    pub const WHOLE: Self = Self::Between(0, u64::MAX);

    /// The part that a file of this size has.
    pub fn of(self, size: u64) -> FilePart {
        let (offset, end) = match self {
            Self::Between(first, last) => (first.min(size), last.saturating_add(1).min(size)),
            Self::Last(count) => (size.saturating_sub(count), size),
        };
        FilePart {
            offset,
            length: end.saturating_sub(offset),
            size,
        }
    }
}

/// The first message of a call.
#[derive(Serialize, Deserialize)]
pub struct Call {
    /// The guest's user. Empty selects `user` if it exists, and otherwise root.
    pub user: String,
    /// The operation.
    pub what: What,
    /// True if the caller reports, in messages with a number, how many of a command's frames it has passed on. The guest keeps the
    /// others for the next caller.
    #[serde(default)]
    pub confirms: bool,
}

/// An operation. Those without a comment are E2B's methods of the same name.
#[derive(Serialize, Deserialize)]
#[serde(rename_all_fields = "camelCase")]
pub enum What {
    Start(Start),
    Connect {
        process: Selector,
    },
    List {},
    Update {
        process: Selector,
        pty: Pty,
    },
    SendSignal {
        process: Selector,
        signal: String,
    },
    CloseStdin {
        process: Selector,
    },
    /// Answers with the id of the step that has started a command, or with an empty text.
    StepOf {
        process: Selector,
    },
    Stat(Place),
    MakeDir(Place),
    Remove(Place),
    ListDir(Place),
    Move {
        source: String,
        destination: String,
    },
    WatchDir(Place),
    CreateWatcher(Place),
    GetWatcherEvents {
        watcher_id: String,
    },
    RemoveWatcher {
        watcher_id: String,
    },
    /// Passes the following data to a command.
    Input {
        process: Selector,
    },
    /// Sends a file's content.
    Read {
        path: String,
        /// Asks for a [`FilePart`] before the data. Older agents ignore this, and so do all for a file without a known
        /// size: they send the whole file.
        #[serde(default)]
        range: Option<ByteRange>,
    },
    /// Writes the following data to a file.
    Write {
        path: String,
        metadata: Pairs,
        /// Asks the guest to take further files in this call, each as a message with its path and then its data, until
        /// [`PayloadKind::Done`]. It agrees with an empty message after its first answer. Older agents end the call instead.
        #[serde(default)]
        takes_more: bool,
    },
    /// Joins files into one, and deletes them.
    Compose {
        sources: Vec<String>,
        destination: String,
    },
    /// Lists the variables of the image and of the sandbox. See [`Start::about`].
    Environment {
        about: Pairs,
    },
    /// Adds variables to the environment of all later commands.
    SetEnvironment(Pairs),
    /// Answers with a current [`Sample`]. If the caller sends an inclusive range of times, a list of the recorded
    /// samples in that range follows. Older agents send no list.
    Metrics,
    /// Writes all cached data to the disk.
    Sync,
}

/// Number of samples that a guest keeps.
pub const MAX_SAMPLES: usize = 720;

/// A guest's use of processors, memory and disk. Sizes are in bytes.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Sample {
    /// Seconds since 1970. Older agents do not send this.
    #[serde(default, rename = "timestampUnix")]
    pub at: u64,
    /// The average of all processors. In a history, it covers the time since the previous sample.
    pub cpu_used_pct: u64,
    pub mem_total: u64,
    pub mem_used: u64,
    pub mem_cache: u64,
    pub disk_total: u64,
    pub disk_used: u64,
}

/// A path, with the options of the methods that take one.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Place {
    /// Absolute, or relative to the user's folder.
    pub path: String,
    /// Number of levels that are listed.
    pub depth: u32,
    /// Whether subfolders are watched too.
    pub recursive: bool,
    /// Whether events describe their file.
    pub include_entry: bool,
}

/// A command to start.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Start {
    /// The program.
    pub process: Process,
    /// Its terminal.
    pub pty: Option<Pty>,
    /// A name by which it can be selected.
    pub tag: Option<String>,
    /// Whether it gets input. True by default.
    pub stdin: Option<bool>,
    /// Milliseconds after which it is killed. Set by the gateway.
    pub timeout: Option<u64>,
    /// Variables that describe the sandbox. Set by the gateway.
    pub about: Pairs,
}

/// A program with its arguments, environment and working directory.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Process {
    pub cmd: String,
    pub args: Vec<String>,
    pub envs: Pairs,
    pub cwd: Option<String>,
}

/// Names a running command.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Selector {
    /// By its process id.
    Pid(u32),
    /// By its [`Start::tag`].
    Tag(String),
}

/// A terminal.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Pty {
    pub size: Cells,
}

/// The size of a terminal.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Cells {
    /// Characters in a line.
    pub cols: u32,
    /// Lines.
    pub rows: u32,
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn frames_arrive_in_pieces_of_any_size(payloads in vec(vec(any::<u8>(), 0..40), 0..8), piece in 1..20_usize) {
            let sent: Vec<_> = payloads.into_iter().map(|bytes| Frame(PayloadKind::Data, bytes.into())).collect();
            let (mut wire, mut buffer, mut taken) = (BytesMut::new(), BytesMut::new(), Vec::new());
            sent.iter().for_each(|frame| frame.put(&mut wire));
            for piece in wire.chunks(piece) {
                buffer.extend_from_slice(piece);
                taken.extend(std::iter::from_fn(|| Frame::take(&mut buffer).unwrap()));
            }
            prop_assert_eq!(taken, sent);
        }
    }

    #[test]
    fn a_wrong_header_is_refused_before_its_payload() {
        for header in [[9, 0, 0, 0, 1], [1, 1, 0, 0, 1]] {
            assert!(Frame::take(&mut header[..].into()).is_err());
        }
    }
}

//! What an agent says to the server of a volume. Each connection begins with a [`Command`] and its [`Answer`], each as
//! JSON after its length. Some commands then use the connection for a stream.
//!
//! A server outlives the agent, and so its upgrades: add only fields that have defaults.

use std::{io, path::PathBuf};

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// Longest message in either direction.
pub(crate) const MAX_MESSAGE: usize = 16 << 20;

/// What a server is started with.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Settings {
    /// The volume's own folder, which the server creates. It holds the files and all that the server must remember.
    pub folder: PathBuf,
    pub backing: Backing,
    /// User and group of a new volume. Later servers run as the owner of `folder`. The server of a host folder runs as
    /// the owner of that folder, unless that is root.
    pub user: u32,
    pub limits: Limits,
}

/// Where the files are, and who else changes them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Backing {
    /// In the volume's folder, with one server.
    Local,
    /// In the volume's folder, with a server on each node.
    Shared,
    /// In an existing folder, which programs of the host also use.
    HostFolder(PathBuf),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// The size limit in bytes. Without one, the usage of a host folder is not counted.
    pub size: Option<u64>,
    /// Bytes that must stay free on the host's file system.
    pub reserve: u64,
}

/// One life of a VM. Locks and remembered replies belong to it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Incarnation {
    /// Only letters, digits, `-` and `_`.
    pub vm: String,
    pub number: u64,
}

/// Who is at the other end of a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Identity {
    /// Its session lasts until [`Command::EndSessions`]. A new connection ends its earlier one.
    Vm(Incarnation),
    /// A call of the API. Its session ends with the connection.
    Api,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Command {
    /// After the answer, the connection speaks `guest::volume`.
    Connect {
        identity: Identity,
        read_only: bool,
    },
    Status,
    SetLimits(Limits),
    /// Frees [`Status::deleted`]. Older servers do not know this command, and report no such bytes.
    Reclaim,
    /// Ends the connections, the locks and the unlinked files of VMs, whichever server they used.
    EndSessions(Vec<Incarnation>),
    /// Finishes the requests that have begun, ends all connections, answers, and exits. Sessions remain.
    Stop,
    /// After the answer, the server writes the volume to the connection, and closes it. It sends the bulk of the data
    /// while guests work. For the rest it freezes: it ends their connections and refuses new ones. It thaws only by
    /// [`Command::Thaw`], or if the export fails. A restart does not thaw it.
    Export,
    Thaw,
    /// After the answer, the server of a new folder reads an export from the connection. It sends a second answer when
    /// all is on disk: see [`answer`]. After a failure, delete the folder.
    Import,
}

pub type Answer = Result<Status, Refusal>;

/// All empty in the answer to [`Command::Connect`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    /// Bytes that count towards the size limit.
    pub used: u64,
    /// Bytes on the host's disk of deleted files that no client has open.
    pub deleted: u64,
    /// Clients of this server.
    pub connections: usize,
    /// The VMs that have a session, at any server of the volume.
    pub sessions: Vec<Incarnation>,
    pub is_frozen: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    #[error("the volume is moving to another node, or its server is stopping; try again")]
    Frozen,
    #[error("{0}")]
    Failed(String),
}

/// Sends the command of a new connection, and returns its answer. See [`answer`] for errors.
pub async fn call(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    command: &Command,
) -> io::Result<Status> {
    stream.write_all(&encode(command)?).await?;
    answer(stream).await
}

/// Reads an answer, and not a byte more. [`Refusal::Frozen`] has the kind [`io::ErrorKind::ResourceBusy`].
pub async fn answer(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Status> {
    let length = stream.read_u32().await? as usize;
    if length > MAX_MESSAGE {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut json = vec![0; length];
    stream.read_exact(&mut json).await?;

    serde_json::from_slice::<Answer>(&json)?.map_err(|refusal| match refusal {
        Refusal::Frozen => io::Error::new(io::ErrorKind::ResourceBusy, refusal),
        Refusal::Failed(_) => io::Error::other(refusal),
    })
}

pub(crate) fn encode(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let json = serde_json::to_vec(message)?;
    Ok([&(json.len() as u32).to_be_bytes(), json.as_slice()].concat())
}

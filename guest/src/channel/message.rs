//! The messages of the channel, as Protocol Buffers. This file contains the request that opens a
//! stream; the other files contain the messages by subject.
//!
//! An older peer ignores fields that it does not know, and fields that it does not send are empty.
//! Both directions of compatibility are needed: a running guest outlives its host's agent, and a
//! new image may have a newer guest agent.

mod attach;
mod exec;
mod files;
mod session;
mod size;
mod vms;

use prost::{Message, Oneof};

pub use self::{attach::*, exec::*, files::*, session::*, size::*, vms::*};

/// The oldest protocol version that this agent supports.
pub const OLDEST: u32 = 1;
/// The newest protocol version that this agent supports.
pub const NEWEST: u32 = 1;

/// The request that opens a stream.
#[derive(Clone, PartialEq, Message)]
pub struct Request {
    /// The operation.
    #[prost(
        oneof = "request::What",
        tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 21"
    )]
    pub what: Option<request::What>,
    /// The step that the request carries out, for [`AwaitStep`]. May be empty.
    #[prost(string, tag = "32")]
    pub step: String,
}

impl From<request::What> for Request {
    fn from(what: request::What) -> Self {
        Self {
            what: Some(what),
            step: String::new(),
        }
    }
}

/// The operation of a [`Request`].
pub mod request {
    use super::{
        AwaitStep, Carry, Checkpoint, Continue, Devices, Exec, Exit, FetchSecret, Fork, Forward,
        GetSecrets, Grow, Look, Mounts, Oneof, Receive, Resize, Sandbox, Send, Trust, Wait,
    };

    /// The operation of a [`Request`](super::Request). The host uses tags up to 15, the guest tags
    /// from 16 on.
    #[derive(Clone, PartialEq, Oneof)]
    pub enum What {
        /// Runs a program. Lane 0 carries its standard input, lane 1 its standard output, lane 2
        /// its standard error. The messages are [`super::ToProgram`] and [`super::FromProgram`].
        #[prost(message, tag = "1")]
        Exec(Exec),
        /// Asks the guest to send files. Lane 0 carries their content. The messages are
        /// [`super::FromReceiver`] and [`super::FromSender`]. See [`crate::files`].
        #[prost(message, tag = "2")]
        Send(Send),
        /// Asks the guest to receive files. Uses the lanes and messages of [`What::Send`], in the
        /// opposite direction.
        #[prost(message, tag = "3")]
        Receive(Receive),
        /// Connects to a port of the guest. Lane 0 carries the connection's bytes. The first
        /// message is a [`super::Answer`].
        #[prost(message, tag = "4")]
        Forward(Forward),
        /// Asks for the guest's state. Answered by one [`super::GuestReport`].
        #[prost(message, tag = "5")]
        Look(Look),
        /// Continues a [`What::Exec`] with a key whose stream broke. The lanes and messages are the
        /// same.
        #[prost(message, tag = "6")]
        Continue(Continue),
        /// Grows the root partition and file system. Answered by one [`super::Answer`].
        #[prost(message, tag = "7")]
        Grow(Grow),
        /// Changes the application layers. Answered by one [`super::Mounted`].
        #[prost(message, tag = "8")]
        Mounts(Mounts),
        /// Runs the hooks for devices. Answered by one [`super::Answer`].
        #[prost(message, tag = "9")]
        Devices(Devices),
        /// Calls the sandbox service. Lane 0 carries the frames of [`crate::sandbox`].
        #[prost(message, tag = "10")]
        Sandbox(Sandbox),
        /// Installs the egress proxy's authority. Answered by one [`super::Answer`].
        #[prost(message, tag = "11")]
        Trust(Trust),
        /// Carries a [resumable stream](crate::channel::resumable) on lane 0.
        #[prost(message, tag = "12")]
        Carry(Carry),
        /// Waits until a step has ended, or is unknown. Answered by one [`super::StepEnded`].
        #[prost(message, tag = "13")]
        AwaitStep(AwaitStep),
        /// Asks for [`super::Identity::secrets`]. Answered by one [`super::GuestSecrets`].
        #[prost(message, tag = "14")]
        Secrets(GetSecrets),
        /// Changes the processors and the memory. Answered by one [`super::Resized`]. If the stream fails
        /// instead, nothing has changed.
        #[prost(message, tag = "15")]
        Resize(Resize),
        /// Forks this VM. Answered by one [`super::Forked`].
        #[prost(message, tag = "16")]
        Fork(Fork),
        /// Ends this VM. Answered by one [`super::Answer`] if the VM continues to run.
        #[prost(message, tag = "17")]
        Exit(Exit),
        /// Waits for the VMs that this one forked. Answered by one [`super::Ended`] for each, when
        /// it ends.
        #[prost(message, tag = "18")]
        Wait(Wait),
        /// Marks a step of this VM. Answered by one [`super::Answer`] after its checkpoint.
        #[prost(message, tag = "19")]
        Checkpoint(Checkpoint),
        /// Asks for one secret of this VM's fork. Answered by one [`super::EncryptedSecret`].
        #[prost(message, tag = "21")]
        FetchSecret(FetchSecret),
    }
}

/// The result of an operation.
#[derive(Clone, PartialEq, Message)]
pub struct Answer {
    /// The error; empty on success.
    #[prost(string, tag = "1")]
    pub error: String,
}

/// Waits for the requests of a step, and for the program that one of them has started.
#[derive(Clone, PartialEq, Message)]
pub struct AwaitStep {
    /// See [`Request::step`].
    #[prost(string, tag = "1")]
    pub step: String,
}

/// Nothing of a step runs any more.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct StepEnded {
    /// The exit code of its program as in a shell, if that is still known.
    #[prost(int32, optional, tag = "1")]
    pub exit_code: Option<i32>,
}

/// Asks for the guest's secrets.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct GetSecrets {}

/// See [`Identity::secrets`].
#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub struct GuestSecrets {
    #[prost(btree_map = "string, bytes", tag = "1")]
    pub secrets: std::collections::BTreeMap<String, Vec<u8>>,
}

impl std::fmt::Debug for GuestSecrets {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("GuestSecrets").finish_non_exhaustive()
    }
}

/// Asks for a secret, see [`crate::channel::secret`].
#[derive(Clone, PartialEq, Message)]
pub struct FetchSecret {
    /// One of [`Identity::secret_keys`].
    #[prost(string, tag = "1")]
    pub key: String,
    /// The guest's key for this request.
    #[prost(bytes = "vec", tag = "2")]
    pub public_key: Vec<u8>,
}

/// The answer to [`FetchSecret`].
#[derive(Clone, PartialEq, Message)]
pub struct EncryptedSecret {
    /// The host's key for this answer.
    #[prost(bytes = "vec", tag = "1")]
    pub public_key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub value: Vec<u8>,
}

/// An authority that the guest's programs should trust.
#[derive(Clone, PartialEq, Message)]
pub struct Trust {
    /// Its certificate in PEM.
    #[prost(string, tag = "1")]
    pub certificate: String,
}

/// Connects to a port.
#[derive(Clone, PartialEq, Message)]
pub struct Forward {
    /// An address, a name, or the absolute path of a Unix socket; empty for the guest itself.
    #[prost(string, tag = "1")]
    pub host: String,
    /// The port.
    #[prost(uint32, tag = "2")]
    pub port: u32,
    /// The user that connects to a Unix socket; empty for root.
    #[prost(string, tag = "3")]
    pub user: String,
}

impl Forward {
    /// Names a port of the guest itself.
    pub fn to_port(port: u32) -> Self {
        Self {
            port,
            ..Self::default()
        }
    }
}

/// Calls the sandbox service.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Sandbox {}

/// Carries a resumable stream.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Carry {}

/// Grows the root partition and file system to the end of their disk.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Grow {
    /// The new size of the disk in bytes. The guest waits until its kernel reports this size.
    #[prost(uint64, tag = "1")]
    pub disk_bytes: u64,
}

/// Asks for the guest's state.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Look {}

/// The state of a guest.
#[derive(Clone, PartialEq, Message)]
pub struct GuestReport {
    /// Total memory in bytes.
    #[prost(uint64, tag = "1")]
    pub memory_total: u64,
    /// Memory available to programs in bytes.
    #[prost(uint64, tag = "2")]
    pub memory_available: u64,
    /// The guest's addresses except loopback, such as "10.0.2.15/24".
    #[prost(string, repeated, tag = "3")]
    pub addresses: Vec<String>,
    /// The guest's host name.
    #[prost(string, tag = "4")]
    pub hostname: String,
    /// Seconds since boot.
    #[prost(uint64, tag = "5")]
    pub uptime_s: u64,
    /// The guest's clock, in nanoseconds since the epoch.
    #[prost(uint64, tag = "6")]
    pub clock_ns: u64,
    /// Number of processes that the kernel has killed for lack of memory.
    #[prost(uint64, tag = "7")]
    pub oom_kills: u64,
    /// The last of these processes, as "NAME (PID)". At most [`OOM_VICTIMS`].
    #[prost(string, repeated, tag = "8")]
    pub oom_victims: Vec<String>,
}

/// Limit for [`GuestReport::oom_victims`].
pub const OOM_VICTIMS: usize = 5;

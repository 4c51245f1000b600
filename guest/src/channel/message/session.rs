//! The messages that begin a session and give the guest its identity, and the notes about the
//! guest's clock and follow-up steps.

use std::{collections::BTreeMap, fmt};

use prost::{Message, Oneof};

/// Begins a session. The host repeats this message until it is answered. The guest answers a
/// repeated message in the same way.
#[derive(Clone, PartialEq, Message)]
pub struct Hello {
    /// The oldest protocol version that the host supports.
    #[prost(uint32, tag = "1")]
    pub oldest: u32,
    /// The newest protocol version that the host supports.
    #[prost(uint32, tag = "2")]
    pub newest: u32,
    /// The version of the host's agent.
    #[prost(string, tag = "3")]
    pub agent_version: String,
    /// The guest's identity.
    #[prost(message, optional, tag = "4")]
    pub identity: Option<Identity>,
    /// The host's clock at the time of sending, in nanoseconds since the epoch.
    #[prost(uint64, tag = "5")]
    pub clock_ns: u64,
    /// Random bytes for this guest only.
    #[prost(bytes = "vec", tag = "6")]
    pub entropy: Vec<u8>,
    /// True if the host decodes masked frames.
    #[prost(bool, tag = "7")]
    pub takes_masks: bool,
}

/// How this incarnation of a guest came to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum Origin {
    /// The VM was booted.
    Boot = 0,
    /// The VM is a fork; its parent continues under the previous identity.
    Fork = 1,
    /// The VM was reset to an earlier state and keeps its identity.
    Reset = 2,
}

/// The identity of a guest. The guest applies an identity once for each incarnation.
#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub struct Identity {
    /// Identifies the VM since its last boot, fork or reset.
    #[prost(string, tag = "1")]
    pub incarnation: String,
    /// How this incarnation came to be.
    #[prost(enumeration = "Origin", tag = "2")]
    pub origin: i32,
    /// The VM's name.
    #[prost(string, tag = "3")]
    pub name: String,
    /// The VM's id, which is never reused.
    #[prost(string, tag = "4")]
    pub fork_id: String,
    /// The content of `/etc/machine-id`: 32 hexadecimal digits.
    #[prost(string, tag = "5")]
    pub machine_id: String,
    /// The VM's index among the children of one fork request, from 0.
    #[prost(uint32, tag = "6")]
    pub index: u32,
    /// The number of children of that fork request.
    #[prost(uint32, tag = "7")]
    pub count: u32,
    /// The name of the VM that this one was forked from.
    #[prost(string, tag = "8")]
    pub parent: String,
    /// The settings given with the fork request.
    #[prost(btree_map = "string, string", tag = "9")]
    pub settings: BTreeMap<String, String>,
    /// The keys of the secrets given with the fork request, for [`super::FetchSecret`].
    #[prost(string, repeated, tag = "26")]
    pub secret_keys: Vec<String>,
    /// The secrets that the guest must keep, because it cannot fetch them: its agent is from 0.7.0 or earlier, or its
    /// cluster had such nodes at the time of the fork.
    #[prost(btree_map = "string, bytes", tag = "10")]
    pub secrets: BTreeMap<String, Vec<u8>>,
    /// True if secrets were given with the request but the host no longer has them.
    #[prost(bool, tag = "11")]
    pub secrets_lost: bool,
    /// The VM's network configuration; absent without a network.
    #[prost(message, optional, tag = "12")]
    pub network: Option<Network>,
    /// The guest's own request that created this fork, see [`Fork::request`](super::Fork::request).
    /// Empty otherwise.
    #[prost(string, tag = "13")]
    pub asked_for: String,
    /// The VM's configuration on its group's network, if it is in a group. It does not change with
    /// the identity, because all copies of the group use the same addresses.
    #[prost(message, optional, tag = "14")]
    pub group: Option<Network>,
    /// The application layers.
    #[prost(message, repeated, tag = "15")]
    pub mounts: Vec<super::attach::Mount>,
    /// Changes to the program of a container image, in the VM's first boot.
    #[prost(message, optional, tag = "16")]
    pub container: Option<ContainerSettings>,
    /// The certificate of the egress proxy's authority in PEM, if the VM has header rules.
    #[prost(string, tag = "17")]
    pub egress_authority: String,
    /// The volumes. The guest unmounts all others.
    #[prost(message, repeated, tag = "20")]
    pub volumes: Vec<super::attach::VolumeMount>,
    /// See [`Greeting::incarnation`](crate::volume::port::Greeting::incarnation). 0 without volumes.
    #[prost(fixed64, tag = "21")]
    pub volume_incarnation: u64,
    /// For a member of a group: stays through a suspension and a fork of the group, and changes when the guest goes back in time.
    #[prost(uint64, optional, tag = "22")]
    pub group_run: Option<u64>,
}

/// What a VM runs instead of the defaults of its container image.
#[derive(Clone, PartialEq, Message)]
pub struct ContainerSettings {
    /// Variables to add or replace, as `NAME=VALUE`.
    #[prost(string, repeated, tag = "1")]
    pub env: Vec<String>,
    /// Replaces the image's entry point, and removes its command.
    #[prost(string, optional, tag = "2")]
    pub entrypoint: Option<String>,
    /// Replaces the image's command, unless it is empty.
    #[prost(string, repeated, tag = "3")]
    pub command: Vec<String>,
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity")
            .field("incarnation", &self.incarnation)
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// A network configuration.
#[derive(Clone, PartialEq, Message)]
pub struct Network {
    /// The MAC address of the network card: six bytes.
    #[prost(bytes = "vec", tag = "1")]
    pub mac: Vec<u8>,
    /// The IPv4 address.
    #[prost(string, tag = "2")]
    pub address: String,
    /// The prefix length in bits.
    #[prost(uint32, tag = "3")]
    pub prefix: u32,
    /// The default gateway; empty for none.
    #[prost(string, tag = "4")]
    pub gateway: String,
    /// The DNS server; empty for none.
    #[prost(string, tag = "5")]
    pub dns: String,
    /// The DNS search domains.
    #[prost(string, repeated, tag = "6")]
    pub search: Vec<String>,
}

/// Accepts a session. The guest sends this after it applied its identity.
#[derive(Clone, PartialEq, Message)]
pub struct Welcome {
    /// The protocol version of this session; 0 if the two sides have none in common.
    #[prost(uint32, tag = "1")]
    pub version: u32,
    /// The version of the guest's agent.
    #[prost(string, tag = "2")]
    pub agent_version: String,
    /// The guest's incarnation.
    #[prost(string, tag = "3")]
    pub incarnation: String,
    /// The steps of applying the identity that failed.
    #[prost(message, repeated, tag = "4")]
    pub failed: Vec<Failed>,
    /// How long applying the identity took, in microseconds of the guest's clock.
    #[prost(uint64, tag = "5")]
    pub took_us: u64,
    /// The operating system, such as "Debian GNU/Linux 12 (bookworm)".
    #[prost(string, tag = "6")]
    pub os: String,
    /// The kernel release.
    #[prost(string, tag = "7")]
    pub kernel: String,
    /// Whether the guest wants SSH host keys with the [`note::What::Settle`].
    #[prost(bool, tag = "8")]
    pub wants_host_keys: bool,
    /// Whether the follow-up steps of the identity (keys, hooks) are complete.
    #[prost(bool, tag = "9")]
    pub settled: bool,
    /// False in an older agent, which ignores [`Identity::volumes`].
    #[prost(bool, tag = "12")]
    pub mounts_volumes: bool,
    /// How many streams the host may have open. 0 in an older agent, which takes 256.
    #[prost(uint32, tag = "13")]
    pub max_streams: u32,
    /// False in an older agent, which ignores [`Identity::secret_keys`].
    #[prost(bool, tag = "19")]
    pub fetches_secrets: bool,
    /// False in an older agent, which refuses [`super::Carry`].
    #[prost(bool, tag = "14")]
    pub resumes_streams: bool,
    /// False in an older agent, which refuses [`super::AwaitStep`].
    #[prost(bool, tag = "15")]
    pub follows_steps: bool,
    /// False in an older agent, which cannot decode masked frames.
    #[prost(bool, tag = "20")]
    pub takes_masks: bool,
    /// The size of the root disk when its file system last grew, or at the boot. 0 if that is unknown.
    #[prost(uint64, tag = "16")]
    pub disk_bytes: u64,
    /// Whether the follow-up steps include hooks for which calls must wait. False in an older agent, whose hooks last until
    /// their background programs end.
    #[prost(bool, tag = "21")]
    pub has_hooks: bool,
}

/// The beginning of the name of each step that concerns a fork's hooks.
pub const HOOK_STEP: &str = "hook";

/// A step that failed while a guest applied its identity.
#[derive(Clone, PartialEq, Message)]
pub struct Failed {
    /// The step.
    #[prost(string, tag = "1")]
    pub step: String,
    #[prost(string, tag = "2")]
    pub reason: String,
}

impl Failed {
    /// Describes the first of `steps` that is a hook.
    pub fn first_hook(steps: &[Self]) -> Option<String> {
        let hook = steps.iter().find(|one| one.step.starts_with(HOOK_STEP))?;
        Some(format!("{} has failed: {}", hook.step, hook.reason))
    }

    /// Returns the failure of `step`, if its result is one.
    pub fn of(step: &str, result: Result<(), impl ToString>) -> Option<Self> {
        let reason = result.err()?.to_string();
        Some(Self {
            step: step.to_owned(),
            reason,
        })
    }
}

/// A note about a session.
#[derive(Clone, PartialEq, Message)]
pub struct Note {
    /// The content.
    #[prost(oneof = "note::What", tags = "1, 2, 3, 4, 5, 6")]
    pub what: Option<note::What>,
}

/// The content of a [`Note`].
pub mod note {
    use super::{Clock, Oneof, Settle, Settled};

    /// The content of a [`Note`](super::Note).
    #[derive(Clone, PartialEq, Oneof)]
    pub enum What {
        /// From the host: the current time, in nanoseconds since the epoch. Sent after the guest
        /// was paused.
        #[prost(uint64, tag = "1")]
        ClockNs(u64),
        /// From the guest: the follow-up steps of the identity are complete.
        #[prost(message, tag = "2")]
        Settled(Settled),
        /// From the host: run the follow-up steps of the identity now.
        #[prost(message, tag = "3")]
        Settle(Settle),
        /// From the host: asks for the guest's time. The number identifies the question.
        #[prost(uint64, tag = "4")]
        AskClock(u64),
        /// From the guest: the answer to [`What::AskClock`].
        #[prost(message, tag = "5")]
        Clock(Clock),
        /// From the host: change the guest's clock by this many nanoseconds. Unlike an absolute
        /// time, the change stays correct however long the message takes.
        #[prost(sint64, tag = "6")]
        ShiftClockNs(i64),
    }
}

/// The guest's time.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Clock {
    /// The number of the question.
    #[prost(uint64, tag = "1")]
    pub ask: u64,
    /// Nanoseconds since the epoch.
    #[prost(uint64, tag = "2")]
    pub ns: u64,
}

/// Starts the follow-up steps of the identity.
#[derive(Clone, PartialEq, Message)]
pub struct Settle {
    /// SSH host keys, for a guest that wants them.
    #[prost(message, optional, tag = "1")]
    pub host_keys: Option<HostKeys>,
    /// The user's settings, if this is the VM's first boot.
    #[prost(message, optional, tag = "2")]
    pub first_boot: Option<FirstBoot>,
}

/// Settings that the agent applies if the guest has no cloud-init. Empty fields are skipped.
#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub struct FirstBoot {
    /// Public SSH keys.
    #[prost(string, repeated, tag = "1")]
    pub ssh_keys: Vec<String>,
    /// A password, hashed for crypt(3).
    #[prost(string, tag = "2")]
    pub password: String,
    /// A script. The guest reports any other text as a failed step.
    #[prost(string, tag = "3")]
    pub user_data: String,
}

impl fmt::Debug for FirstBoot {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("FirstBoot").finish_non_exhaustive()
    }
}

/// Reports that the follow-up steps of the identity are complete.
#[derive(Clone, PartialEq, Message)]
pub struct Settled {
    /// The guest's incarnation.
    #[prost(string, tag = "1")]
    pub incarnation: String,
    /// The steps that failed.
    #[prost(message, repeated, tag = "2")]
    pub failed: Vec<Failed>,
}

/// An SSH host key.
#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub struct HostKeys {
    /// The private key in OpenSSH format.
    #[prost(string, tag = "1")]
    pub ed25519: String,
    /// The public key in OpenSSH format.
    #[prost(string, tag = "2")]
    pub ed25519_public: String,
}

impl fmt::Debug for HostKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HostKeys").finish_non_exhaustive()
    }
}

//! Arguments of `vm wait`, and options for the network and the agent of guests.

use clap::{Args, ValueEnum};
use proto::v1;
use std::{convert::Infallible, path::PathBuf};

use super::{egress::EgressArgs, error::ValueError};

/// Help of `vm wait`.
pub const WAIT_EXAMPLES: &str = "\
Examples:
  fpagent vm wait demo --for running
  fpagent vm wait job --for exit --timeout 1h; echo \"it ended with $?\"

With --for exit, the exit code is the one that the guest passed to `fpguest exit`, 0 if it
was stopped or powered off, and 1 if it failed. After --timeout the exit code is 124.";

/// Arguments of `vm wait`.
#[derive(Debug, Args)]
pub struct WaitArgs {
    /// Name or id of the VM.
    #[arg(value_parser = crate::project::vm_name)]
    pub vm: String,
    /// Condition to wait for: running, ready, exit, or port:N for a TCP port that accepts
    /// connections.
    #[arg(long = "for", value_name = "WHAT", value_parser = wait_for)]
    pub until: Wait,
}

/// Conditions of `vm wait`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// The VM runs.
    Running,
    /// The guest agent answers, and a fork has its own identity (name, clock, keys).
    Ready,
    /// The VM has ended.
    Exit,
    /// A program in the guest accepts connections on this TCP port.
    Port(u16),
}

fn wait_for(text: &str) -> Result<Wait, ValueError> {
    match text {
        "running" => Ok(Wait::Running),
        "ready" => Ok(Wait::Ready),
        "exit" => Ok(Wait::Exit),
        _ => match text.strip_prefix("port:").map(str::parse) {
            Some(Ok(port)) if port != 0 => Ok(Wait::Port(port)),
            _ => Err(ValueError::Wait),
        },
    }
}

impl Wait {
    /// Converts the condition for the API. The number is the port, or 0.
    pub fn message(self) -> (v1::WaitFor, u32) {
        match self {
            Self::Running => (v1::WaitFor::Running, 0),
            Self::Ready => (v1::WaitFor::Ready, 0),
            Self::Exit => (v1::WaitFor::Exit, 0),
            Self::Port(port) => (v1::WaitFor::Port, port.into()),
        }
    }
}

/// Options of `vm create` for the network and the rights of the guest.
#[derive(Debug, Args)]
pub struct GuestArgs {
    /// Network of the VM. Forks get the same kind.
    #[arg(long, value_enum, default_value_t)]
    pub network: Network,
    /// The same as --egress none.
    #[arg(long, conflicts_with = "egress")]
    pub no_egress: bool,
    #[command(flatten)]
    pub policy: EgressArgs,
    /// Publish TCP ports of the guest on its node, as PORT or NODE_PORT:PORT.
    ///
    /// Without NODE_PORT, a free port of the node is chosen. The VM keeps its ports when it is
    /// reset, suspended or moved. Forks get other ports.
    #[arg(long, value_name = "[NODE_PORT:]PORT", num_args = 1.., value_delimiter = ',', value_parser = published)]
    pub publish: Vec<Published>,
    /// Allow the guest, and the guests of its forks, to fork their own VMs: at most MAX such forks
    /// at a time (up to 1000).
    #[arg(long, value_name = "MAX", default_value_t = 0, hide_default_value = true,
          value_parser = clap::value_parser!(u32).range(0..=1000))]
    pub allow_self_fork: u32,
    /// What to do with a fork whose setup (name, clock, keys, hooks) failed in part.
    #[arg(long, value_enum, default_value_t)]
    pub unready: Unready,
}

impl GuestArgs {
    /// Returns the network for the API.
    pub fn network(&self) -> v1::Network {
        v1::Network {
            kind: match self.network {
                Network::User => v1::NetworkKind::User,
                Network::None => v1::NetworkKind::None,
            }
            .into(),
            no_egress: self.no_egress,
            egress: self.policy.policy(),
        }
    }
}

/// A published port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Published {
    /// Port of the guest.
    pub guest: u16,
    /// Port of the node; `None` lets the node choose.
    pub node: Option<u16>,
}

fn published(text: &str) -> Result<Published, ValueError> {
    let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    match protocol {
        "tcp" => {}
        "udp" => return Err(ValueError::Udp),
        other => return Err(ValueError::Protocol(other.to_owned())),
    }

    match ports.rsplit_once(':') {
        None => Ok(Published {
            guest: port(ports)?,
            node: None,
        }),
        Some((node, _)) if node.contains(':') => Err(ValueError::PublishedAddress),
        Some((node, guest)) => Ok(Published {
            guest: port(guest)?,
            node: Some(port(node)?),
        }),
    }
}

fn port(text: &str) -> Result<u16, ValueError> {
    match text.parse() {
        Ok(0) | Err(_) => Err(ValueError::Port(text.to_owned())),
        Ok(port) => Ok(port),
    }
}

/// Kinds of networks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum Network {
    /// A private network with access to the outside.
    #[default]
    User,
    /// No network.
    None,
}

/// What to do with a fork whose setup failed in part.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum Unready {
    /// Let the fork run.
    #[default]
    Run,
    /// Pause the fork.
    Hold,
}

impl From<Unready> for v1::Unready {
    fn from(unready: Unready) -> Self {
        match unready {
            Unready::Run => Self::Run,
            Unready::Hold => Self::Hold,
        }
    }
}

/// Agent programs in guests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum GuestAgent {
    /// Forky Pig's own agent, fpguest.
    #[default]
    Forkypig,
    /// The QEMU guest agent, qemu-ga.
    Qemu,
    /// No agent.
    None,
}

impl From<GuestAgent> for v1::GuestAgent {
    fn from(agent: GuestAgent) -> Self {
        match agent {
            GuestAgent::Forkypig => Self::Forkypig,
            GuestAgent::Qemu => Self::Qemu,
            GuestAgent::None => Self::None,
        }
    }
}

/// The value of `--secret`: a key, and the source of the secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecretArg {
    /// Key of the secret.
    pub key: String,
    /// Source of the secret.
    pub from: SecretFrom,
}

/// Source of a secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SecretFrom {
    /// A file.
    File(PathBuf),
    /// Standard input.
    Stdin,
    /// The secret was typed on the command line, which is refused. Its text is dropped, so that no
    /// message can repeat it.
    Typed,
}

/// Reads `KEY=@FILE` or `KEY=@-`. Other values become [`SecretFrom::Typed`] instead of an error,
/// because clap would quote them in its message.
pub fn secret(text: &str) -> Result<SecretArg, Infallible> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    Ok(SecretArg {
        key: key.to_owned(),
        from: secret_from(value)?,
    })
}

/// Reads `@FILE` or `@-`. Never fails: see [`secret`].
pub fn secret_from(text: &str) -> Result<SecretFrom, Infallible> {
    Ok(match text.strip_prefix('@') {
        Some("-") => SecretFrom::Stdin,
        Some(path) if !path.is_empty() => SecretFrom::File(path.into()),
        _ => SecretFrom::Typed,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_waited_for() {
        for (text, expected) in [
            ("running", Some(Wait::Running)),
            ("ready", Some(Wait::Ready)),
            ("exit", Some(Wait::Exit)),
            ("port:80", Some(Wait::Port(80))),
            ("port:0", None),
            ("port:65536", None),
            ("port", None),
            ("", None),
            ("Running", None),
        ] {
            assert_eq!(wait_for(text).ok(), expected, "{text}");
        }
    }

    #[test]
    fn a_typed_secret_is_forgotten() {
        let from = |text| secret(text).unwrap().from;
        assert_eq!(from("k=@/a/b"), SecretFrom::File("/a/b".into()));
        assert_eq!(from("k=@-"), SecretFrom::Stdin);
        for text in ["k=hunter2", "k=@", "k=", "k"] {
            let read = secret(text).unwrap();
            assert_eq!((read.key.as_str(), &read.from), ("k", &SecretFrom::Typed));
        }
    }
}

//! Arguments of `init`, `join`, `token`, `cert`, `authority` and `node`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand, ValueEnum};
use proto::v1;
use units::parse_duration;

use super::{Change, error::ValueError};

/// Help of `init`.
pub const INIT_EXAMPLES: &str = "\
Examples:
  fpagent init --data-dir /var/lib/fpagent --name host-a --listen 10.0.0.1:7400
  fpagent init --data-dir /var/lib/fpagent --name host-a --listen 0.0.0.0:7400 \\
      --advertise host-a.example:7400

Then start the agent with `fpagent run`, and create a token for each further host with
`fpagent token create`.";

/// Help of `join`.
pub const JOIN_EXAMPLES: &str = "\
Examples:
  fpagent join --data-dir /var/lib/fpagent --name host-b --listen 10.0.0.2:7400 --token fpjoin1.…
  fpagent join --data-dir /var/lib/fpagent --name host-b --listen 10.0.0.2:7400 \\
      --token - < token.txt

Then start the agent with `fpagent run`, within one hour or before the token expires,
whichever is later. After that the cluster forgets a host that never started. If the data
directory already belongs to a node of the cluster, nothing changes. A failed join leaves
nothing behind, and can be repeated with the same token.";

/// Help of `token`.
pub const TOKEN_EXAMPLES: &str = "\
Examples:
  fpagent token create --ttl 10m
  fpagent token ls
  fpagent token revoke 01J9ZK3A7Q8T4W0000000000AB";

/// Help of `cert`.
pub const CERT_EXAMPLES: &str = "\
Examples:
  fpagent cert create ann --role operator
  fpagent vm ls --addr https://10.0.0.1:7400 --certs ./ann
  fpagent cert ls
  fpagent cert revoke ann

Roles: a viewer can list and show objects. An operator can also create, change and delete
images, VMs and snapshots. Both see the objects of their owner, and those shared with it.
An admin can do everything, for all owners. Clients on the Unix socket are admins; their
objects belong to the owner `admin`.";

/// Help of `authority`.
pub const AUTHORITY_EXAMPLES: &str = "\
Examples:
  fpagent authority show
  fpagent authority replace
  fpagent cert create ann --role operator --replace
  fpagent authority finish --yes

VMs and the cluster keep running meanwhile. If the key leaked or the authority expires
soon, see docs/authority.md.";

/// Help of `node`.
pub const NODE_EXAMPLES: &str = "\
Examples:
  fpagent node ls -o wide
  fpagent node label host-b zone=west old-
  fpagent node cordon host-b
  fpagent node drain host-b
  fpagent node rm host-b

Voters are spread over the zones that the label `zone` names.";

/// Arguments of `init`.
#[derive(Debug, Args)]
pub struct InitArgs {
    /// Data directory of the node; created if it is missing.
    #[arg(long, value_name = "DIR", env = "FPAGENT_DATA_DIR")]
    pub data_dir: PathBuf,
    /// Name of the node in the cluster.
    #[arg(long)]
    pub name: String,
    /// Address that the agent listens on.
    #[arg(long, value_name = "HOST:PORT")]
    pub listen: String,
    /// Address at which other nodes reach the agent [default: the address of --listen].
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise: Option<String>,
}

/// Arguments of `join`.
#[derive(Debug, Args)]
pub struct JoinArgs {
    /// Data directory of the node; created if it is missing.
    #[arg(long, value_name = "DIR", env = "FPAGENT_DATA_DIR")]
    pub data_dir: PathBuf,
    /// Name of the node in the cluster [default: the host's name, with a random suffix].
    #[arg(long)]
    pub name: Option<String>,
    /// Address that the agent listens on [default: port 7400 of the address from which this host reaches the cluster].
    #[arg(long, value_name = "HOST:PORT")]
    pub listen: Option<String>,
    /// Address at which other nodes reach the agent [default: the address of --listen].
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// Join token, as printed by `fpagent token create`.
    ///
    /// With `-`, the token is read from standard input, which keeps it out of the process list.
    #[arg(long, env = "FPAGENT_TOKEN", hide_env_values = true)]
    pub token: String,
}

/// Subcommands of `token`.
#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a token with which hosts join. The token is printed only once.
    #[command(after_help = "\
Examples:
  fpagent token create --ttl 10m
  TOKEN=$(fpagent token create)
  fpagent token create --ephemeral --ttl 90d

A token is worth the whole cluster: a host that joins gets the key of the certificate
authority, and with it all VMs and secrets. Keep an ephemeral token in a secret manager.")]
    Create {
        /// Lifetime of the token [default: 1h, or 30d with --ephemeral].
        #[arg(long, value_name = "TIME", value_parser = parse_duration)]
        ttl: Option<Duration>,
        /// Admit any number of hosts instead of one. They never vote, and are removed when they stay silent.
        #[arg(long)]
        ephemeral: bool,
        #[command(flatten)]
        change: Change,
    },
    /// List the tokens that are still valid.
    #[command(after_help = "Examples:\n  fpagent token ls -o json")]
    Ls,
    /// Revoke a token.
    #[command(after_help = "Examples:\n  fpagent token revoke 01J9ZK3A7Q8T4W0000000000AB")]
    Revoke {
        /// Id of the token, as `token ls` prints it.
        id: String,
        #[command(flatten)]
        change: Change,
    },
}

/// Subcommands of `cert`.
#[derive(Debug, Subcommand)]
pub enum CertCommand {
    /// Create a key and a signed certificate in a directory for `--certs`. The private key never
    /// leaves this machine.
    #[command(after_help = "\
Examples:
  fpagent cert create ann --role operator
  fpagent cert create bob --role operator --owner team-b
  fpagent cert create ci --role viewer --ttl 12h --out /etc/ci/certs
  fpagent cert create ann --role operator --replace --out ann-new")]
    Create {
        /// Name of the certificate; must differ from those of all valid certificates.
        name: String,
        /// Role of the certificate.
        #[arg(long)]
        role: Role,
        /// Owner whose objects the certificate can use [default: the certificate's name].
        ///
        /// Several certificates can have the same owner.
        #[arg(
            long,
            value_name = "OWNER",
            default_value = "",
            hide_default_value = true
        )]
        owner: String,
        /// Lifetime of the certificate, at most a year.
        #[arg(long, value_name = "TIME", default_value = "90d", value_parser = parse_duration)]
        ttl: Duration,
        /// Directory to create, with ca.pem, cert.pem and key.pem [default: ./NAME].
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
        /// Replace the valid certificate of this name, and revoke it at once.
        #[arg(long)]
        replace: bool,
        #[command(flatten)]
        change: Change,
    },
    /// List the certificates that have not expired.
    #[command(after_help = "Examples:\n  fpagent cert ls -o json")]
    Ls,
    /// Revoke a certificate, at once and on all nodes.
    #[command(after_help = "Examples:\n  fpagent cert revoke ann")]
    Revoke {
        /// Name or id of the certificate, as `cert ls` prints them.
        certificate: String,
        #[command(flatten)]
        change: Change,
    },
}

/// Subcommands of `authority`.
#[derive(Debug, Subcommand)]
pub enum AuthorityCommand {
    /// Show the current authority, its expiry, the progress of a replacement, and the certificates
    /// of all nodes.
    #[command(after_help = "Examples:\n  fpagent authority show\n  fpagent authority show -o json")]
    Show,
    /// Start to replace the authority by a new one. The nodes then renew their certificates
    /// themselves.
    #[command(after_help = "\
Examples:
  fpagent authority replace
  fpagent authority replace --compromised

With --compromised, all join tokens and user certificates of the old authority become
invalid at once, including the caller's certificate. Use the Unix socket of a node.")]
    Replace {
        /// The private key may have leaked: reject everything it signed, except the certificates of
        /// known nodes.
        #[arg(long)]
        compromised: bool,
        #[command(flatten)]
        change: Change,
    },
    /// Stop trusting the replaced authority. Without --yes, only print what would become invalid.
    #[command(after_help = "\
Examples:
  fpagent authority finish
  fpagent authority finish --yes
  fpagent authority finish --force --yes

Refused while a node still has a certificate of the old authority. --force skips such
nodes. They are then rejected, and have to be removed and join again.")]
    Finish {
        /// Ignore nodes that still have a certificate of the old authority.
        #[arg(long)]
        force: bool,
        /// Finish the replacement. Without this option, nothing changes.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        change: Change,
    },
}

/// Roles, which limit what a certificate allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Role {
    /// List and show objects.
    Viewer,
    /// Also create, change and delete images, VMs and snapshots.
    Operator,
    /// Everything, including nodes, certificates and quotas.
    Admin,
}

impl From<Role> for v1::Role {
    fn from(role: Role) -> Self {
        match role {
            Role::Viewer => Self::Viewer,
            Role::Operator => Self::Operator,
            Role::Admin => Self::Admin,
        }
    }
}

/// Subcommands of `node`.
#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// List all nodes.
    #[command(after_help = "Examples:\n  fpagent node ls\n  fpagent node ls -o json")]
    Ls,
    /// Show one node.
    #[command(after_help = "Examples:\n  fpagent node show host-a")]
    Show {
        /// Name or id of the node.
        node: String,
    },
    /// Set labels (KEY=VALUE) and remove labels (KEY-).
    #[command(
        after_help = "Examples:\n  fpagent node label host-b rack=7 zone=west\n  fpagent node label host-b rack-"
    )]
    Label {
        /// Name or id of the node.
        node: String,
        /// KEY=VALUE sets a label, KEY- removes it.
        #[arg(required = true, value_name = "LABEL", value_parser = label_change)]
        labels: Vec<LabelChange>,
        #[command(flatten)]
        change: Change,
    },
    /// Place no new VMs on a node. Its present VMs stay.
    #[command(after_help = "Examples:\n  fpagent node cordon host-b")]
    Cordon {
        /// Name or id of the node.
        node: String,
        #[command(flatten)]
        change: Change,
    },
    /// Move all VMs of a node to other nodes, and place no new VMs on it.
    #[command(after_help = "\
Examples:
  fpagent node drain host-b
  fpagent node drain host-b --no-wait
  fpagent node drain host-b --suspend && systemctl reboot
  fpagent node show host-b
  fpagent node uncordon host-b

Draining continues when this command ends, until `uncordon`. The exit code is 1 if VMs or
volumes could not be moved; their names are printed. Repeat the command to try them again.
Snapshots and images that only this node holds are copied to another one. The command is
refused if the remaining voters would not form a majority. Without the node, the cluster
could then not change anything; VMs would keep running.

With --suspend, VMs are suspended to disk instead. They resume when the host was restarted
and its agent runs, or when the node is uncordoned. VMs that were stopped or suspended
before stay so.")]
    Drain {
        /// Name or id of the node.
        node: String,
        /// Drain the node even if the remaining voters do not form a majority.
        #[arg(long)]
        force: bool,
        /// Suspend the VMs instead of moving them. They resume after a restart of the host, or
        /// after `uncordon`.
        #[arg(long)]
        suspend: bool,
        /// Return at once, without waiting for the VMs to be moved or suspended.
        #[arg(long)]
        no_wait: bool,
        #[command(flatten)]
        change: Change,
    },
    /// Allow new VMs on a node again, and stop draining it.
    #[command(after_help = "Examples:\n  fpagent node uncordon host-b")]
    Uncordon {
        /// Name or id of the node.
        node: String,
        #[command(flatten)]
        change: Change,
    },
    /// Save what a node has within a time limit, and remove the node.
    #[command(after_help = "\
Examples:
  fpagent node leave --within 2m
  fpagent node leave host-b --within 10m

VMs move to other nodes. Those that find no place, or have not begun to move after half of
the time, are suspended. Their state, and all else that only this node holds, is copied to
other nodes or the store. The node is removed as soon as nothing depends on it.

If something is not safe at the end of the time, it is printed, and the exit code is 1.
The node then stays a member, as it does if this command is interrupted. Repeat the command,
keep the node with `node uncordon`, or give the rest up with `node rm --force`.")]
    Leave {
        /// Name or id of the node [default: the node of this host].
        node: Option<String>,
        /// Time until the host is switched off.
        #[arg(long, value_name = "TIME", default_value = "2m", value_parser = parse_duration)]
        within: Duration,
        /// Only check the value of --within, without an agent. For scripts that will leave at shutdown.
        #[arg(long)]
        check: bool,
        #[command(flatten)]
        change: Change,
    },
    /// Remove a node from the cluster for good. The node may be running, lost, or the leader.
    #[command(after_help = "\
Examples:
  fpagent node rm host-b
  fpagent node rm host-b --force

Refused if VMs, snapshots, images or volumes exist only on this node. --force gives them up.
The node's agent and these VMs then end, and their files stay on the host. The host can
only return as a new node. To bring back one that lost its disk, remove it with --force, and
let it join with a new token.

Suspended VMs with a copy on another node or in the store are kept. Other VMs go back to
their last suspension, or with a schedule to their newest snapshot, if that has such a copy.
Switch an unreachable host off first.")]
    Rm {
        /// Name or id of the node.
        node: String,
        /// Also give up VMs, snapshots, images and volumes that exist only on this node.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        change: Change,
    },
}

/// A change of a label.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LabelChange {
    /// `KEY=VALUE` sets the label.
    Set(String, String),
    /// `KEY-` removes the label.
    Remove(String),
}

pub(super) fn label_change(text: &str) -> Result<LabelChange, ValueError> {
    match (super::common::label(text), text.strip_suffix('-')) {
        (Ok((key, value)), _) => Ok(LabelChange::Set(key, value)),
        (Err(_), Some(key)) if !key.is_empty() => Ok(LabelChange::Remove(key.to_owned())),
        _ => Err(ValueError::LabelChange(text.to_owned())),
    }
}

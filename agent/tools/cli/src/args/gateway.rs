//! Arguments of `key`, `mcp`, `vm expose` and `vm sleep`, and the option `--sleep-after`.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::{Change, cluster::Role, common::timeout};

/// Help of `key`.
pub const KEY_EXAMPLES: &str = "\
Examples:
  fpagent key create ci --role operator --ttl 30d
  fpagent key ls
  fpagent key revoke ci

Keys are for the HTTP gateway, which `fpagent run --http` starts. A key and a certificate
cannot have the same name. Replacing the cluster's authority revokes both.";

/// Help of `mcp`.
pub const MCP_EXAMPLES: &str = "\
Examples:
  fpagent mcp
  fpagent mcp --url http://127.0.0.1:7480

The assistant has the rights of the login's key, or of the one in FORKYPIG_KEY. An assistant
that speaks HTTP needs no program: the gateway serves the same tools at /mcp.";

/// Subcommands of `key`.
#[derive(Debug, Subcommand)]
pub enum KeyCommand {
    /// Create an API key, and print it once. The cluster stores only its hash.
    #[command(after_help = "\
Examples:
  fpagent key create ann-laptop --role operator --owner ann --ttl 30d
  fpagent key create agents --role operator --owner admin --e2b")]
    Create {
        /// Name of the key.
        name: String,
        /// Role of the key.
        #[arg(long)]
        role: Role,
        /// Owner whose objects the key can use [default: the key's name].
        ///
        /// Objects that were created through the Unix socket belong to `admin`.
        #[arg(long, value_name = "OWNER")]
        owner: Option<String>,
        /// Lifetime of the key, at most a year.
        #[arg(long, value_name = "TIME", default_value = "90d", value_parser = timeout)]
        ttl: Duration,
        /// Print the variables for E2B's clients, for `eval`. URL is the address of a gateway.
        #[arg(long, value_name = "URL", num_args = 0..=1, default_missing_value = "http://127.0.0.1:7480",
              value_parser = gateway_url)]
        e2b: Option<String>,
    },
    /// List the keys that have not expired.
    #[command(
        visible_alias = "list",
        after_help = "Examples:\n  fpagent key ls -o json"
    )]
    Ls,
    /// Revoke a key on all nodes, and end its requests.
    #[command(after_help = "Examples:\n  fpagent key revoke ci")]
    Revoke {
        /// Name or id of the key.
        key: String,
        #[command(flatten)]
        change: Change,
    },
}

/// Accepts only characters that a shell takes literally between single quotes.
fn gateway_url(text: &str) -> Result<String, super::error::ValueError> {
    let is_url = ["http://", "https://"]
        .iter()
        .any(|scheme| text.starts_with(scheme));
    let is_literal = text
        .bytes()
        .all(|byte| byte.is_ascii_graphic() && byte != b'\'');
    if is_url && is_literal {
        Ok(text.trim_end_matches('/').to_owned())
    } else {
        Err(super::error::ValueError::GatewayUrl)
    }
}

/// Arguments of `mcp`.
#[derive(Debug, Args)]
pub struct McpArgs {
    /// Address of an HTTP gateway [default: that of the login].
    #[arg(long, env = "FORKYPIG_URL")]
    pub url: Option<String>,
}

/// Arguments of `vm expose`.
#[derive(Debug, Args)]
pub struct ExposeArgs {
    /// Name or id of the VM.
    #[arg(value_parser = crate::project::vm_name)]
    pub vm: String,
    /// Port in the guest.
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    pub port: u16,
    /// Require a key again.
    #[arg(long)]
    pub stop: bool,
    #[command(flatten)]
    pub change: Change,
}

/// Arguments of `vm sleep`.
#[derive(Debug, Args)]
pub struct SleepArgs {
    /// Name or id of the VM.
    #[arg(value_parser = crate::project::vm_name)]
    pub vm: String,
    /// Idle time after which the VM sleeps, such as 10m.
    #[arg(long, value_name = "TIME", value_parser = timeout, required_unless_present = "never")]
    pub after: Option<Duration>,
    /// Neither suspend nor wake the VM automatically.
    #[arg(long, conflicts_with = "after")]
    pub never: bool,
    #[command(flatten)]
    pub change: Change,
}

#[derive(Debug, Args)]
pub struct SleepAfter {
    /// Suspend the VM after this time without connections, commands and CPU use, such as 10m.
    ///
    /// The next request to its web address, `exec`, `forward` or `cp` wakes it. Forks do not inherit this.
    #[arg(long, value_name = "TIME", value_parser = timeout)]
    sleep_after: Option<Duration>,
}

impl SleepAfter {
    /// The time for the API: milliseconds, or 0 for never.
    pub fn millis(&self) -> u64 {
        self.sleep_after.map_or(0, units::millis)
    }
}

//! Arguments of `quickstart`.

use std::path::PathBuf;

use clap::Args;
use client::installed;

/// The data directory in the systemd unit.
pub const SERVICE_DATA_DIR: &str = "/var/lib/fpagent";

pub const EXAMPLES: &str = "\
Examples:
  fpagent quickstart
  fpagent quickstart --listen 10.0.0.1:7400     # other hosts can join later

If no agent runs, creates a cluster with this host as its only node, and starts the agent:
as the systemd service if that is installed, or else in the background. That needs root.
Then imports the image `tiny`, boots the VM `parent`, and forks it three times. Prints each
command that it runs, and skips the steps that are already done.";

#[derive(Debug, Args)]
pub struct QuickstartArgs {
    /// Node for the VM, and the name of a new node [default: any node; a new one is node1].
    #[arg(long)]
    pub node: Option<String>,
    /// Data directory of the node, if no agent runs.
    #[arg(long, value_name = "DIR", env = "FPAGENT_DATA_DIR", default_value = SERVICE_DATA_DIR)]
    pub data_dir: PathBuf,
    /// Address at which a new node listens for other nodes.
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:7400")]
    pub listen: String,
    /// Address of a new node's HTTP gateway, for the web console and the Python package.
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:7480")]
    pub http: String,
    /// Directory with the tiny image.
    #[arg(long, value_name = "DIR", env = "FPAGENT_GUEST", default_value_os_t = installed::tiny_image())]
    pub guest: PathBuf,
}

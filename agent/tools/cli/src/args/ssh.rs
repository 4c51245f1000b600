//! Arguments of `ssh`, `ssh-config` and `ssh-server`.

use std::ffi::OsString;

use clap::Args;

/// Help of `ssh`.
pub const SSH_EXAMPLES: &str = "\
Examples:
  fpagent ssh demo
  fpagent ssh www-data@demo -- ls /srv
  fpagent ssh demo -- -N -L 8080:localhost:80

Runs OpenSSH's `ssh`, and ends with its exit code. The connection goes through the agent with
your own rights, as `exec` does, and wakes a sleeping VM. For scp and others, see `ssh-config`.";

/// Help of `ssh-config`.
pub const CONFIG_EXAMPLES: &str = "\
Examples:
  fpagent ssh-config >> ~/.ssh/config
  fpagent ssh-config --domain lab --addr https://10.0.0.2:7400 --certs ./ann

The VM `demo` is then the host demo.fp, and the VM `demo` of the owner `ann` is demo.ann.fp.
The settings contain the path of this program, and the current --addr and --certs.";

/// Arguments of `ssh`.
#[derive(Debug, Args)]
pub struct SshArgs {
    /// Name or id of the VM, and the user in it [default: root].
    #[arg(value_name = "[USER@]VM")]
    pub destination: String,
    /// Options for `ssh`, and a command.
    #[arg(
        value_name = "ARGUMENT",
        trailing_var_arg = true,
        allow_hyphen_values = true
    )]
    pub arguments: Vec<OsString>,
}

/// Arguments of `ssh-config`.
#[derive(Debug, Args)]
pub struct ConfigArgs {
    /// The last part of the host names. Give each cluster its own.
    #[arg(long, value_name = "NAME", default_value = "fp")]
    pub domain: String,
}

/// Arguments of `ssh-server`.
#[derive(Debug, Args)]
pub struct ServerArgs {
    /// Name or id of the VM, or a host name as `ssh-config` describes it.
    pub host: String,
}

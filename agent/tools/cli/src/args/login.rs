//! Arguments of `login` and `logout`.

use std::path::PathBuf;

use clap::Args;

pub const LOGIN_EXAMPLES: &str = "\
Examples:
  fpagent login https://vms.example.net               # asks for the key
  fpagent login https://10.0.0.5:7480 --name lab --ca lab-ca.pem < key.txt
  fpagent login                                       # lists the logins
  fpagent login lab                                   # switches to one
  fpagent login local                                 # switches to this host's agent

An administrator creates a key with `fpagent key create`. It is read from standard input, and
saved in ~/.config/forkypig/logins.json, which only you can read.";

pub const LOGOUT_EXAMPLES: &str = "\
Examples:
  fpagent logout
  fpagent logout lab

The key stays valid until `fpagent key revoke` or its expiry.";

#[derive(Debug, Args)]
pub struct LoginArgs {
    /// Address of a gateway, or the name of a saved login to switch to.
    #[arg(value_name = "URL|NAME")]
    pub target: Option<String>,
    /// Name of the new login [default: the address's host and port].
    #[arg(long, requires = "target")]
    pub name: Option<String>,
    /// PEM file with a private certificate authority, which is saved with the login. By default, that in `FORKYPIG_CA`.
    #[arg(long, value_name = "FILE", requires = "target")]
    pub ca: Option<PathBuf>,
}

//! Arguments of `exec`, `cp` and `forward`.

use std::{
    ffi::{OsStr, OsString},
    os::unix::ffi::OsStrExt as _,
    path::PathBuf,
};

use clap::Args;
use domain::names::is_valid as is_name;

use proto::v1::FilePermissions;

use super::volume::{FILE_OWNER, file_owner};
use super::{common::label, error::ValueError};
use crate::project::vm_name;

/// Help of `exec`.
pub const EXEC_EXAMPLES: &str = "\
Examples:
  fpagent exec demo -- uname -a
  fpagent exec demo -it -- sh
  echo 'select 1' | fpagent exec demo -i -- psql
  fpagent exec demo --env LANG=C --cwd /srv --user www-data --timeout 30s -- ./check
  fpagent exec shop-1 --service db -- psql -c 'select 1'
  fpagent exec demo --detach -- python3 -m http.server 8000
  fpagent exec demo --in-fork --diff -- ./migrate    # a dry run

The exit code is the program's own. It is 128 plus the signal's number if a signal ended
the program, 124 if --timeout did, and 127 if the program could not be started.

The program ends with this command, but not the processes that it left in the background.
If an agent restarts or the VM moves, the program continues and this command reconnects.
If this command is killed with SIGKILL, the program ends after 30 seconds. With --detach
the program keeps running, and its output goes to a file in the guest, whose name is
printed.";

/// Help of `forward`.
pub const FORWARD_EXAMPLES: &str = "\
Examples:
  fpagent forward demo 8000
  fpagent forward demo 8080:80
  fpagent forward demo 0:22 0.0.0.0:5432:5432

Listens on 127.0.0.1 unless ADDRESS is given. Port 0 selects a free port. Works even if
the VM has no network.";

/// Help of `cp`.
pub const CP_EXAMPLES: &str = "\
Examples:
  fpagent cp ./site demo:/srv/www
  fpagent cp demo:/var/log/app.log .
  tar c src | fpagent cp - demo:/tmp/src.tar
  fpagent cp demo:/etc/os-release - | grep NAME
  fpagent cp ./corpus volume@data:/

Copies a file, or a directory with its contents. Permissions, modification times and
symbolic links are kept, owners are not. If DST is an existing directory, SRC is copied
into it; SRC/. copies only the contents of SRC. A file is replaced only when all of its new
content has arrived, and is skipped if its content, time and permissions are equal.

Relative paths in a VM start at root's home directory. Write ./a:b for a local file whose
name has a colon, and OWNER/NAME:PATH for the VM of another owner. volume@NAME:PATH is in
a volume, which needs no VM; its paths start at the volume's root.

To continue an interrupted copy, run the command again. Copies from a VM or a volume have
no set-user-id bits, and no links that point outside the copied directory.";

/// Arguments of `exec`.
#[derive(Debug, Default, Args)]
pub struct ExecArgs {
    /// Name or id of the VM.
    #[arg(value_parser = crate::project::vm_name)]
    pub vm: String,
    /// Pass standard input to the program.
    #[arg(long, short)]
    pub interactive: bool,
    /// Give the program a terminal.
    #[arg(long = "tty", short = 't')]
    pub terminal: bool,
    /// Start the program in the background and return. Its output goes to a file in the guest.
    #[arg(long, short, conflicts_with_all = ["interactive", "terminal"])]
    pub detach: bool,
    /// Environment variable for the program; repeatable.
    #[arg(long, short, value_name = "NAME=VALUE", value_parser = label)]
    pub env: Vec<(String, String)>,
    /// Working directory of the program [default: the user's home directory, or that of a container image].
    #[arg(long, value_name = "DIR")]
    pub cwd: Option<PathBuf>,
    /// Name or number of the user that runs the program, optionally with `:GROUP` [default: root, or the service's user].
    #[arg(long, short)]
    pub user: Option<String>,
    /// Run the program in this service of the VM's Compose project.
    #[arg(long, short, value_name = "NAME")]
    pub service: Option<String>,
    #[command(flatten)]
    pub fork: super::history::InForkArgs,
    /// Program to run, with its arguments.
    #[arg(required = true, last = true, value_name = "COMMAND")]
    pub command: Vec<OsString>,
}

/// Arguments of `cp`.
#[derive(Debug, Args)]
pub struct CpArgs {
    /// Source: a local path, VM:PATH, volume@NAME:PATH, or - for standard input.
    #[arg(value_name = "SRC")]
    pub source: OsString,
    /// Destination: a local path, VM:PATH, volume@NAME:PATH, or - for standard output. Exactly one side
    /// must be in a VM or a volume.
    #[arg(value_name = "DST")]
    pub destination: OsString,
    /// Give the copies in a volume to this user and group of the guests, as numbers [default: root; a replaced file
    /// keeps its owner].
    #[arg(long, value_name = FILE_OWNER, value_parser = file_owner)]
    pub chown: Option<FilePermissions>,
    /// The path in the VM is one in this service of its Compose project.
    #[arg(long, short, value_name = "NAME")]
    pub service: Option<String>,
}

/// The name or id of what holds the files in the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Remote {
    Vm(String),
    Volume(String),
}

impl Remote {
    /// Parses the text before a colon. `None` if the text belongs to a local path.
    fn of(text: &[u8]) -> Option<Self> {
        let name = String::from_utf8_lossy(text);
        if let Some(volume) = name.strip_prefix("volume@") {
            return Some(Self::Volume(volume.to_owned()));
        }
        // Outside a worktree, the agent refuses the name `.`.
        let vm = || Self::Vm(vm_name(&name).unwrap_or_else(|_| name.to_string()));
        (!text.contains(&b'/') || is_owned(text)).then(vm)
    }

    pub fn name(&self) -> &str {
        let (Self::Vm(name) | Self::Volume(name)) = self;
        name
    }
}

/// One side of a copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CopySide {
    /// Standard input or output.
    Standard,
    /// A local path.
    Here(PathBuf),
    /// A path in a VM or a volume.
    In {
        remote: Remote,
        /// May be relative.
        path: Vec<u8>,
    },
}

impl CopySide {
    /// Parses SRC or DST. A colon before any slash separates a VM from a path, and so does the
    /// colon of `OWNER/NAME:`.
    pub fn of(text: &OsStr) -> Self {
        let bytes = text.as_bytes();
        if bytes == b"-" {
            return Self::Standard;
        }

        if let Some(colon @ 1..) = bytes.iter().position(|byte| *byte == b':')
            && let Some(remote) = Remote::of(&bytes[..colon])
        {
            return Self::In {
                remote,
                path: bytes[colon + 1..].to_vec(),
            };
        }
        Self::Here(text.into())
    }
}

/// True for `OWNER/NAME`, also with the `~N` of a step.
fn is_owned(text: &[u8]) -> bool {
    let text = std::str::from_utf8(text).ok();
    let text =
        text.map(|text| domain::history::split_steps(text).map_or(text, |(source, _)| source));
    let parts = text.and_then(|text| text.split_once('/'));
    parts.is_some_and(|(owner, name)| is_name(owner) && is_name(name))
}

/// Returns the last component of a path. Empty for the root, `.` and `..`, of which only the
/// contents are copied.
pub fn name_at(path: &[u8]) -> Vec<u8> {
    let end = path.iter().rposition(|byte| *byte != b'/');
    let path = &path[..end.map_or(0, |end| end + 1)];
    let name = path.rsplit(|byte| *byte == b'/').next();
    match name.unwrap_or_default() {
        b"." | b".." => Vec::new(),
        name => name.to_vec(),
    }
}

/// Arguments of `forward`.
#[derive(Debug, Args)]
pub struct ForwardArgs {
    /// Name or id of the VM.
    #[arg(value_parser = crate::project::vm_name)]
    pub vm: String,
    /// Ports to forward, as PORT, LOCAL:GUEST or ADDRESS:LOCAL:GUEST.
    #[arg(required = true, value_name = "LOCAL:GUEST", value_parser = port_pair)]
    pub ports: Vec<PortPair>,
    /// Forward to this service of the VM's Compose project, which need not publish the ports.
    #[arg(long, short, value_name = "NAME")]
    pub service: Option<String>,
}

/// A local port, and the port of the guest that it leads to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortPair {
    /// Local ADDRESS:PORT.
    pub local: String,
    /// Port of the guest.
    pub guest: u16,
}

fn port_pair(text: &str) -> Result<PortPair, ValueError> {
    let wrong = || ValueError::PortPair(text.to_owned());
    let (local, guest) = text.rsplit_once(':').unwrap_or((text, text));
    let guest: u16 = guest.parse().map_err(|_| wrong())?;
    if guest == 0 {
        return Err(ValueError::ZeroGuestPort);
    }
    let local = match local.rsplit_once(':') {
        None => format!("127.0.0.1:{local}"),
        Some(_) => local.to_owned(),
    };
    let port = local.rsplit_once(':').map(|(_, port)| port.parse::<u16>());
    match port {
        Some(Ok(_)) => Ok(PortPair { local, guest }),
        _ => Err(wrong()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sides_of_a_copy_are_read() {
        let here = |path: &str| CopySide::Here(path.into());
        let vm = |vm: &str, path: &str| CopySide::In {
            remote: Remote::Vm(vm.to_owned()),
            path: path.into(),
        };
        let volume = |volume: &str, path: &str| CopySide::In {
            remote: Remote::Volume(volume.to_owned()),
            path: path.into(),
        };
        for (text, side) in [
            ("-", CopySide::Standard),
            ("a", here("a")),
            ("./a:b", here("./a:b")),
            ("/a:b", here("/a:b")),
            (":a", here(":a")),
            ("v:", vm("v", "")),
            ("volume:a", vm("volume", "a")),
            ("volume@v:", volume("v", "")),
            ("volume@ann/My_v:/a:b", volume("ann/My_v", "/a:b")),
            ("./volume@v:a", here("./volume@v:a")),
            ("v:/a:b", vm("v", "/a:b")),
            ("ann/v:a", vm("ann/v", "a")),
            ("./ann/v:a", here("./ann/v:a")),
            ("a.d/v:a", here("a.d/v:a")),
            ("a/b/v:a", here("a/b/v:a")),
        ] {
            assert_eq!(CopySide::of(text.as_ref()), side, "{text}");
        }
        for (path, name) in [
            ("/a/b", "b"),
            ("b//", "b"),
            ("/", ""),
            ("", ""),
            ("a/.", ""),
            ("a/..", ""),
            ("..a", "..a"),
        ] {
            assert_eq!(name_at(path.as_bytes()), name.as_bytes(), "{path}");
        }
    }

    #[test]
    fn pairs_of_ports_are_read() {
        let pair = |local: &str, guest| {
            Ok(PortPair {
                local: local.to_owned(),
                guest,
            })
        };
        assert_eq!(port_pair("8080:80"), pair("127.0.0.1:8080", 80));
        assert_eq!(port_pair("0:22"), pair("127.0.0.1:0", 22));
        assert_eq!(port_pair("0.0.0.0:1:2"), pair("0.0.0.0:1", 2));
        assert_eq!(port_pair("[::1]:1:2"), pair("[::1]:1", 2));
        assert_eq!(port_pair("80"), pair("127.0.0.1:80", 80));
        for text in ["0", "a:80", "80:0", "80:70000", "80:", ":80"] {
            assert!(port_pair(text).is_err(), "{text}");
        }
    }
}

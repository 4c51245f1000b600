//! Makes running OpenSSH servers use a fork's new host keys.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    time::Duration,
};

use fp_guest::processes::{self, Process};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{sleep, timeout};

use super::identity::Root;

const RELOAD_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// An sshd that accepts connections. It has read its keys at its start.
pub struct Listener {
    pid: Pid,
    process: Process,
    command_line: String,
}

/// Searches the processes. A file with a process id may be missing, out of date, or from another namespace.
pub fn listeners() -> io::Result<Vec<Listener>> {
    Ok(processes::all()?.filter_map(Listener::of).collect())
}

impl Listener {
    fn of(process: Process) -> Option<Self> {
        if !process
            .link("exe")?
            .file_name()?
            .to_str()?
            .starts_with("sshd")
        {
            return None;
        }

        // Sessions change their title to `sshd: USER`. Listeners have a title since OpenSSH 8.2.
        let command_line = process.read("cmdline").replace('\0', " ");
        let is_listener = command_line.contains("[listener]") || command_line.starts_with('/');
        let listener = Self {
            pid: Pid::from_raw(process.0.cast_signed())?,
            process,
            command_line,
        };
        (is_listener && listener.catches_hangup().ok()?).then_some(listener)
    }

    /// sshd installs its handler for SIGHUP once it listens. Fails if the process has ended.
    fn catches_hangup(&self) -> io::Result<bool> {
        fs::metadata(self.process.file("status"))?;
        Ok(self.process.has_signal("SigCgt:", libc::SIGHUP))
    }

    /// Makes the server execute itself again, and waits until it listens. Its sessions continue.
    pub async fn reload(self) -> io::Result<()> {
        // This file stays with the old address space, and is empty once that is gone.
        let old_memory = File::open(self.process.file("maps"))?;
        kill_process(self.pid, Signal::HUP)?;

        let restarted = timeout(RELOAD_TIMEOUT, async {
            while old_memory.read_at(&mut [0], 0)? > 0 || !self.catches_hangup()? {
                sleep(POLL_INTERVAL).await;
            }
            Ok::<_, io::Error>(())
        });
        restarted
            .await?
            .map_err(|_| io::Error::other("its process has ended"))
    }
}

/// Returns whether the configuration or the options of a server rule out an Ed25519 host key.
pub fn refuses_ed25519(root: &Root, servers: &[Listener]) -> bool {
    let included = fs::read_dir(root.file("etc/ssh/sshd_config.d"))
        .into_iter()
        .flatten()
        .flatten();
    let files = included
        .map(|entry| entry.path())
        .chain([root.file("etc/ssh/sshd_config")]);
    let texts = Vec::from_iter(files.filter_map(|file| fs::read_to_string(file).ok()));
    lacks_ed25519(&texts.join("\n").to_lowercase())
        || servers
            .iter()
            .any(|server| lacks_ed25519(&server.command_line))
}

fn lacks_ed25519(settings: &str) -> bool {
    let lines = || {
        settings
            .lines()
            .filter(|line| !line.trim_start().starts_with('#'))
    };
    let has = |text| lines().any(|line| line.contains(text));
    let names_other_keys = has("/etc/ssh/ssh_host_") && !has("ssh_host_ed25519_key");

    // A list that begins with a sign only changes the default one.
    let lists_other_types = lines()
        .filter_map(|line| line.trim_start().strip_prefix("hostkeyalgorithms"))
        .any(|list| !list.contains(['+', '^']) && list.contains(" -") == list.contains("ed25519"));
    names_other_keys || lists_other_types
}

#[cfg(test)]
mod tests {
    use super::lacks_ed25519;

    #[test]
    fn only_settings_that_exclude_ed25519_need_other_keys() {
        for (settings, lacks) in [
            ("#hostkey /etc/ssh/ssh_host_rsa_key", false),
            ("hostkey /etc/ssh/ssh_host_rsa_key", true),
            (
                "hostkey /etc/ssh/ssh_host_rsa_key\nhostkey /etc/ssh/ssh_host_ed25519_key",
                false,
            ),
            ("/usr/sbin/sshd -h /etc/ssh/ssh_host_ecdsa_key", true),
            ("hostkeyalgorithms rsa-sha2-512", true),
            ("hostkeyalgorithms rsa-sha2-512,ssh-ed25519", false),
            ("hostkeyalgorithms +ssh-rsa", false),
            ("hostkeyalgorithms -ssh-rsa", false),
            ("hostkeyalgorithms -ssh-ed25519", true),
        ] {
            assert_eq!(lacks_ed25519(settings), lacks, "{settings}");
        }
    }
}

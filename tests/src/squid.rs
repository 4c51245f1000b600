//! Debian's Squid as the upstream proxy of an [`Internet`].

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::PathBuf,
    process::{Child, Stdio},
};

use crate::{
    cluster::TIMEOUT,
    internet::{Internet, LAN},
    repository, wait_for,
};

/// Squid with its default rules for ports, and a list of domains. It ends when this is dropped.
#[derive(Debug)]
pub struct Squid {
    pub url: String,
    folder: PathBuf,
    process: Child,
}

impl Squid {
    pub fn start(internet: &Internet, domains: &str) -> anyhow::Result<Self> {
        // Squid runs as a user of its own, which may be unable to read the repository.
        let folder = internet.file("squid");
        fs::create_dir(&folder)?;
        fs::set_permissions(&folder, fs::Permissions::from_mode(0o777))?;
        fs::write(
            folder.join("squid.conf"),
            settings(&folder.display().to_string(), domains),
        )?;

        // deploy/deps.sh unpacks it there, unless it is installed.
        let unpacked = repository().join(".local/squid/usr");
        let root = if unpacked.exists() {
            unpacked
        } else {
            "/usr".into()
        };
        let process = internet
            .cluster
            .network()?
            .clients()
            .command(root.join("sbin/squid"))
            .env("LD_LIBRARY_PATH", root.join("lib/x86_64-linux-gnu"))
            .arg("-Nf")
            .arg(folder.join("squid.conf"))
            .stdin(Stdio::null())
            .spawn()?;

        let squid = Self {
            url: format!("http://{LAN}:3129"),
            folder,
            process,
        };
        squid.wait_logged("cache.log", "Accepting HTTP")?;
        Ok(squid)
    }

    /// Waits for a text in `access.log` or `cache.log`.
    pub fn wait_logged(&self, file: &str, text: &str) -> anyhow::Result<()> {
        wait_for(&format!("{text:?} in Squid's {file}"), TIMEOUT, || {
            let log = fs::read_to_string(self.folder.join(file)).unwrap_or_default();
            Ok(log.contains(text).then_some(()))
        })
    }
}

impl Drop for Squid {
    fn drop(&mut self) {
        let _has_ended = self.process.kill().and_then(|()| self.process.wait());
    }
}

fn settings(folder: &str, domains: &str) -> String {
    format!(
        "http_port {LAN}:3129
        acl SSL_ports port 443
        acl listed dstdomain -n {domains}
        http_access deny CONNECT !SSL_ports
        http_access allow listed
        http_access deny all
        dns_nameservers {LAN}
        visible_hostname squid.example
        access_log stdio:{folder}/access.log
        cache_log {folder}/cache.log
        pid_filename none
        pinger_enable off
        mime_table /dev/null
        icon_directory {folder}
        error_directory {folder}
        unlinkd_program /bin/true
        logfile_daemon /bin/true
        "
    )
}

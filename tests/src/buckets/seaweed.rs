//! SeaweedFS as an S3 service. It uses its default ports, so it needs a network namespace of its own.

use std::{
    fs::{self, File},
    path::Path,
    process::{Child, Command, Stdio},
};

use anyhow::Context as _;
use serde_json::json;

use crate::{repository, timeouts::TIMEOUT, wait_for};

pub const ACCESS_KEY: &str = "AKIATESTACCESS0KEY00";
pub const SECRET_KEY: &str = "test-secret-that-no-log-may-show";
pub(super) const ADDRESS: &str = "127.0.0.1:8333";
pub(super) const BUCKET: &str = "forky";

/// The server ends when this is dropped.
#[derive(Debug)]
pub(super) struct Seaweed(Child);

impl Seaweed {
    pub(super) fn start(folder: &Path) -> anyhow::Result<Self> {
        wait_for("SeaweedFS to start without spinning", TIMEOUT, || {
            let home = tempfile::tempdir_in(folder)?.keep();
            let server = Self::start_once(&home)?;
            Ok((!is_spinning(&fs::read_to_string(home.join("seaweed.log"))?)).then_some(server))
        })
    }

    fn start_once(folder: &Path) -> anyhow::Result<Self> {
        let users = json!({"identities": [{
            "name": "tests",
            "credentials": [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}],
            "actions": ["Admin", "Read", "Write", "List"],
        }]});
        fs::write(folder.join("s3.json"), users.to_string())?;

        // The server puts sockets with fixed names in /tmp, where those of other tests would replace them.
        let log = folder.join("seaweed.log");
        let server = Command::new("unshare")
            .args([
                "--mount",
                "sh",
                "-c",
                r#"exec 3<"$0" && mount -t tmpfs none /tmp && exec /proc/self/fd/3 "$@""#,
            ])
            .arg(repository().join(".local/seaweedfs/bin/weed"))
            .args([
                "-logtostderr",
                "server",
                "-dir=/proc/self/cwd",
                "-ip=127.0.0.1",
                "-master.peers=none",
            ])
            .args([
                "-master.telemetry=false",
                "-volume.max=100",
                "-s3",
                "-s3.config=s3.json",
            ])
            .current_dir(folder)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&log)?)
            .spawn()?;
        let mut server = Self(server);

        server
            .create_bucket(folder)
            .with_context(|| fs::read_to_string(log).unwrap_or_default())?;
        Ok(server)
    }

    fn create_bucket(&mut self, folder: &Path) -> anyhow::Result<()> {
        wait_for("SeaweedFS to create a bucket", TIMEOUT, || {
            anyhow::ensure!(
                self.0.try_wait()?.is_none(),
                "SeaweedFS has ended; deploy/deps.sh --test installs it"
            );
            put("", "")
        })?;

        // The first write makes the server add seven volumes. That blocks other writes until the server is 15 s old.
        wait_for("SeaweedFS to add the bucket's volumes", TIMEOUT, || {
            let is_last_there = folder.join(format!("{BUCKET}_7.dat")).exists();
            Ok(put("/ready", "yes")?.filter(|()| is_last_there))
        })
    }
}

/// Makes the bucket keep the versions of objects.
pub(super) fn keep_versions() -> anyhow::Result<()> {
    let setting = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    put("?versioning=", setting)?.context("SeaweedFS refuses to keep versions")
}

/// Detects a race in the start of SeaweedFS 4.18: if a component reconnects before the master has dropped its first
/// connection, the master drops the new one's channel and keeps a processor busy from then on.
fn is_spinning(log: &str) -> bool {
    ["filer", "s3"].iter().any(|name| {
        log.rfind(&format!("- client .{name}@")) > log.rfind(&format!("+ client .{name}@"))
    })
}

/// Returns `None` if the request fails.
fn put(path: &str, body: &str) -> anyhow::Result<Option<()>> {
    let output = Command::new("curl")
        .args([
            "--fail",
            "--noproxy",
            "*",
            "--max-time",
            "30",
            "--request",
            "PUT",
            "--data",
            body,
        ])
        .args([
            "--aws-sigv4",
            "aws:amz:us-east-1:s3",
            "--user",
            &format!("{ACCESS_KEY}:{SECRET_KEY}"),
        ])
        .args([
            "--header",
            "x-amz-content-sha256: UNSIGNED-PAYLOAD",
            "--header",
            "content-type: text/plain",
        ])
        .arg(format!("http://{ADDRESS}/{BUCKET}{path}"))
        .output()?;

    Ok(output.status.success().then_some(()))
}

impl Drop for Seaweed {
    fn drop(&mut self) {
        let _has_ended = self.0.kill().and_then(|()| self.0.wait());
    }
}

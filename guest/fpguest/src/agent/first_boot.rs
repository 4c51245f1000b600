//! A VM's first boot: waits for cloud-init, or applies the settings in a guest without it. They are then for root,
//! because such a guest has no default user.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::Path,
    process::Stdio,
    time::Duration,
};

use fp_guest::container::Config;
use tokio::{process::Command, time::sleep};

use super::{identity::Root, users::User};
use crate::state_directory;

/// The user's script while it runs. In the state directory, because it may contain secrets.
const SCRIPT: &str = "user-data";
/// The script's output.
const LOG: &str = "/var/log/forkypig-user-data.log";
/// Pause between two looks for cloud-init's result.
const CLOUD_INIT_PAUSE: Duration = Duration::from_millis(250);

/// Returns whether cloud-init applies the settings of the VM with this id, or has done so.
pub fn has_cloud_init(root: &Root, id: &str) -> bool {
    root.file("run/cloud-init/enabled").exists()
        || root.file("var/lib/cloud/instances").join(id).exists()
}

/// If cloud-init has installed this agent in this boot, waits until it has finished, and turns it off. Later boots have
/// no disk with settings, and on some systems cloud-init would take them for the first boot of a new machine.
///
/// # Errors
/// Returns the errors that cloud-init reports.
pub async fn wait_for_cloud_init(root: &Root) -> io::Result<()> {
    let mark = root.file(state_directory::find()).join("cloud-init");
    if !mark.exists() {
        return Ok(());
    }
    let result: serde_json::Value = loop {
        match fs::read(root.file("run/cloud-init/result.json")) {
            Ok(text) => break serde_json::from_slice(&text)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => sleep(CLOUD_INIT_PAUSE).await,
            Err(error) => return Err(error),
        }
    };
    fs::write(root.file("etc/cloud/cloud-init.disabled"), "")?;
    fs::remove_file(mark)?;
    // Each begins with the name of its module. The host shows only a short text.
    let errors = result["v1"]["errors"].as_array().into_iter().flatten();
    let errors = errors.map(|error| format!("{:.60}", error.as_str().unwrap_or("an error")));
    match &*errors.collect::<Vec<_>>().join("; ") {
        "" => Ok(()),
        errors => Err(io::Error::other(format!(
            "see /var/log/cloud-init.log: {errors}"
        ))),
    }
}

/// Lets root log in with these SSH keys.
pub fn add_keys(root: &Root, keys: &[String]) -> io::Result<()> {
    if keys.is_empty() {
        return Ok(());
    }
    let folder = root.file("root/.ssh");
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&folder)?;
    // The file's last line may lack its end.
    writeln!(
        append(&folder.join("authorized_keys"), 0o600)?,
        "\n{}",
        keys.join("\n")
    )
}

/// Sets root's password to a hash for crypt(3).
pub fn set_password(root: &Root, hash: &str) -> io::Result<()> {
    if hash.is_empty() {
        return Ok(());
    }
    let path = root.file("etc/shadow");
    // Creates the file if it is missing.
    append(&path, 0o600)?;
    let old = fs::read_to_string(&path)?;
    let others = old
        .split_inclusive('\n')
        .filter(|line| !line.starts_with("root:"));
    fs::write(
        path,
        format!("root:{hash}:::::::\n{}", others.collect::<String>()),
    )
}

/// Runs the user's script to its end.
pub async fn run_script(root: &Root, text: &str) -> io::Result<()> {
    if text.is_empty() {
        return Ok(());
    }
    if !text.starts_with("#!") {
        return Err(io::Error::other(
            "without cloud-init, it must begin with #!, and all settings together must be smaller than 60 KiB",
        ));
    }
    let script = root.file(state_directory::find()).join(SCRIPT);
    append(&script, 0o700)?.write_all(text.as_bytes())?;
    fs::create_dir_all(root.file("var/log"))?;
    let log = append(&root.file(LOG), 0o600)?;
    let user = User::find("root").map_err(io::Error::other)?;
    let mut command = Command::from(user.command(script.as_ref(), Config::load()?.as_ref()));
    command
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log);
    let status = command.process_group(0).status().await;
    fs::remove_file(script)?;
    match status? {
        status if status.success() => Ok(()),
        status => Err(io::Error::other(format!("{status}; {LOG} has its output"))),
    }
}

fn append(path: &Path, mode: u32) -> io::Result<File> {
    File::options()
        .append(true)
        .create(true)
        .mode(mode)
        .open(path)
}

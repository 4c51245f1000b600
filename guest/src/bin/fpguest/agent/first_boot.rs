//! Applies the settings of a VM's first boot in a guest without cloud-init. They are for root, because such a guest has
//! no default user.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::Path,
    process::Stdio,
};

use fp_guest::container::Config;
use tokio::process::Command;

use super::{identity::Root, users::User};

/// The user's script while it runs. In memory, because it may contain secrets.
const SCRIPT: &str = "run/forkypig/user-data";
/// The script's output.
const LOG: &str = "/var/log/forkypig-user-data.log";

/// Returns whether cloud-init applies the settings of the VM with this id, or has done so.
pub fn has_cloud_init(root: &Root, id: &str) -> bool {
    root.file("run/cloud-init/enabled").exists()
        || root.file("var/lib/cloud/instances").join(id).exists()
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
    let script = root.file(SCRIPT);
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

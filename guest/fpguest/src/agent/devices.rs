//! Runs the image's hooks when devices of the host were plugged in, and before they are unplugged.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use fp_guest::{
    channel::{
        link::Stream,
        message::{Answer, Devices, Identity},
    },
    devices::{InUse, find_use},
};
use tokio::{
    sync::Mutex,
    time::{Instant, sleep},
};

use super::hooks::{self, HookError};
use crate::state_directory;

const ATTACH_HOOKS: &str = "/etc/forkypig/attach.d";
const DETACH_HOOKS: &str = "/etc/forkypig/detach.d";
/// Exists from the hooks for attaching until those for detaching, so that a repeated request runs no hook again.
const ATTACHED: &str = "attached";
/// Time limit for the kernel to find the devices.
const TIMEOUT: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, thiserror::Error)]
enum DeviceError {
    #[error("hook {}: {}", .0.display(), .1)]
    Hook(PathBuf, HookError),
    #[error("{0}; end that with a hook in {DETACH_HOOKS}")]
    InUse(InUse),
    #[error("the guest's kernel has not found the device: it needs ACPI PCI hotplug")]
    NotFound,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Handles the host's request.
pub async fn answer(stream: Stream, devices: Devices, identity: &Identity) {
    // A new agent of the host may ask while hooks still run for the previous one.
    static TURN: Mutex<()> = Mutex::const_new(());
    let _turn = TURN.lock().await;
    let ports = devices
        .ports
        .iter()
        .map(|port| Path::new("/sys/bus/pci/devices").join(port));
    let ports: Vec<PathBuf> = ports.collect();
    let done = if devices.detach {
        detach(&ports, identity).await
    } else {
        attach(&ports, identity).await
    };

    let error = done
        .err()
        .map(|error| error.to_string())
        .unwrap_or_default();
    if stream.tell(&Answer { error }).await.is_ok() {
        stream.close();
    }
}

async fn attach(ports: &[PathBuf], identity: &Identity) -> Result<(), DeviceError> {
    let deadline = Instant::now() + TIMEOUT;
    while addresses(ports)?.len() < ports.len() {
        if Instant::now() > deadline {
            return Err(DeviceError::NotFound);
        }
        sleep(PAUSE).await;
    }
    let attached = state_directory::file(ATTACHED);
    if fs::exists(&attached)? {
        return Ok(());
    }
    fs::write(attached, [])?;
    run_hooks(ATTACH_HOOKS, ports, identity).await
}

async fn detach(ports: &[PathBuf], identity: &Identity) -> Result<(), DeviceError> {
    // The host attaches the devices again after a refusal. The hooks for that undo what these hooks did until then.
    let attached = state_directory::file(ATTACHED);
    if fs::exists(&attached)? {
        fs::remove_file(attached)?;
    }
    run_hooks(DETACH_HOOKS, ports, identity).await?;
    for port in ports {
        if let Some(used) = find_use(port)? {
            return Err(DeviceError::InUse(used));
        }
    }
    Ok(())
}

/// The PCI addresses of the devices in the ports.
fn addresses(ports: &[PathBuf]) -> io::Result<Vec<String>> {
    let mut found = Vec::new();
    for port in ports {
        for entry in fs::read_dir(port)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() && entry.path().join("vendor").exists() {
                found.push(entry.file_name().display().to_string());
            }
        }
    }
    Ok(found)
}

/// Runs hooks until one fails. Their arguments are the addresses of the devices.
async fn run_hooks(
    folder: &str,
    ports: &[PathBuf],
    identity: &Identity,
) -> Result<(), DeviceError> {
    let addresses = addresses(ports)?;
    for hook in hooks::list(Path::new(folder))? {
        let ran = hooks::run(&hook, &addresses, identity).await;
        ran.map_err(|error| DeviceError::Hook(hook, error))?;
    }
    Ok(())
}

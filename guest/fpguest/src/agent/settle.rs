//! Runs the follow-up steps of an identity when the host asks for them: stores the host name on
//! disk, installs SSH host keys, applies the settings of a first boot, and runs the hooks of the image.

use std::{io, path::Path, time::Duration};

use fp_guest::channel::message::{Failed, HostKeys, Identity, Settle};
use fp_guest::temporary::{BUILD_SETTING, Purpose};
use tokio::{task::spawn_blocking, time::sleep};

use super::{
    first_boot,
    hooks::{self, HookError},
    identity::{self, Root},
    sshd,
};

/// New SSH host keys are written to the disk after this time, so that the first commands need not wait for that.
const SYNC_DELAY: Duration = Duration::from_secs(4);

/// Why a step failed.
#[derive(Debug, thiserror::Error)]
enum StepError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the host sent no SSH host keys")]
    NoKeys,
    #[error("sshd cannot reload its keys: {0}")]
    Reload(io::Error),
    #[error(transparent)]
    Keygen(#[from] HookError),
}

/// Runs all steps, and returns the failed ones. `message` is the host's message that starts them.
pub async fn settle(
    root: &Root,
    identity: &Identity,
    wants_host_keys: bool,
    message: Settle,
) -> Vec<Failed> {
    let mut failed = Vec::new();
    let kept = identity::keep_hostname(root, &identity.name);
    failed.extend(Failed::of("hostname", kept));
    if Purpose::of(&identity.settings) == Some(Purpose::Diff) {
        return failed;
    }

    if !identity::owns_disk(root, &identity.fork_id) {
        let mut taken = Ok(());
        if wants_host_keys
            && !identity.settings.contains_key(BUILD_SETTING)
            && identity::wants_host_keys(root)
        {
            taken = take_keys(root, identity, message.host_keys).await;
        }
        let claimed = taken.and_then(|()| Ok(identity::claim_disk(root, &identity.fork_id)?));
        failed.extend(Failed::of("ssh-host-keys", claimed));
    }

    if let Some(first) = message.first_boot
        && !first_boot::has_cloud_init(root, &identity.fork_id)
    {
        for (step, result) in [
            ("ssh-key", first_boot::add_keys(root, &first.ssh_keys)),
            ("password", first_boot::set_password(root, &first.password)),
            (
                "user-data",
                first_boot::run_script(root, &first.user_data).await,
            ),
        ] {
            failed.extend(Failed::of(step, result));
        }
    }
    let finished = first_boot::wait_for_cloud_init(root).await;
    failed.extend(Failed::of("cloud-init", finished));

    hooks::run_owed(root, identity).await;
    failed
}

async fn take_keys(
    root: &Root,
    identity: &Identity,
    keys: Option<HostKeys>,
) -> Result<(), StepError> {
    let keys = keys.ok_or(StepError::NoKeys)?;
    identity::set_host_keys(root, &keys.ed25519, &keys.ed25519_public)?;
    tokio::spawn(sync_keys(root.clone()));

    // An RSA key can take many seconds, so only a server that needs one gets one.
    let servers = sshd::listeners().map_err(StepError::Reload)?;
    if sshd::refuses_ed25519(root, &servers) {
        hooks::run_to_end(Path::new("ssh-keygen"), &["-A".to_owned()], identity).await?;
    }
    for server in servers {
        server.reload().await.map_err(StepError::Reload)?;
    }
    Ok(())
}

/// The kernel alone would wait for 30 s. A fork that crashed until then would boot with its parent's keys.
async fn sync_keys(root: Root) {
    sleep(SYNC_DELAY).await;
    if let Ok(Err(error)) = spawn_blocking(move || identity::sync_host_keys(&root)).await {
        eprintln!("fpguest agent: cannot write the SSH host keys to the disk: {error}");
    }
}

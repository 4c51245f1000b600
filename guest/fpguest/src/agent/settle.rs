//! Runs the follow-up steps of an identity when the host asks for them: stores the host name on
//! disk, installs SSH host keys, applies the settings of a first boot, and runs the hooks of the image.

use std::{
    ffi::OsString,
    fs, io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::Duration,
};

use fp_guest::channel::message::{Failed, HostKeys, Identity, Origin, Settle};
use fp_guest::temporary::{BUILD_SETTING, Purpose};
use tokio::{
    process::Command,
    task::spawn_blocking,
    time::{sleep, timeout},
};

use super::{
    first_boot,
    identity::{self, Root},
    kernel, sshd,
};

/// The folder with the hooks that run in each fork, in the order of their names.
const HOOKS: &str = "etc/forkypig/fork.d";
/// A build without `READY` has a link to this among its hooks. It starts the entry point, unless that runs.
const START: &str = "/dev/.forkypig/start";
/// Timeout for one hook.
const HOOK_TIMEOUT: Duration = Duration::from_secs(30);
/// New SSH host keys are written to the disk after this time, so that the first commands need not wait for that.
const SYNC_DELAY: Duration = Duration::from_secs(4);
/// Maximum number of characters of a hook's error output that are reported.
const MAX_ERRORS: usize = 400;

/// Why a step failed.
#[derive(Debug, thiserror::Error)]
pub enum StepError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the host sent no SSH host keys")]
    NoKeys,
    #[error("sshd cannot reload its keys: {0}")]
    Reload(io::Error),
    #[error("the hook ran longer than {} s and was ended", HOOK_TIMEOUT.as_secs())]
    HookTimeout,
    #[error("{status}: {stderr}")]
    Hook { status: ExitStatus, stderr: String },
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
    let purpose = Purpose::of(&identity.settings);
    if purpose == Some(Purpose::Diff) {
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

    // A booted guest reads the folder, too, so that its forks find it in the cache.
    let hooks = hooks(&root.file(HOOKS));
    // In a temporary fork, a hook could repair what a test looks for.
    if identity.origin() != Origin::Boot && purpose.is_none() {
        match hooks {
            Ok(hooks) => {
                for hook in hooks.into_iter().filter(|hook| is_due(hook, identity)) {
                    let name = hook.file_name().unwrap_or_default().to_string_lossy();
                    let result = run(&hook, &[], identity).await;
                    failed.extend(Failed::of(&format!("hook {name}"), result));
                }
            }
            Err(error) => failed.extend(Failed::of("hooks", Err(error))),
        }
    }
    failed
}

/// A reset keeps the VM's identity, but its snapshot may be from before the start of the entry point.
fn is_due(hook: &Path, identity: &Identity) -> bool {
    identity.origin() == Origin::Fork
        || hook
            .read_link()
            .is_ok_and(|target| target == Path::new(START))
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
        run_to_end(Path::new("ssh-keygen"), &["-A".to_owned()], identity).await?;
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

/// Returns the executable files in a folder, sorted by name. Returns none if the folder does not
/// exist.
pub fn hooks(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        other => other?,
    };
    let mut hooks = Vec::new();
    for entry in entries {
        let path = entry?.path();
        let metadata = fs::metadata(&path)?;
        if metadata.is_file() && metadata.permissions().mode() & 0o111 != 0 {
            hooks.push(path);
        }
    }
    hooks.sort();
    Ok(hooks)
}

/// Returns the environment variables of a hook.
fn environment(identity: &Identity) -> Vec<(&'static str, OsString)> {
    vec![
        ("FP_FORK_ID", identity.fork_id.clone().into()),
        ("FP_NAME", identity.name.clone().into()),
        ("FP_INDEX", identity.index.to_string().into()),
        ("FP_COUNT", identity.count.to_string().into()),
        ("FP_PARENT", identity.parent.clone().into()),
    ]
}

/// Runs one hook.
pub async fn run(hook: &Path, arguments: &[String], identity: &Identity) -> Result<(), StepError> {
    let output = timeout(HOOK_TIMEOUT, run_to_end(hook, arguments, identity)).await;
    output.map_err(|_| StepError::HookTimeout)?
}

async fn run_to_end(
    program: &Path,
    arguments: &[String],
    identity: &Identity,
) -> Result<(), StepError> {
    let mut command = std::process::Command::new(program);
    kernel::as_ordinary_process(&mut command);
    let child = Command::from(command)
        .args(arguments)
        .envs(environment(identity))
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .process_group(0)
        .kill_on_drop(true)
        .spawn()?;
    let output = child.wait_with_output().await?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let stderr: String = stderr.trim().chars().take(MAX_ERRORS).collect();
    Err(StepError::Hook {
        status: output.status,
        stderr,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity() -> Identity {
        Identity {
            origin: Origin::Fork.into(),
            name: "web-2".to_owned(),
            index: 1,
            count: 3,
            ..Identity::default()
        }
    }

    fn script(folder: &Path, name: &str, mode: u32, text: &str) {
        let path = folder.join(name);
        fs::write(&path, format!("#!/bin/sh\n{text}\n")).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
    }

    #[tokio::test]
    async fn hooks_run_in_order_and_errors_are_reported() {
        let folder = tempfile::tempdir().unwrap();
        let out = folder.path().join("out");
        let say = |text: &str| {
            format!(
                "echo {text} $FP_NAME $FP_INDEX $FP_COUNT >> {}",
                out.display()
            )
        };
        script(folder.path(), "20-second", 0o755, &say("second"));
        script(folder.path(), "10-first", 0o755, &say("first"));
        script(folder.path(), "30-not-run", 0o644, &say("never"));
        script(folder.path(), "40-fails", 0o755, "echo no luck >&2; exit 7");
        let hooks = hooks(folder.path()).unwrap();
        assert_eq!(hooks.len(), 3);
        let mut results = Vec::new();
        for hook in &hooks {
            results.push(run(hook, &[], &identity()).await);
        }
        assert_eq!(
            fs::read_to_string(&out).unwrap(),
            "first web-2 1 3\nsecond web-2 1 3\n"
        );
        assert!(results[..2].iter().all(Result::is_ok), "{results:?}");
        let reason = results[2].as_ref().unwrap_err().to_string();
        assert!(
            reason.contains('7') && reason.contains("no luck"),
            "{reason}"
        );
    }

    #[test]
    fn a_missing_hook_folder_means_no_hooks() {
        let folder = tempfile::tempdir().unwrap();
        assert!(hooks(&folder.path().join("fork.d")).unwrap().is_empty());
    }
}

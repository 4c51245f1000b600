//! Runs the image's hooks: the programs with which a user prepares each fork, or a device.

use std::{
    fs, io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    sync::{self, Arc, LazyLock, MutexGuard, PoisonError},
    time::Duration,
};

use fp_guest::{
    channel::message::{Failed, HOOK_STEP, Identity, Origin},
    temporary::Purpose,
};
use tokio::{
    io::{AsyncReadExt as _, copy, sink},
    process::{ChildStderr, Command},
    sync::{Mutex, watch},
    time::timeout,
};

use super::{identity::Root, kernel, reseed::preload};

/// The directory with the hooks that run in each fork, in the order of their names.
const OF_FORKS: &str = "etc/forkypig/fork.d";
/// A build without `READY` has a link to this among its hooks. It starts the entry point, unless that runs.
const START: &str = "/dev/.forkypig/start";
/// Timeout for one hook.
const TIMEOUT: Duration = Duration::from_secs(30);
/// How long the error output of a failed hook may follow its exit.
const OUTPUT_TIMEOUT: Duration = Duration::from_millis(200);
/// Maximum number of bytes of a hook's error output that are reported.
const MAX_ERRORS: u64 = 400;

/// Why a hook failed.
#[derive(Debug, thiserror::Error)]
pub enum HookError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the hook ran longer than {} s and was ended", TIMEOUT.as_secs())]
    Timeout,
    #[error("{status}: {stderr}")]
    Exit { status: ExitStatus, stderr: String },
}

/// The hooks that this guest still has to run. This is in the guest's memory, so it stays true through a suspension, and
/// for a snapshot that was taken during the hooks.
#[derive(Debug, Default)]
pub struct OwedHooks {
    /// The identity for which they run. A temporary fork finishes those of its source, and has none of its own: they could
    /// repair what a test looks for.
    identity: Option<Arc<Identity>>,
    /// The hooks that have failed, until the host is told.
    pub failed: Vec<Failed>,
}

pub fn owed() -> MutexGuard<'static, OwedHooks> {
    static OWED: LazyLock<sync::Mutex<OwedHooks>> = LazyLock::new(Default::default);
    OWED.lock().unwrap_or_else(PoisonError::into_inner)
}

impl OwedHooks {
    /// Notes a new identity. Hooks run whenever a VM continues from another VM's memory: in a fork, and after a reset to
    /// such a snapshot.
    pub fn note(&mut self, identity: &Arc<Identity>, was_other_vm: bool) {
        let is_copy = match identity.origin() {
            Origin::Boot => false,
            Origin::Fork => true,
            Origin::Reset => was_other_vm,
        };
        if is_copy && Purpose::of(&identity.settings).is_none() {
            self.identity = Some(Arc::clone(identity));
            self.failed.clear();
        }
    }

    /// True if calls must wait for hooks. Our own link to the entry point prepares nothing.
    pub fn are_awaited(&self, root: &Root) -> bool {
        self.identity.is_some()
            && list(&root.file(OF_FORKS)).map_or(true, |all| !all.iter().all(|hook| is_start(hook)))
    }
}

/// Runs the hooks that are owed. Their failures are then in [`OwedHooks::failed`].
pub async fn run_owed(root: &Root, current: &Identity) {
    // A snapshot may have been taken during earlier hooks. Those end first, or they could overwrite what ours write.
    static TURN: Mutex<()> = Mutex::const_new(());
    let _turn = TURN.lock().await;

    // A booted guest reads the directory, too, so that its forks find it in the cache.
    let all = list(&root.file(OF_FORKS));
    let identity = owed().identity.clone();
    let failed = match &identity {
        Some(identity) => run_all(all, identity).await,
        // The VM's own snapshot may be from before the start of the entry point.
        None if current.origin() == Origin::Reset => {
            let start =
                all.map(|all| Vec::from_iter(all.into_iter().filter(|hook| is_start(hook))));
            run_all(start, current).await
        }
        None => return,
    };

    // Otherwise this guest has become a fork meanwhile, which owes its own hooks.
    let mut owed = owed();
    if owed.identity == identity {
        owed.identity = None;
        owed.failed.extend(failed);
    }
}

async fn run_all(hooks: io::Result<Vec<PathBuf>>, identity: &Identity) -> Vec<Failed> {
    let hooks = match hooks {
        Ok(hooks) => hooks,
        Err(error) => return Vec::from_iter(Failed::of(&format!("{HOOK_STEP}s"), Err(error))),
    };
    let mut failed = Vec::new();
    for hook in hooks {
        let name = hook.file_name().unwrap_or_default().display();
        let result = run(&hook, &[], identity).await;
        failed.extend(Failed::of(&format!("{HOOK_STEP} {name}"), result));
    }
    failed
}

fn is_start(hook: &Path) -> bool {
    hook.read_link()
        .is_ok_and(|target| target == Path::new(START))
}

/// Returns the executable files in a directory, sorted by name. Returns none if the directory does not exist.
pub fn list(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        other => other?,
    };
    let mut hooks = Vec::new();
    for entry in entries {
        let path = entry?.path();
        // A link that leads nowhere is a hook that fails, and does not hold up the others.
        let is_program =
            |file: fs::Metadata| file.is_file() && file.permissions().mode() & 0o111 != 0;
        if fs::metadata(&path).map_or(true, is_program) {
            hooks.push(path);
        }
    }
    hooks.sort();
    Ok(hooks)
}

/// Runs one hook.
pub async fn run(hook: &Path, arguments: &[String], identity: &Identity) -> Result<(), HookError> {
    let result = timeout(TIMEOUT, run_to_end(hook, arguments, identity)).await;
    result.map_err(|_| HookError::Timeout)?
}

/// Like [`run`], without a time limit. Programs that `program` starts in the background keep running.
pub async fn run_to_end(
    program: &Path,
    arguments: &[String],
    identity: &Identity,
) -> Result<(), HookError> {
    let mut command = std::process::Command::new(program);
    kernel::as_ordinary_process(&mut command);
    let mut child = Command::from(command)
        .args(arguments)
        .env("FP_FORK_ID", &identity.fork_id)
        .env("FP_NAME", &identity.name)
        .env("FP_INDEX", identity.index.to_string())
        .env("FP_COUNT", identity.count.to_string())
        .env("FP_PARENT", &identity.parent)
        .envs(preload::variable(|_| None).map(|libraries| (preload::VARIABLE, libraries)))
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .process_group(0)
        .kill_on_drop(true)
        .spawn()?;

    let (sender, errors) = watch::channel(Vec::new());
    let pipe = child
        .stderr
        .take()
        .ok_or(io::Error::from(io::ErrorKind::BrokenPipe))?;
    let reader = tokio::spawn(read_errors(pipe, sender));
    let status = child.wait().await?;
    if status.success() {
        return Ok(());
    }

    let _may_stay_open = timeout(OUTPUT_TIMEOUT, reader).await;
    let stderr = String::from_utf8_lossy(&errors.borrow()).trim().to_owned();
    Err(HookError::Exit { status, stderr })
}

/// Keeps the beginning of a hook's error output. Reads the rest too, because SIGPIPE would kill a background program that
/// has inherited the pipe.
async fn read_errors(pipe: ChildStderr, kept: watch::Sender<Vec<u8>>) -> io::Result<u64> {
    let mut beginning = pipe.take(MAX_ERRORS);
    let mut bytes = Vec::new();
    while beginning.read_buf(&mut bytes).await? > 0 {
        kept.send_replace(bytes.clone());
    }
    copy(&mut beginning.into_inner(), &mut sink()).await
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

    fn script(directory: &Path, name: &str, mode: u32, text: &str) {
        let path = directory.join(name);
        fs::write(&path, format!("#!/bin/sh\n{text}\n")).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
    }

    #[tokio::test]
    async fn hooks_run_in_order_and_errors_are_reported() {
        let directory = tempfile::tempdir().unwrap();
        let out = directory.path().join("out");
        let say = |text: &str| {
            format!(
                "echo {text} $FP_NAME $FP_INDEX $FP_COUNT >> {}",
                out.display()
            )
        };
        script(directory.path(), "20-second", 0o755, &say("second"));
        script(directory.path(), "10-first", 0o755, &say("first"));
        script(directory.path(), "30-not-run", 0o644, &say("never"));
        script(
            directory.path(),
            "40-fails",
            0o755,
            "echo no luck >&2; exit 7",
        );
        let hooks = list(directory.path()).unwrap();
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
    fn a_missing_directory_means_no_hooks() {
        let directory = tempfile::tempdir().unwrap();
        assert!(list(&directory.path().join("fork.d")).unwrap().is_empty());
    }
}

//! The VM of a worktree: its syncs, its commands, and its lifetime. [`super::replacement`] creates it.
//!
//! Each sync renews the lifetime. When that is over, the VM's node asks the guest whether it has work, and only then deletes it.

use std::{
    cell::Cell,
    ffi::OsString,
    fs::{self, File, TryLockError},
    path::Path,
    pin::pin,
    rc::Rc,
    time::Duration,
};

use apply::mirror::{Link, Mirror, Role, examine_all, is_clean_after};
use builder::machine::RunningVm;
use client::{
    ask, change,
    failure::{Failure, FailureKind},
    reach::Reach,
};
use proto::v1::{
    ApplyOptions, GetVmRequest, PowerAction, Reason, Vm, VmState, WaitFor, WaitVmRequest,
};
use tokio::{
    join,
    time::{sleep, timeout},
};
use tree::mirror::{COMMAND_ID, Listing, below};

use super::{
    data, entry_point, kept,
    notes::{Notes, start_mirror},
    options,
    outdated::find_outdated,
    session::{ATTEMPTS, Dev, Renewal, UNREVIEWED},
};
use crate::{
    args::work::ExecArgs,
    commands::{
        build::with_cluster,
        exec,
        worktree_vm::{COMMANDS, renew_lifetime, save_requests},
    },
    context::Context,
    output::printable,
    views::history::change_text,
};

/// How long to wait for [`is_clean_after`] when a command has ended. It has no answer if the command was aborted.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(100);

pub(super) struct Machine<'a> {
    pub(super) dev: &'a Dev<'a>,
    pub(super) link: Link,
    options: ApplyOptions,
    /// See [`COMMANDS`].
    commands: File,
    /// The files of the last sync, if it has succeeded.
    sent: Option<Listing>,
    /// The VM's process, when [`Self::is_stale`] last looked.
    pid: u32,
    /// True once this command has begun a replacement.
    pub(super) has_paused: Cell<bool>,
    /// True while the sync that has created the machine is still under way.
    pub(super) is_unused: bool,
}

/// The result of a sync.
pub(super) struct Synced {
    notes: Notes,
    /// Why the machine does not run the worktree's code although it has its files.
    pub problem: Option<Failure>,
    /// What to tell the user if the entry point had ended before the sync.
    pub entry_point_end: Option<String>,
}

impl<'a> Machine<'a> {
    pub fn new(dev: &'a Dev<'a>, options: ApplyOptions) -> Result<Self, Failure> {
        Ok(Self {
            dev,
            link: dev.link(&dev.identity.vm)?,
            options,
            commands: File::create(dev.worktree.state.join(COMMANDS))?,
            sent: None,
            pid: 0,
            has_paused: Cell::new(false),
            is_unused: false,
        })
    }

    pub fn context(&self) -> &Context {
        self.dev.context
    }

    pub fn reach(&self) -> &Rc<Reach> {
        &self.link.reach
    }

    /// Brings the machine up to date.
    pub async fn sync(&mut self, renewal: Renewal) -> Result<Synced, Failure> {
        let _turn = self.take_turn().await?;
        Box::pin(self.prepare(renewal)).await
    }

    /// Sends the files, and then starts the entry point again.
    pub async fn restart(&mut self) -> Result<(), Failure> {
        let _turn = self.take_turn().await?;
        let Synced { notes, .. } = Box::pin(self.prepare(Renewal::IfOutdated)).await?;
        save_requests(self.reach(), &self.link.vm).await?;

        let project = self.dev.project()?;
        let timeout = options::parse(&project, &project.root)?.ready_timeout;
        with_cluster(self.context(), async |cluster| {
            let machine = RunningVm::new(cluster.reach, self.link.vm.clone());
            entry_point::restart(cluster, &machine, &notes, timeout).await
        })
        .await
    }

    /// True if the worktree has changed since the last sync, or if the VM may have, by an undo. Does not wake the VM.
    pub async fn is_stale(&mut self) -> Result<bool, Failure> {
        let (files, found) = join!(self.dev.worktree.list(), self.describe());
        let files = files?;

        // A VM that is asleep or deleted stays so until a file changes.
        let pid = found.map_or(0, |found| found.pid);
        let has_new_process = pid != 0 && std::mem::replace(&mut self.pid, pid) != pid;
        Ok(has_new_process || self.sent != Some(files))
    }

    /// Like [`Self::sync`], but counts as a running command until [`Self::finish`]. Also returns the arguments that run `command`.
    pub async fn begin_command(
        &mut self,
        renewal: Renewal,
        subdirectory: &Path,
        command: Vec<OsString>,
    ) -> Result<(Synced, ExecArgs), Failure> {
        let _turn = self.take_turn().await?;
        let synced = Box::pin(self.prepare(renewal)).await?;
        let notes = &synced.notes;
        self.commands.lock_shared()?;
        save_requests(self.reach(), &self.link.vm).await?;

        let directory = subdirectory.as_os_str().as_encoded_bytes();
        let has_files = |files: &Listing| below(files, directory).next().is_some();
        if !self.sent.as_ref().is_some_and(has_files) {
            notes.create_directory(&self.link, subdirectory).await?;
        }
        let program = notes.program(&self.dev.project()?, &self.link.vm, subdirectory, command);
        Ok((synced, program))
    }

    /// Runs the program of [`Self::begin_command`], and brings its changes back, even if it has failed or was interrupted.
    pub async fn run_command(&mut self, program: ExecArgs) -> Result<(), Failure> {
        let id = ulid::Ulid::generate().0;
        let mut start = exec::start_of(self.context(), self.reach(), program).await?;
        start.env.push(format!("{COMMAND_ID}={id}").into());

        let (ran, is_clean) = {
            let mut asking = pin!(is_clean_after(&self.link, id));
            let mut running = pin!(exec::attend(self.reach(), start));
            tokio::select! {
                is_clean = &mut asking => (running.await, is_clean),
                ran = &mut running => (ran, timeout(ANSWER_TIMEOUT, asking).await == Ok(true)),
            }
        };
        if is_clean {
            return ran;
        }
        match (ran, self.finish().await) {
            (Err(failure), Err(other)) => {
                eprintln!("{}", other.line());
                Err(failure)
            }
            (ran, finished) => ran.and(finished),
        }
    }

    /// Brings back what a command has changed.
    pub async fn finish(&mut self) -> Result<(), Failure> {
        let _turn = self.take_turn().await?;
        self.commands.unlock()?;

        let mirror = self.look().await?;
        let mirror = mirror.filter(|mirror| !mirror.status.changes.is_empty());
        self.bring_back(mirror).await.map(drop)
    }

    pub async fn remove(&mut self) -> Result<(), Failure> {
        let _turn = self.take_turn().await?;
        self.exclude_commands()?;
        self.resume_if_paused().await?;
        kept::forget(self.dev)?;
        let vm = self.link.vm.clone();
        let unreadable =
            format!("`fpagent vm rm --force {vm}` deletes it with all that has not come back");
        examine_all(&self.link).await;
        let mirror = self
            .look()
            .await
            .map_err(|failure| failure.and(&unreadable))?;
        let exists = self.bring_back(mirror).await?.is_some();
        self.forget_previous().await?;
        if !exists {
            return self.context().say("this worktree has no machine");
        }
        self.delete().await?;
        self.context().say(format_args!("{vm} deleted"))
    }

    async fn prepare(&mut self, mut renewal: Renewal) -> Result<Synced, Failure> {
        self.sent = None;
        self.is_unused = false;
        self.resume_if_paused().await?;
        // A new machine and its refresh take rounds of their own.
        for attempt in 0..2 * ATTEMPTS {
            let (mirror, mut files) = self.catch_up().await?;
            let Some(mut mirror) = mirror else {
                Box::pin(self.create(&mut files, renewal)).await?;
                renewal = renewal.after_creation();
                continue;
            };
            kept::finish(self.dev, self.reach()).await?;

            let project = self.dev.project()?;
            let notes = Notes::of(&mirror)?;
            data::remember_declared(self.dev, &project, &notes)?;
            let is_asked_for = matches!(renewal, Renewal::Fresh | Renewal::Rebuild);
            let outdated = if is_asked_for {
                None
            } else {
                find_outdated(&project, &notes, &files)?
            };
            if is_asked_for || outdated.is_some() && renewal != Renewal::Never {
                Box::pin(self.replace(&mirror, outdated, &mut files, renewal)).await?;
                renewal = renewal.after_creation();
                continue;
            }

            match mirror.send(&files).await {
                Ok(true) => {}
                Ok(false) => continue,
                Err(_) if attempt < ATTEMPTS && self.dev.worktree.list().await? != files => {
                    continue;
                }
                Err(failure) => return Err(failure),
            }
            self.dev.worktree.accept_rules()?;
            self.sent = Some(files);

            let entry_point_end = entry_point::describe_end(&mirror);
            let mut failed_refresh = None;
            if mirror.status.needs_refresh
                && (project.settings.refresh.is_some() || notes.is_compose())
            {
                failed_refresh = self.refresh(&mirror, &notes).await?;
                // It may have changed an input of the build.
                if renewal != Renewal::Never
                    && find_outdated(&project, &notes, &self.dev.worktree.list().await?)?.is_some()
                {
                    continue;
                }
            }

            let outdated = outdated.map(|outdated| {
                Failure::refused(outdated.reason, "the next command deals with that")
            });
            return Ok(Synced {
                notes,
                problem: failed_refresh.or(outdated),
                entry_point_end,
            });
        }
        Err(Failure::refused(
            "a program in the machine keeps changing files that have changed here too, or that the build depends on",
            "stop it, or let Git ignore them",
        ))
    }

    /// Brings the machine's changes back. Returns the machine, if it exists, and the worktree's files with these changes.
    async fn catch_up(&mut self) -> Result<(Option<Mirror<'a>>, Listing), Failure> {
        let renewing = renew_lifetime(self.reach(), &self.link.vm);
        let (files, mirror, renewed) = join!(self.dev.worktree.list(), self.look(), renewing);
        let (mirror, mut files) = (renewed.and(mirror)?, files?);

        let has_changes = mirror
            .as_ref()
            .is_some_and(|mirror| !mirror.status.changes.is_empty());
        let mirror = self.bring_back(mirror).await?;
        if has_changes {
            files = self.dev.worktree.list().await?;
        }
        Ok((mirror, files))
    }

    /// Runs `refresh`, and brings back what it has written. Its failure must not prevent the commands with which the
    /// user looks for the cause, so that is a result.
    async fn refresh(
        &mut self,
        mirror: &Mirror<'_>,
        notes: &Notes,
    ) -> Result<Option<Failure>, Failure> {
        let failure = notes.refresh(self.dev, &self.link).await.err();
        let refreshed = failure.is_none().then_some(mirror.status.token);
        let mirror =
            Mirror::look(self.link.clone(), &self.dev.worktree, Role::Own, refreshed).await?;
        self.bring_back(Some(mirror)).await?;
        Ok(failure)
    }

    pub(super) async fn describe(&self) -> Result<Vm, Failure> {
        let vm = &self.link.vm;
        ask!(self.reach(), vms.get_vm, GetVmRequest { vm: vm.clone() })
    }

    pub(super) async fn set_power(&self, action: PowerAction) -> Result<(), Failure> {
        let vm = self.link.vm.clone();
        change!(
            self.reach(),
            vms.set_vm_power,
            SetVmPowerRequest {
                vm: vm,
                action: action.into()
            }
        )
        .map(drop)
    }

    pub(super) async fn delete(&self) -> Result<(), Failure> {
        let vm = self.link.vm.clone();
        change!(
            self.reach(),
            vms.delete_vm,
            DeleteVmRequest {
                vm: vm,
                force: true
            }
        )
        .map(drop)
    }

    /// Applies the machine's changes to the worktree, and prints them. Fails if some remain.
    pub(super) async fn bring_back(
        &mut self,
        mut mirror: Option<Mirror<'a>>,
    ) -> Result<Option<Mirror<'a>>, Failure> {
        let project = self.dev.project().ok();
        let mut attempts = 0;
        while let Some(one) = &mut mirror {
            attempts += 1;
            let directs_build = |path: &String| {
                project
                    .as_ref()
                    .is_none_or(|project| project.directs_build(path))
            };
            if let Some(path) = one
                .status
                .changes
                .keys()
                .map(|path| tree::names::show(path))
                .find(directs_build)
            {
                fs::write(self.dev.worktree.state.join(UNREVIEWED), path)?;
            }

            let report = match one.bring_back(self.options).await {
                // The guest is not frozen, so a file may have changed while it was read.
                Err(_) if attempts < ATTEMPTS => {
                    mirror = self.look().await?;
                    continue;
                }
                report => report?,
            };
            for change in report
                .changes
                .iter()
                .filter(|change| change.action != "ignored")
            {
                eprintln!("{}", change_text(change));
            }
            for warning in &report.warnings {
                eprintln!("fpagent: note: {}", printable(warning));
            }
            if !one.status.changes.is_empty() {
                let outcome = if report.written {
                    "the rest was applied"
                } else {
                    "the worktree is unchanged"
                };
                return Err(Failure::refused(
                    format!("the machine's changes conflict with yours, and {outcome}"),
                    "run `fpagent dev` with --markers to resolve that here, or with --ours or --theirs to prefer a side",
                ));
            }
            break;
        }
        Ok(mirror)
    }

    /// `None` if the machine does not exist. Starts a stopped one, and waits for one that is starting.
    pub(super) async fn look(&self) -> Result<Option<Mirror<'a>>, Failure> {
        let look = || Mirror::look(self.link.clone(), &self.dev.worktree, Role::Own, None);
        match look().await {
            Err(failure)
                if !matches!(
                    failure.kind,
                    FailureKind::Unreachable | FailureKind::TimedOut
                ) => {}
            looked => return looked.map(Some),
        }

        match self.describe().await {
            Err(failure) if failure.reason == Reason::NotFound => return Ok(None),
            Ok(found) if found.state() == VmState::Stopped => {
                eprintln!(
                    "==> booting {}; --fresh would also start what the build has left running",
                    found.name
                );
                self.set_power(PowerAction::Start).await?;
                self.wait_until_ready().await?;
            }
            // An interrupted command has forked or booted it. Only a fork has its mirror already.
            Ok(found) if matches!(found.state(), VmState::Pending | VmState::Starting) => {
                self.wait_until_ready().await?;
                if let Ok(mirror) = look().await {
                    return Ok(Some(mirror));
                }
            }
            found => drop(found?),
        }
        start_mirror(&self.link, None).await?;
        look().await.map(Some)
    }

    async fn wait_until_ready(&self) -> Result<Vm, Failure> {
        let request = WaitVmRequest {
            vm: self.link.vm.clone(),
            until: WaitFor::Ready.into(),
            port: 0,
        };
        ask!(self.reach(), vms.wait_vm, request.clone())
    }

    /// Fails if a command is running. New ones wait until the file is closed.
    pub(super) fn exclude_commands(&self) -> Result<File, Failure> {
        let file = File::create(self.dev.worktree.state.join(COMMANDS))?;
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => Err(Failure::refused(
                "another command is running in the machine",
                "end it first",
            )),
            locked => Ok(locked.map(|()| file).map_err(std::io::Error::from)?),
        }
    }

    /// Waits for the worktree's other syncs.
    pub(super) async fn take_turn(&self) -> Result<File, Failure> {
        let file = File::create(self.dev.worktree.state.join("sync.lock"))?;
        for attempt in 0u64.. {
            match file.try_lock() {
                Err(TryLockError::WouldBlock) => sleep(Duration::from_millis(20)).await,
                locked => return Ok(locked.map(|()| file).map_err(std::io::Error::from)?),
            }
            if attempt == 100 {
                eprintln!("==> waiting for another `fpagent dev` in this worktree");
            }
        }
        unreachable!("the range has no end")
    }
}

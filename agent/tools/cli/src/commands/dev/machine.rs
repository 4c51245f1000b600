//! The VM of a worktree: its creation, its syncs, and its lifetime.
//!
//! Each sync renews the lifetime. When that is over, the VM's node asks the guest whether it has work, and only then deletes it.

use std::{
    ffi::OsString,
    fs::{self, File, TryLockError},
    path::Path,
    pin::pin,
    rc::Rc,
    time::{Duration, SystemTime},
};

use apply::mirror::{Link, Mirror, Writer, examine_all, is_clean_after};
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
    inputs::{self, Inputs},
    kept,
    session::{Dev, Renewal, UNREVIEWED},
    snapshots::{self, Notes, Purpose},
};
use crate::{
    args::work::ExecArgs,
    commands::{
        exec,
        worktree_vm::{COMMANDS, renew_lifetime, save_requests},
    },
    context::Context,
    output::printable,
    views::history::change_text,
};

/// How long the state of a replaced machine is kept, unless the user has given the machine a longer lifetime.
const REPLACED_FOR: Duration = Duration::from_secs(24 * 3600);
/// How long to wait for [`is_clean_after`] when a command has ended. It has no answer if the command was aborted.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(100);
/// How often a sync or a replacement begins again because a file or the policy has changed under it.
const ATTEMPTS: usize = 4;

pub(super) struct Machine<'a> {
    dev: &'a Dev<'a>,
    link: Link,
    options: ApplyOptions,
    /// See [`COMMANDS`].
    commands: File,
    /// The token of the base with which `refresh` has last succeeded.
    refreshed: Option<u128>,
    /// The files of the last sync, if it has succeeded, and what its machine was built from.
    sent: Option<(Listing, Inputs)>,
    /// The VM's process, when [`Self::is_stale`] last looked.
    pid: u32,
    writer: Writer,
}

impl<'a> Machine<'a> {
    pub fn new(dev: &'a Dev<'a>, options: ApplyOptions) -> Result<Self, Failure> {
        Ok(Self {
            dev,
            link: Link {
                reach: Rc::new(dev.context.reach()?),
                vm: dev.identity.vm.clone(),
            },
            options,
            commands: File::create(dev.worktree.state.join(COMMANDS))?,
            refreshed: None,
            sent: None,
            pid: 0,
            writer: Writer::Unknown,
        })
    }

    pub fn context(&self) -> &Context {
        self.dev.context
    }

    pub fn reach(&self) -> &Rc<Reach> {
        &self.link.reach
    }

    /// Brings the machine up to date.
    pub async fn sync(&mut self, renewal: Renewal) -> Result<(), Failure> {
        let _turn = self.take_turn().await?;
        Box::pin(self.prepare(renewal)).await.map(drop)
    }

    /// True if the worktree has changed since the last sync, or if the VM may have, by an undo. Does not wake the VM.
    pub async fn is_stale(&mut self) -> Result<bool, Failure> {
        let (files, found) = join!(self.dev.worktree.list(), self.describe());
        let files = files?;
        let inputs = inputs::of(&self.dev.project()?, &files)?;

        // A VM that is asleep or deleted stays so until a file changes.
        let pid = found.map_or(0, |found| found.pid);
        let has_new_process = pid != 0 && std::mem::replace(&mut self.pid, pid) != pid;
        Ok(has_new_process || self.sent != Some((files, inputs)))
    }

    /// Like [`Self::sync`], but counts as a running command until [`Self::finish`]. Returns the arguments that run `command`.
    pub async fn begin_command(
        &mut self,
        renewal: Renewal,
        subdirectory: &Path,
        command: Vec<OsString>,
    ) -> Result<ExecArgs, Failure> {
        let _turn = self.take_turn().await?;
        let notes = Box::pin(self.prepare(renewal)).await?;
        self.commands.lock_shared()?;
        self.writer = Writer::Command(SystemTime::now());
        save_requests(self.reach(), &self.link.vm).await?;

        let directory = subdirectory.as_os_str().as_encoded_bytes();
        let has_files = |(files, _): &(Listing, _)| below(files, directory).next().is_some();
        if !self.sent.as_ref().is_some_and(has_files) {
            notes.create_directory(&self.link, subdirectory).await?;
        }
        Ok(notes.program(&self.dev.project()?, &self.link.vm, subdirectory, command))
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
        // Only a look tells the guest that `refresh` has succeeded.
        if is_clean && self.refreshed.is_none() {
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
        self.check_unused()?;
        kept::forget(self.dev)?;
        let vm = self.link.vm.clone();
        let unreadable =
            format!("`fpagent vm rm --force {vm}` deletes it with all that has not come back");
        examine_all(&self.link).await;
        let mirror = self
            .look()
            .await
            .map_err(|failure| failure.and(&unreadable))?;
        if self.bring_back(mirror).await?.is_none() {
            return self.context().say("this worktree has no machine");
        }
        self.delete().await?;
        self.context().say(format_args!("{vm} deleted"))
    }

    async fn prepare(&mut self, mut renewal: Renewal) -> Result<Notes, Failure> {
        self.sent = None;
        let mut attempts = 0;
        let (mirror, files) = loop {
            attempts += 1;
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

            let mut mirror = self.renew(mirror, &mut files, renewal).await?;
            renewal = Renewal::IfStale;
            if self.check_unused().is_err() {
                mirror.remember_versions(&files)?;
            } else {
                mirror.forget_versions().await?;
            }
            match mirror.send(&files).await {
                Ok(true) => break (mirror, files),
                Ok(false) if attempts < ATTEMPTS => {}
                Ok(false) => {
                    let problem =
                        "a program in the machine keeps changing files that have changed here too";
                    return Err(Failure::refused(problem, "stop it, or let Git ignore them"));
                }
                Err(_) if attempts < ATTEMPTS && self.dev.worktree.list().await? != files => {}
                Err(failure) => return Err(failure),
            }
        };

        self.dev.worktree.accept_rules()?;
        let notes = Notes::of(&mirror)?;
        self.sent = Some((files, notes.inputs.clone()));
        if mirror.status.needs_refresh {
            // A failure must not prevent the commands with which the user looks for its cause.
            match notes.refresh(self.dev, &self.link).await {
                Ok(()) => self.refreshed = Some(mirror.status.token),
                Err(failure) => eprintln!("fpagent: warning: {}", failure.message()),
            }
        }
        Ok(notes)
    }

    /// Returns the machine, after replacing it if it is missing or stale. A failed build leaves the old one.
    async fn renew(
        &mut self,
        old: Option<Mirror<'a>>,
        files: &mut Listing,
        renewal: Renewal,
    ) -> Result<Mirror<'a>, Failure> {
        let inputs = inputs::of(&self.dev.project()?, files)?;
        let is_replaced = old.is_some();
        if let Some(mirror) = old {
            kept::finish(self.dev, self.reach()).await?;
            match changed_input(&Notes::of(&mirror)?.inputs, &inputs) {
                None if renewal == Renewal::IfStale => return Ok(mirror),
                None => {}
                Some(path) => eprintln!(
                    "==> {} has changed, and the build depends on it, so the machine is replaced",
                    printable(path)
                ),
            }
            self.check_unused()?;
        }

        let cold = snapshots::cold(self.dev, files, renewal).await?;
        let warm = if is_replaced {
            self.replace(&cold, files, renewal).await?
        } else {
            self.start(&cold, files, renewal, None).await?
        };

        self.dev.worktree.forget_returned()?;
        kept::create(self.dev, &cold, &warm).await?;
        let mut mirror = self
            .look()
            .await?
            .ok_or_else(|| Failure::refused("the new machine was deleted", ""))?;
        // What the entry point has written since the snapshot's last sync is no work of this worktree.
        mirror.disown_changes().await?;
        kept::finish(self.dev, self.reach()).await?;
        Ok(mirror)
    }

    /// Returns a warm snapshot for the machine that follows `old`.
    async fn start(
        &self,
        cold: &str,
        files: &Listing,
        renewal: Renewal,
        old: Option<&Vm>,
    ) -> Result<String, Failure> {
        let egress = kept::users_egress(self.dev, old)?;
        let warm = snapshots::warm(
            self.dev,
            cold,
            files,
            Purpose::Worktree,
            renewal,
            egress.as_ref(),
        );
        warm.await.map_err(|failure| match (&egress, old) {
            (None, _) => failure,
            (Some(_), Some(_)) => failure.and(
                "the new machine starts with your policy, which `fpagent vm egress .` changes",
            ),
            (Some(_), None) => failure.and(kept::FORGET_HINT),
        })
    }

    /// Deletes the machine, once the warm snapshot for the next one is ready. Returns that snapshot.
    async fn replace(
        &mut self,
        cold: &str,
        files: &mut Listing,
        renewal: Renewal,
    ) -> Result<String, Failure> {
        let mut old = self.describe().await?;
        for _ in 0..ATTEMPTS {
            let warm = self.start(cold, files, renewal, Some(&old)).await?;

            // Each of these steps takes a while, in which the user may have started a command, or changed files or the policy.
            let _no_commands = self.exclude_commands()?;
            examine_all(&self.link).await;
            let mirror = self.look().await?;
            self.bring_back(mirror).await?;
            *files = self.dev.worktree.list().await?;
            self.save(&self.describe().await?).await?;
            let earlier = std::mem::replace(&mut old, self.describe().await?);
            if kept::egress(&old) == kept::egress(&earlier) {
                kept::remember(self.dev, &old)?;
                self.delete().await?;
                return Ok(warm);
            }
        }
        Err(Failure::refused(
            "the machine was not replaced, because its egress policy keeps changing",
            "try again when the policy is final",
        ))
    }

    async fn describe(&self) -> Result<Vm, Failure> {
        let vm = &self.link.vm;
        ask!(self.reach(), vms.get_vm, GetVmRequest { vm: vm.clone() })
    }

    /// Keeps the machine's state, which may be a database with the user's data.
    async fn save(&self, old: &Vm) -> Result<(), Failure> {
        let vm = self.link.vm.clone();
        let message = "before `fpagent dev` replaced it".to_owned();
        let lifetime = kept::longer_lifetime(old);
        let keep = kept::keep_for(lifetime.unwrap_or(REPLACED_FOR));
        let name = format!(
            "{vm}-{}",
            ulid::Ulid::generate().to_string()[..10].to_lowercase()
        );
        let saved = change!(
            self.reach(),
            snapshots.create_snapshot,
            CreateSnapshotRequest {
                vm: vm,
                name: name,
                message: message,
                keep: keep
            }
        )?;
        let time = match lifetime {
            None => "for a day",
            Some(Duration::MAX) => "until you delete the snapshot",
            Some(_) => "for the rest of its lifetime",
        };
        eprintln!(
            "==> {time}, `fpagent fork @{}` gives you the old machine",
            saved.name
        );
        Ok(())
    }

    async fn delete(&self) -> Result<(), Failure> {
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
    async fn bring_back(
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

            let report = match one.bring_back(self.options, self.writer).await {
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
    async fn look(&self) -> Result<Option<Mirror<'a>>, Failure> {
        let look = || Mirror::look(self.link.clone(), &self.dev.worktree, self.refreshed);
        match look().await {
            Err(failure)
                if !matches!(
                    failure.kind,
                    FailureKind::Unreachable | FailureKind::TimedOut
                ) => {}
            looked => return looked.map(Some),
        }

        let vm = || self.link.vm.clone();
        match self.describe().await {
            Err(failure) if failure.reason == Reason::NotFound => return Ok(None),
            Ok(found) if found.state() == VmState::Stopped => {
                eprintln!(
                    "==> booting {}; --fresh would also start what the build has left running",
                    found.name
                );
                change!(
                    self.reach(),
                    vms.set_vm_power,
                    SetVmPowerRequest {
                        vm: vm(),
                        action: PowerAction::Start.into()
                    }
                )?;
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
        snapshots::start_mirror(&self.link, None).await?;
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

    fn check_unused(&self) -> Result<(), Failure> {
        self.exclude_commands().map(drop)
    }

    /// Fails if a command is running. New ones wait until the file is closed.
    fn exclude_commands(&self) -> Result<File, Failure> {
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
    async fn take_turn(&self) -> Result<File, Failure> {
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

/// Prefers a file that both have, because a changed build file can turn many others into inputs.
fn changed_input<'i>(old: &'i Inputs, new: &'i Inputs) -> Option<&'i String> {
    let common = new.keys().filter(|path| old.contains_key(*path));
    common
        .chain(new.keys())
        .chain(old.keys())
        .find(|path| old.get(*path) != new.get(*path))
}

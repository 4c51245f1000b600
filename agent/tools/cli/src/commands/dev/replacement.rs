//! Decides whether the machine of a worktree may be replaced, and replaces it.
//!
//! ```text
//! build --> bring changes back --> pause and save the old machine --> start the new one, with the data --> delete, and fork
//! ```
//!
//! The old machine is paused so that nothing is written to it after its snapshot. Any failure before its deletion resumes it.

use std::{fs, time::Duration};

use apply::mirror::{Mirror, examine_all};
use client::{
    change,
    failure::{Failure, FailureKind},
};
use proto::v1::{PowerAction, Reason, Vm};
use tree::mirror::Listing;
use ulid::Ulid;

use super::{
    cold, data, kept,
    machine::Machine,
    notes::Notes,
    outdated::Outdated,
    session::{ATTEMPTS, Renewal},
    warm::{Purpose, Start},
};
use crate::commands::{build::with_cluster, worktree_vm::ttl};

/// A file in the worktree's state, which exists while a replacement has paused the machine.
const PAUSED: &str = "paused";
/// How long the snapshot of a replacement stays if its command is killed.
const UNUSED_TTL: Duration = Duration::from_secs(24 * 3600);

impl<'a> Machine<'a> {
    /// Creates the missing machine. An interrupted replacement may have left it some data.
    pub(super) async fn create(
        &mut self,
        files: &mut Listing,
        renewal: Renewal,
    ) -> Result<(), Failure> {
        let cold = cold::find_or_build(self.dev, files, renewal)
            .await?
            .snapshot;
        let data = kept::pending_data(self.dev)?.filter(|_| renewal != Renewal::Fresh);
        let warm = self
            .start(&cold, files, renewal, None, data.as_deref())
            .await?;
        self.fork(&cold, &warm, data.is_some()).await
    }

    /// `outdated` is `None` if the user has asked for the replacement.
    pub(super) async fn replace(
        &mut self,
        old: &Mirror<'_>,
        outdated: Option<Outdated>,
        files: &mut Listing,
        renewal: Renewal,
    ) -> Result<(), Failure> {
        let project = self.dev.project()?;
        let notes = Notes::of(old)?;
        let has_volumes = |volumes: &[String]| volumes.iter().any(|name| !project.drops(name));
        let is_declared = project.keeps_nothing()
            || project.kept().next().is_some()
            || has_volumes(&notes.volumes)
            || self.is_unused;
        if let Some(outdated) = &outdated {
            if !is_declared && !outdated.has_new_build_file {
                return Err(outdated.refusal());
            }
            eprintln!("==> {}", outdated.reason);
        }
        self.exclude_commands()?;

        let cold = cold::find_or_build(self.dev, files, renewal).await?;
        let is_declared = is_declared || has_volumes(&cold.volumes);
        if let Some(outdated) = outdated.filter(|_| !is_declared) {
            return Err(outdated.refusal());
        }

        // The build has taken a while, in which the user may have started a command, or changed files.
        let _no_commands = self.exclude_commands()?;
        examine_all(&self.link).await;
        let mirror = self.look().await?;
        self.bring_back(mirror).await?;
        *files = self.dev.worktree.list().await?;

        let keeps_volumes =
            (has_volumes(&notes.volumes) || has_volumes(&cold.volumes)) && !project.keeps_nothing();
        let has_data =
            keeps_volumes || !data::remember_declared(self.dev, &project, &notes)?.is_empty();
        let carries = has_data && renewal != Renewal::Fresh;
        let warm = Box::pin(self.retire(&cold.snapshot, files, renewal, carries)).await?;
        fs::remove_file(self.dev.worktree.state.join(PAUSED))?;

        self.fork(&cold.snapshot, &warm, carries).await
    }

    async fn fork(&mut self, cold: &str, warm: &str, has_data: bool) -> Result<(), Failure> {
        if !has_data {
            data::forget_declared(self.dev)?;
        }
        self.dev.worktree.forget_last_sync()?;
        self.is_unused = true;
        kept::create(self.dev, cold, warm).await
    }

    /// Deletes the machine, once the warm snapshot for the next one is ready. Returns that snapshot.
    async fn retire(
        &self,
        cold: &str,
        files: &Listing,
        renewal: Renewal,
        carries: bool,
    ) -> Result<String, Failure> {
        fs::write(self.dev.worktree.state.join(PAUSED), "")?;
        self.has_paused.set(true);
        self.set_power(PowerAction::Pause).await?;
        let saved = self.save().await?;
        let data = carries.then_some(saved.as_str());

        let mut old = self.describe().await?;
        for _ in 0..ATTEMPTS {
            let warm = self.start(cold, files, renewal, Some(&old), data).await?;
            let earlier = std::mem::replace(&mut old, self.describe().await?);
            if kept::egress(&old) != kept::egress(&earlier) {
                continue;
            }

            // The machine that the user has worked in must remain the previous one.
            if !self.is_unused {
                self.name_previous(&saved).await?;
            }
            kept::remember(self.dev, &old, data)?;
            self.delete().await?;
            return Ok(warm);
        }
        Err(Failure::refused(
            "the machine was not replaced, because its egress policy keeps changing",
            "try again when the policy is final",
        ))
    }

    /// Returns a warm snapshot for the machine that follows `old`.
    async fn start(
        &self,
        cold: &str,
        files: &Listing,
        renewal: Renewal,
        old: Option<&Vm>,
        data: Option<&str>,
    ) -> Result<String, Failure> {
        let egress = kept::users_egress(self.dev, old)?;
        let start = Start {
            cold,
            files,
            purpose: Purpose::Worktree,
            egress: egress.as_ref(),
            data,
        };
        let warm = start.find_or_make(self.dev, renewal).await;
        warm.map_err(|failure| match (&egress, old) {
            (Some(_), Some(_)) => failure.and(
                "the new machine starts with your policy, which `fpagent vm egress .` changes",
            ),
            (Some(_), None) => failure.and(kept::FORGET_HINT),
            (None, _) if data.is_some() && failure.kind != FailureKind::Usage => {
                failure.and("`fpagent dev --fresh` starts without the old machine's data")
            }
            (None, _) => failure,
        })
    }

    /// Returns the id of a new snapshot of the machine.
    async fn save(&self) -> Result<String, Failure> {
        let vm = self.link.vm.clone();
        let name = format!("{vm}-{:.10}", Ulid::generate().to_string().to_lowercase());
        let saved = change!(
            self.reach(),
            snapshots.create_snapshot,
            CreateSnapshotRequest {
                vm: vm,
                name: name,
                message: "before `fpagent dev` replaced it".to_owned(),
                keep: Some(ttl(UNUSED_TTL))
            }
        )?;
        Ok(saved.id)
    }

    async fn name_previous(&self, snapshot: &str) -> Result<(), Failure> {
        let name = self.previous_name();
        with_cluster(self.dev.context, async |cluster| {
            cluster.name(snapshot, &name, None).await
        })
        .await?;
        eprintln!(
            "==> the machine is replaced. Until the next time, `fpagent fork @{name}` gives you the old one"
        );
        Ok(())
    }

    /// The name of the snapshot of the machine that was replaced last.
    fn previous_name(&self) -> String {
        format!("{}-previous", self.link.vm)
    }

    /// Lets that snapshot end with its last fork.
    pub(super) async fn forget_previous(&self) -> Result<(), Failure> {
        with_cluster(self.dev.context, async |cluster| {
            match cluster.snapshot(&self.previous_name()).await? {
                Some(previous) => {
                    cluster
                        .keep(&previous.id, Some(Duration::from_secs(1)))
                        .await
                }
                None => Ok(()),
            }
        })
        .await
    }

    /// Resumes the machine if this command has paused it, and has then failed or was interrupted.
    pub(super) async fn abandon_replacement(&self) -> Result<(), Failure> {
        if !self.has_paused.get() {
            return Ok(());
        }
        let _turn = self.take_turn().await?;
        self.resume_if_paused().await
    }

    /// Also after a replacement that was killed.
    pub(super) async fn resume_if_paused(&self) -> Result<(), Failure> {
        let marker = self.dev.worktree.state.join(PAUSED);
        if !marker.exists() {
            return Ok(());
        }
        match self.describe().await {
            Err(failure) if failure.reason == Reason::NotFound => {}
            Ok(found) if found.power() == proto::v1::PowerState::Paused => {
                self.set_power(PowerAction::Resume).await?
            }
            found => drop(found?),
        }
        Ok(fs::remove_file(marker)?)
    }
}

//! Forks a group: all members are captured at the same instant. The members of each copy start together, or none of
//! them does.
//!
//! Each member has its own operation in the state, which is carried out like a single one, except where members wait
//! for each other. All captures are reported in one log entry, and so are the results of all children. So after an
//! agent has died, the next one finds either all members captured or none, and either all operations open or none.

use std::{collections::BTreeMap, sync::Arc};

use common::host::admission::Need;
use domain::{ChildResult, Content, GroupCaptured, ReportGroup};
use futures::future::{join_all, try_join_all};
use os::failpoint;
use qemu::machine::capture::{AfterCapture, together};
use vms::errors::OperationError;

use super::{
    capture::{PendingReport, capture},
    children::{self, Loaded},
    job::{ChildResults, Job, Services, failed, measure},
    phases::Phase,
    prepare::{ExpectedChildren, Parent, Prepared},
};

pub(super) struct GroupFork<'a> {
    services: &'a Services,
    /// One for each member.
    jobs: &'a [Job<'a>],
    prepared: &'a mut [Prepared],
}

/// The children in one copy of the group, each with the index of its job.
#[derive(Default)]
struct GroupCopy {
    loaded: Vec<(usize, Loaded)>,
    failed: Vec<(usize, ChildResult)>,
}

/// Why a copy of the group does not start.
struct MemberFailure {
    /// The index of the member's job.
    member: usize,
    result: ChildResult,
}

impl MemberFailure {
    fn new(member: usize, problem: &OperationError) -> Self {
        let result = failed(problem);
        Self { member, result }
    }
}

impl<'a> GroupFork<'a> {
    pub fn new(services: &'a Services, jobs: &'a [Job<'a>], prepared: &'a mut [Prepared]) -> Self {
        Self {
            services,
            jobs,
            prepared,
        }
    }

    /// Each step is named after its [`Phase`].
    pub async fn run(mut self) -> Result<(), OperationError> {
        failpoint::reached("group.begun");
        self.admit().await?;

        let (contents, copies) = match self.existing_snapshots() {
            Some(contents) => {
                self.transfer(&contents).await?;
                let copies = self.load(&contents).await?;
                (contents, copies)
            }
            None => {
                let contents = self.capture().await?;
                let report = self.begin_report_of_captures(&contents);
                let copies = self.load(&contents).await?;
                report.committed().await?;
                (contents, copies)
            }
        };
        self.jobs.iter().try_for_each(Job::check_cancelled)?;

        let results = self.start(copies, &contents).await;
        self.report(results).await;
        Ok(())
    }

    /// Checks that this host has room for all members' operations together.
    async fn admit(&self) -> Result<(), OperationError> {
        let mut total = Need::default();
        for need in self.jobs.iter().map(Job::need) {
            total.memory += need.memory;
            total.disk += need.disk;
        }
        Ok(self.services.storage.admit(total).await?)
    }

    fn existing_snapshots(&self) -> Option<Vec<Content>> {
        self.jobs
            .iter()
            .map(|job| job.snapshot.content.clone())
            .collect()
    }

    async fn transfer(&self, contents: &[Content]) -> Result<(), OperationError> {
        for (job, content) in self.jobs.iter().zip(contents) {
            // The files are then kept by the children that use them.
            job.fetch_snapshot(content).await?;
        }
        Ok(())
    }

    /// Captures all members at the same instant. The children's processes start in the meantime.
    async fn capture(&mut self) -> Result<Vec<Content>, OperationError> {
        let members = self.jobs.iter().zip(&mut *self.prepared);
        join_all(members.map(|(job, prepared)| prepare_member(job, prepared))).await;

        let members = self
            .jobs
            .iter()
            .zip(&mut *self.prepared)
            .zip(together(self.jobs.len()));
        let captures = members.map(|((job, prepared), ticket)| {
            capture(job, prepared, AfterCapture::Resume, Some(ticket))
        });
        let mut contents = Vec::new();
        let mut problems = Vec::new();
        for (job, captured) in self.jobs.iter().zip(join_all(captures).await) {
            match captured {
                Ok(content) => contents.push(content),
                Err(problem) => problems.push((job.snapshot.vm.name.clone(), problem)),
            }
        }

        // Prefer the error of the member that failed first over errors that only follow from it.
        match problems
            .into_iter()
            .min_by_key(|(_, problem)| problem.is_by_another())
        {
            None => Ok(contents),
            Some((_, problem)) if problem.is_disk_full() => Err(problem),
            Some((name, problem)) => Err(OperationError::Member {
                name,
                source: Box::new(problem),
            }),
        }
    }

    fn begin_report_of_captures(&self, contents: &[Content]) -> PendingReport {
        failpoint::reached("group.captured");
        let operations = self.jobs.iter().map(|job| job.operation.id);
        let captured = operations.zip(contents.iter().cloned()).collect();

        let cluster = Arc::clone(&self.services.cluster);
        PendingReport(self.services.tasks.spawn(async move {
            let outcome = cluster.report(GroupCaptured { captured }.into()).await;
            failpoint::reached("group.reported");
            outcome
        }))
    }

    /// Loads the children of all members, and groups them by the number of their copy.
    async fn load(
        &mut self,
        contents: &[Content],
    ) -> Result<BTreeMap<u32, GroupCopy>, OperationError> {
        let members = self.jobs.iter().zip(&mut *self.prepared).zip(contents);
        let loading =
            members.map(|((job, prepared), content)| children::load_all(job, prepared, content));
        let batches = try_join_all(loading).await?;
        failpoint::reached("group.loaded");

        let mut copies: BTreeMap<u32, GroupCopy> = BTreeMap::new();
        for (member, batch) in batches.into_iter().enumerate() {
            for child in batch.loaded {
                let copy = copies.entry(child.number).or_default();
                copy.loaded.push((member, child));
            }
            for (number, result) in batch.failures {
                let copy = copies.entry(number).or_default();
                copy.failed.push((member, result));
            }
        }
        Ok(copies)
    }

    /// Starts all copies. Returns the results of each member's children.
    async fn start(
        &self,
        copies: BTreeMap<u32, GroupCopy>,
        contents: &[Content],
    ) -> Vec<ChildResults> {
        self.jobs[0].enter(Phase::Start);
        let starts = copies
            .into_iter()
            .map(|(number, copy)| async move { (number, self.start_copy(copy, contents).await) });
        let started = join_all(starts).await;
        failpoint::reached("group.runs");

        let mut results = vec![Vec::new(); self.jobs.len()];
        for (number, copy) in started {
            for (member, result) in copy {
                results[member].push((number, result));
            }
        }
        results
    }

    /// Starts all children of a copy, or none. Returns the result of each.
    async fn start_copy(&self, copy: GroupCopy, contents: &[Content]) -> Vec<(usize, ChildResult)> {
        let failure = match copy.failed.first() {
            Some((member, result)) => MemberFailure {
                member: *member,
                result: result.clone(),
            },
            None => match self.start_members(&copy.loaded, contents).await {
                Ok(results) => return results,
                Err(failure) => failure,
            },
        };

        let name = &self.jobs[failure.member].snapshot.vm.name;
        let result = ChildResult {
            error: format!("the copy of member {name}: {}", failure.result.error),
            ..failure.result
        };
        let mut results = copy.failed;
        for (member, child) in copy.loaded {
            child.handle.destroy().await;
            results.push((member, result.clone()));
        }
        results
    }

    /// Connects the children of a copy to their network, lets them run, and waits for their identities.
    async fn start_members(
        &self,
        loaded: &[(usize, Loaded)],
        contents: &[Content],
    ) -> Result<Vec<(usize, ChildResult)>, MemberFailure> {
        let plugs = loaded.iter().map(|(member, child)| async move {
            let plugged = plug(&self.jobs[*member], child).await;
            plugged.map_err(|problem| MemberFailure::new(*member, &problem))
        });
        try_join_all(plugs).await?;
        failpoint::reached("group.plugged");

        // Count all guests before the first one starts. Wait for all, because it must be known which ones run.
        let vms = &self.services.vms;
        let identities: Vec<_> = loaded
            .iter()
            .map(|_| vms.pending_identities().one())
            .collect();
        let resumes = loaded
            .iter()
            .map(|(member, child)| child.resume(&self.jobs[*member]));
        let resumed = join_all(resumes).await;

        let mut completions = Vec::new();
        for (((member, child), started), identity) in loaded.iter().zip(resumed).zip(identities) {
            let failure = |problem| MemberFailure::new(*member, &problem);
            let started = started.map_err(failure)?;
            completions.push(async move {
                let result =
                    child.complete(&self.jobs[*member], &contents[*member], started, identity);
                Ok((*member, result.await.map_err(failure)?))
            });
        }
        try_join_all(completions).await
    }

    async fn report(&self, results: Vec<ChildResults>) {
        self.jobs[0].enter(Phase::Report);
        children::expect_requests(&self.jobs[0]);
        results.iter().for_each(|results| measure(results));

        let operations = self.jobs.iter().map(|job| job.operation.id);
        let report = ReportGroup {
            results: operations.zip(results).collect(),
        };
        self.services.cluster.report(report.into()).await;
        failpoint::reached("group.children-reported");
    }
}

async fn prepare_member(job: &Job<'_>, prepared: &mut Prepared) {
    let operation = job.operation;
    if let Some(vm) = operation.vm {
        *prepared = Prepared::new(
            job.services,
            job.state,
            operation.id,
            Parent::Vm(vm),
            ExpectedChildren {
                numbers: job.children(),
                owner: Some(operation.owner.clone()),
            },
            operation.mode,
        )
        .await;
    }
}

/// Connects a child to the network of its group.
async fn plug(job: &Job<'_>, child: &Loaded) -> Result<(), OperationError> {
    let group = job
        .child(child.number)
        .and_then(|vm| vm.group.as_ref())
        .ok_or(OperationError::ChildDeleted)?;
    job.services
        .networks
        .plug(job.state, child.id, &child.handle, group)
        .await
}

//! Forks a group: all members are captured at the same instant. The members of each copy start together, or none of
//! them does.
//!
//! Each member has its own operation in the state, which is carried out like a single one, except where members wait for
//! each other. All captures are reported in one log entry, and so are the results of all children. So after an agent has
//! died, the next one finds either all members captured or none, and either all operations open or none.

use std::{collections::BTreeMap, sync::Arc};

use domain::{ChildResult, Content, GroupCaptured, ReportGroup};
use futures::future::{join_all, try_join_all};
use os::failpoint;
use qemu::machine::capture::{AfterCapture, together};

use super::{
    capture::capture,
    children::{self, Loaded},
    job::{Job, Services, failed, measure},
    phases::Phase,
    prepare::{Parent, Prepared},
};
use crate::{host::admission::Need, vms::errors::OperationError};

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

impl<'a> GroupFork<'a> {
    pub fn new(services: &'a Services, jobs: &'a [Job<'a>], prepared: &'a mut [Prepared]) -> Self {
        Self {
            services,
            jobs,
            prepared,
        }
    }

    pub async fn run(mut self) -> Result<(), OperationError> {
        let (services, jobs) = (self.services, self.jobs);
        failpoint::reached("group.begun");
        let need = jobs
            .iter()
            .map(Job::need)
            .fold(Need::default(), |all, one| Need {
                memory: all.memory + one.memory,
                disk: all.disk + one.disk,
            });
        services.host.admit(need)?;
        let ids: Vec<_> = jobs.iter().map(|job| job.operation.id).collect();
        let known: Option<Vec<_>> = jobs
            .iter()
            .map(|job| job.snapshot.content.clone())
            .collect();
        let mut reporting = None;
        let contents = match known {
            Some(contents) => {
                for (job, content) in jobs.iter().zip(&contents) {
                    // The files are then kept by the children that use them.
                    job.fetch_snapshot(content).await?;
                }
                contents
            }
            None => {
                let contents = self.capture().await?;
                failpoint::reached("group.captured");
                let captured = ids.iter().copied().zip(contents.clone()).collect();
                let cluster = Arc::clone(&services.cluster);
                // The report is sent while the children are being loaded.
                reporting = Some(services.tasks.spawn(async move {
                    let outcome = cluster.report(GroupCaptured { captured }.into()).await;
                    failpoint::reached("group.reported");
                    outcome
                }));
                contents
            }
        };
        let copies = self.load(&contents).await?;
        failpoint::reached("group.loaded");
        if let Some(reporting) = reporting {
            // A refusal means that the operation has already ended.
            reporting.await?.transpose()?;
        }
        jobs.iter().try_for_each(Job::check_cancelled)?;
        jobs[0].enter(Phase::Start);
        let (numbers, copies): (Vec<_>, Vec<_>) = copies.into_iter().unzip();
        let started = join_all(copies.into_iter().map(|copy| self.start(copy, &contents))).await;
        let mut results = vec![Vec::new(); jobs.len()];
        for (number, copy) in numbers.into_iter().zip(started) {
            for (member, result) in copy {
                results[member].push((number, result));
            }
        }
        failpoint::reached("group.runs");
        jobs[0].enter(Phase::Report);
        children::expect_requests(&jobs[0]);
        results.iter().for_each(|results| measure(results));
        let results = ids.into_iter().zip(results).collect();
        services
            .cluster
            .report(ReportGroup { results }.into())
            .await;
        failpoint::reached("group.children-reported");
        Ok(())
    }

    /// Captures all members at the same instant.
    async fn capture(&mut self) -> Result<Vec<Content>, OperationError> {
        // The children's processes start in the meantime.
        let preparing =
            self.jobs
                .iter()
                .zip(&mut *self.prepared)
                .map(|(job, prepared)| async move {
                    if let Some(vm) = job.operation.vm {
                        let (id, mode) = (job.operation.id, job.operation.mode);
                        *prepared = Prepared::new(
                            job.services,
                            job.state,
                            id,
                            Parent::Vm(vm),
                            job.children(),
                            mode,
                        )
                        .await;
                    }
                });
        join_all(preparing).await;
        let members = self
            .jobs
            .iter()
            .zip(&mut *self.prepared)
            .zip(together(self.jobs.len()));
        let captures = members.map(|((job, prepared), ticket)| {
            capture(job, prepared, AfterCapture::Resume, Some(ticket))
        });
        let (mut contents, mut problems) = (Vec::new(), Vec::new());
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

    /// Loads the children of all members, and groups them by the number of their copy.
    async fn load(
        &mut self,
        contents: &[Content],
    ) -> Result<BTreeMap<u32, GroupCopy>, OperationError> {
        let members = self.jobs.iter().zip(&mut *self.prepared).zip(contents);
        let loading =
            members.map(|((job, prepared), content)| children::load(job, prepared, content));
        let mut copies: BTreeMap<u32, GroupCopy> = BTreeMap::new();
        for (member, (loaded, failed)) in try_join_all(loading).await?.into_iter().enumerate() {
            for child in loaded {
                copies
                    .entry(child.number)
                    .or_default()
                    .loaded
                    .push((member, child));
            }
            for (number, result) in failed {
                copies
                    .entry(number)
                    .or_default()
                    .failed
                    .push((member, result));
            }
        }
        Ok(copies)
    }

    /// Starts all children of a copy, or none. Returns the result of each.
    async fn start(&self, copy: GroupCopy, contents: &[Content]) -> Vec<(usize, ChildResult)> {
        let started = match copy.failed.first() {
            Some((member, result)) => Err((*member, result.error.clone())),
            None => self.try_start(&copy.loaded, contents).await,
        };
        let (member, problem) = match started {
            Ok(results) => return results,
            Err(failure) => failure,
        };
        let problem = format!(
            "the copy of member {}: {problem}",
            self.jobs[member].snapshot.vm.name
        );
        let mut results = copy.failed;
        for (member, child) in copy.loaded {
            child.handle.destroy().await;
            results.push((member, failed(problem.clone())));
        }
        results
    }

    /// Connects the children to their network, and starts them. An error names the member that failed.
    async fn try_start(
        &self,
        loaded: &[(usize, Loaded)],
        contents: &[Content],
    ) -> Result<Vec<(usize, ChildResult)>, (usize, String)> {
        let Services { networks, vms, .. } = self.services;
        let plugging = loaded.iter().map(|(member, child)| async move {
            let plug = async {
                let vm = self.jobs[*member].state.vms.get(&child.id);
                let group = vm
                    .and_then(|vm| vm.group.as_ref())
                    .ok_or("it was deleted while it was being made")?;
                networks.plug(child.id, &child.handle, group).await
            };
            plug.await.map_err(|problem| (*member, problem.reason()))
        });
        try_join_all(plugging).await?;
        failpoint::reached("group.plugged");
        let resuming = loaded.iter().map(|(member, child)| {
            // Count all guests before the first one starts.
            let pending = vms.pending_identities().one();
            async move {
                let started = child.resume(&self.jobs[*member]).await;
                Ok((
                    started.map_err(|problem| (*member, problem.reason()))?,
                    pending,
                ))
            }
        });
        // Wait for all members, because it must be known which ones run.
        let resumed = join_all(resuming)
            .await
            .into_iter()
            .collect::<Result<Vec<_>, (usize, String)>>()?;
        let results =
            loaded
                .iter()
                .zip(resumed)
                .map(|((member, child), (started, pending))| async move {
                    let job = &self.jobs[*member];
                    let vm = job
                        .state
                        .vms
                        .get(&child.id)
                        .filter(|_| contents[*member].agent && !child.paused);
                    let pending = vm
                        .inspect(|vm| vms.introduce(job.state, vm, 1))
                        .and(Some(pending));
                    (
                        *member,
                        children::result(job, &child.handle, (child.id, 1), started, pending).await,
                    )
                });
        Ok(join_all(results).await)
    }
}

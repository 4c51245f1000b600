//! Gives the guest of a VM with maxima the processors and the memory that the state names.
//!
//! The host grants memory before the guest plugs it, and takes it back after the guest has ejected it. In between, the
//! grant says that it is changing, so that a later agent, or the node of a fork, repeats the request. The state
//! learns the result, because quotas count what a guest has not given up.

use std::time::Duration;

use client::failure::chain;
use common::cluster::Cluster;
use domain::{ReportSize, Vm, VmId, VmSpec};
use guest::channel::abilities::TooOld;
use guest::channel::{
    check::shown,
    message::{Resize, Resized, request::What},
    mux::Broken,
};
use os::process::ProcessId;
use qemu::memory_slots::{Grant, GuestSize, SLOT_BYTES};
use tokio::time::{Instant, timeout};

use crate::{
    Gone, VmHandle,
    command::{CommandError, VmCommand},
    guest::{Contact, GuestUnreachable},
    launch::guest_size,
    size_status::{Attempt, SizeError},
};

/// How long the guest's agent may be silent before the request.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(25);
/// Time limit for the guest's answer. A hundred emulated forks may be growing at once.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(90);
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
enum Problem {
    #[error("{0}")]
    Refused(String),
    #[error("{0}")]
    SlowKernel(String),
    #[error("{}, or stop the VM and resize it then", TooOld("resizing"))]
    OldAgent,
    #[error("it has not answered within {} s", ANSWER_TIMEOUT.as_secs())]
    TimedOut,
    #[error(transparent)]
    Unreachable(#[from] GuestUnreachable),
    #[error(transparent)]
    Command(#[from] CommandError),
    #[error(transparent)]
    Gone(#[from] Gone),
}

/// Resizes a running guest if necessary. Callers share the result of a recent attempt.
pub async fn apply(cluster: &Cluster, id: VmId, handle: &VmHandle) -> Result<(), SizeError> {
    let status = &handle.attached.size;
    let _turn = status.turn.lock().await;

    let Some(vm) = cluster.state().vms.get(&id).cloned() else {
        return Ok(());
    };
    // Without a process, the VM gets its size at its next start.
    let Some((process, size)) = handle.process().zip(guest_size(&vm.spec)) else {
        return Ok(());
    };

    let attempt = match last_attempt(handle, &vm.spec).filter(Attempt::is_current) {
        Some(attempt) => attempt,
        None => {
            // If this attempt is cancelled and the earlier size is recorded again, the guest may no longer have that size.
            status.last.lock().take_if(|last| last.size != size);
            let change = Change {
                handle,
                process,
                size,
                has_grown: false,
                granted_slots: 0,
            };
            let attempt = change.attempt(&vm.spec).await;
            *status.last.lock() = Some(attempt.clone());
            attempt
        }
    };

    // The turn is still held, so the guest cannot grow before the report.
    if let Some(report) = due_report(&vm, &attempt)
        && let Err(error) = cluster
            .propose(None, report.into(), Instant::now() + REPORT_TIMEOUT)
            .await
    {
        tracing::debug!(vm = %id, %error, "cannot report the size of a guest yet");
    }
    attempt.result
}

/// True if [`apply`] has work to do, and is not running.
pub(super) fn is_due(vm: &Vm, handle: &VmHandle) -> bool {
    let is_open = |attempt: Attempt| !attempt.is_current() || due_report(vm, &attempt).is_some();
    vm.spec.maxima.is_some()
        && last_attempt(handle, &vm.spec).is_none_or(is_open)
        && handle.attached.size.turn.try_lock().is_ok()
}

/// The report to send if the VM counts with less than its guest has, or with more than the guest has confirmed.
fn due_report(vm: &Vm, attempt: &Attempt) -> Option<ReportSize> {
    let counted = vm.counted_size();
    let kept_bytes = match attempt.result {
        Ok(()) if vm.kept_size.is_stated() => 0,
        Err(_)
            if attempt.granted_slots > GuestSize::new(counted.cpus, counted.memory_bytes).slots =>
        {
            u64::from(attempt.granted_slots) * SLOT_BYTES
        }
        Ok(()) | Err(_) => return None,
    };

    Some(ReportSize {
        vm: vm.id,
        generation: vm.generation,
        kept_bytes,
    })
}

/// Says where a guest may have more or less than its size.
pub fn warnings(handle: &VmHandle, spec: &VmSpec) -> Vec<String> {
    let Some(attempt) = last_attempt(handle, spec) else {
        return Vec::new();
    };

    let mut warnings = Vec::from_iter(attempt.result.err().map(|error| error.to_string()));
    if !attempt.are_cpus_enforced {
        warnings.push(format!(
            "its number of CPUs is not enforced, because this host has no cpu controller in cgroup v2: root in the \
             guest can use {}",
            spec.max_cpus()
        ));
    }
    warnings
}

/// The last attempt, if it was for the present process and size.
fn last_attempt(handle: &VmHandle, spec: &VmSpec) -> Option<Attempt> {
    let last = handle.attached.size.last.lock().clone();
    last.filter(|last| {
        Some(last.process) == handle.process() && Some(last.size) == guest_size(spec)
    })
}

/// One attempt.
struct Change<'a> {
    handle: &'a VmHandle,
    process: ProcessId,
    size: GuestSize,
    /// See [`SizeError::has_grown`].
    has_grown: bool,
    /// See [`Attempt::granted_slots`].
    granted_slots: u32,
}

impl Change<'_> {
    async fn attempt(mut self, spec: &VmSpec) -> Attempt {
        let are_cpus_enforced = self.limit_cpus(spec.limits.cpu_percent).await;
        let result = self.run().await.map_err(|problem| SizeError {
            reason: chain(&problem),
            is_refused: matches!(problem, Problem::Refused(_) | Problem::OldAgent),
            has_grown: self.has_grown,
        });

        Attempt {
            process: self.process,
            size: self.size,
            are_cpus_enforced,
            result,
            granted_slots: self.granted_slots,
            ended_at: Instant::now(),
        }
    }

    /// Returns whether the limit is enforced.
    async fn limit_cpus(&self, own_percent: Option<u32>) -> bool {
        let cpus = self.size.cpus;
        let limited = self
            .handle
            .ask(|done| VmCommand::LimitCpus {
                cpus,
                own_percent,
                done,
            })
            .await;
        if let Ok(Err(error)) = &limited {
            tracing::warn!(error = %chain(error), "cannot limit the CPUs of a VM");
        }
        matches!(limited, Ok(Ok(true)))
    }

    async fn run(&mut self) -> Result<(), Problem> {
        let before = self.grant(None).await?;
        if before == Grant::Settled(self.size) {
            return Ok(());
        }
        self.wait_for_contact().await?;

        let slots = before.slots().max(self.size.slots);
        self.has_grown = slots > before.slots();
        self.grant(Some(Grant::Changing { slots })).await?;

        let answer = timeout(ANSWER_TIMEOUT, self.ask_guest()).await;
        let (after, result) = match answer.map_err(|_| Problem::TimedOut)? {
            Ok(answer) if answer.error.is_empty() => (Grant::Settled(self.size), Ok(())),
            Ok(answer) => {
                let slots = answer.slots.min(slots);
                let reason = shown(&answer.error);
                let problem = if answer.has_timed_out {
                    Problem::SlowKernel(reason)
                } else {
                    Problem::Refused(reason)
                };
                (Grant::Changing { slots }, Err(problem))
            }
            Err(GuestUnreachable::Broken(Broken::Failed(reason))) => {
                (before, Err(refusal(&reason)))
            }
            Err(other) => return Err(other.into()),
        };

        self.grant(Some(after)).await?;
        self.has_grown = after.slots() > before.slots();
        result
    }

    async fn grant(&mut self, new: Option<Grant>) -> Result<Grant, Problem> {
        let process = self.process;
        let asked = self
            .handle
            .ask(|done| VmCommand::Grant { process, new, done });
        let grant = asked.await??;
        self.granted_slots = grant.slots();
        Ok(grant)
    }

    async fn wait_for_contact(&self) -> Result<(), GuestUnreachable> {
        let guest = self.handle.guest();
        let mut contact = guest.watch();
        let heard = contact.wait_for(|contact| !matches!(contact, Contact::Silent));
        let _in_time = timeout(CONTACT_TIMEOUT, heard).await.is_ok();
        guest.session().map(drop)
    }

    async fn ask_guest(&self) -> Result<Resized, GuestUnreachable> {
        let GuestSize { cpus, slots } = self.size;
        let stream = self
            .handle
            .guest()
            .open(What::Resize(Resize { cpus, slots }))?;
        Ok(stream.hear().await?.ok_or(Broken::Closed)?)
    }
}

fn refusal(reason: &str) -> Problem {
    if proto::wording::is_unknown_request(reason) {
        return Problem::OldAgent;
    }
    Problem::Refused(shown(reason))
}

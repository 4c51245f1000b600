//! Measures one request for forks.

use std::time::Instant;

use client::{ask, change, failure::Failure, reach::Reach};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use proto::v1::{ForkRequest, ForkResponse, ForkedVm, GetVmRequest};

use super::guest;
use crate::{
    args::bench::Workload,
    views::bench::{Case, CaseView, Times},
};

/// Number of first commands that run at the same time. They share a connection with the renewals of the lease.
const COMMANDS_AT_ONCE: usize = 100;

pub struct Sample {
    fork: ForkResponse,
    /// Time from sending the request until every fork had answered.
    answered_ms: f64,
    /// The sum over the forks.
    private_bytes: u64,
}

impl Sample {
    /// Sends the request, and runs a command in each fork. Fails if any fork does.
    pub async fn take(reach: &Reach, request: ForkRequest) -> Result<Self, Failure> {
        let begun = Instant::now();
        let fork = change!(reach, vms.fork, request)?;
        stream::iter(&fork.children)
            .map(Ok)
            .try_for_each_concurrent(COMMANDS_AT_ONCE, |child| first_command(reach, child))
            .await?;
        let answered_ms = begun.elapsed().as_secs_f64() * 1e3;

        let mut private_bytes = 0;
        for child in &fork.children {
            private_bytes += private_memory(reach, child).await?;
        }

        Ok(Self {
            fork,
            answered_ms,
            private_bytes,
        })
    }

    /// The ids of the forks.
    pub fn forks(&self) -> impl Iterator<Item = &str> {
        self.fork.children.iter().map(|child| child.id.as_str())
    }

    pub async fn delete_forks(&self, reach: &Reach) -> Result<(), Failure> {
        for child in &self.fork.children {
            change!(
                reach,
                vms.delete_vm,
                DeleteVmRequest {
                    vm: child.id.clone(),
                    force: true
                }
            )?;
        }
        Ok(())
    }

    /// Time until the last fork ran.
    fn running_ms(&self) -> f64 {
        self.fork
            .children
            .iter()
            .map(|child| child.running_ms)
            .fold(0.0, f64::max)
    }
}

async fn first_command(reach: &Reach, child: &ForkedVm) -> Result<(), Failure> {
    if !child.error.is_empty() {
        return Err(Failure::refused(
            format!("a fork failed: {}", child.error),
            "",
        ));
    }
    guest::run(reach, &child.id, &["true"]).await.map(drop)
}

async fn private_memory(reach: &Reach, child: &ForkedVm) -> Result<u64, Failure> {
    let request = GetVmRequest {
        vm: child.id.clone(),
    };
    let vm = ask!(reach, vms.get_vm, request.clone())?;

    let Some(memory) = vm.memory_use else {
        return Err(Failure::refused(
            format!("{} did not report the memory of a fork", child.node),
            "`fpagent events` shows whether the fork or the node has failed",
        ));
    };
    Ok(memory.private_bytes)
}

/// Combines one or more samples, each with this number of forks.
pub fn summarize(workload: Workload, case: Case, forks: u32, samples: &[Sample]) -> CaseView {
    let captures = samples
        .iter()
        .filter_map(|sample| sample.fork.capture.as_ref());
    let note = captures
        .clone()
        .map(|capture| &capture.note)
        .find(|note| !note.is_empty());
    let private_bytes: u64 = samples.iter().map(|sample| sample.private_bytes).sum();

    CaseView {
        guest: workload.name(),
        case,
        forks,
        pause_ms: Times::of(captures.map(|capture| capture.pause_ms)),
        running_ms: Times::of(samples.iter().map(Sample::running_ms)),
        answered_ms: Times::of(samples.iter().map(|sample| sample.answered_ms)),
        private_bytes: private_bytes / (u64::from(forks) * samples.len() as u64),
        note: note.cloned().unwrap_or_default(),
    }
}

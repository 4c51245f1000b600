//! Lets a parent share its memory layers with its forks: maps a layer over the pages that the guest has not written
//! since the capture, which frees the parent's own copy of them.
//!
//! This file decides when, and [`job`] does it.

mod job;

use std::{
    future::{pending, poll_fn},
    task::{Context, Poll},
    time::Duration,
};

use futures::FutureExt as _;
use tokio::{
    sync::oneshot,
    time::{Instant, sleep_until},
};

use self::job::Job;
use super::{errors::CaptureError, free::Freeing, guest_memory::GuestMemory};
use crate::{machine::instance::Instance, names::BaseName};

/// Time from the start of a layer's first fork until the layer is shared. The fork answers meanwhile, and the parent
/// shows which pages it keeps writing.
const DELAY: Duration = Duration::from_millis(100);
/// The same for pages that the guest has written again after they were shared.
const REWRITTEN_DELAY: Duration = Duration::from_secs(60);
/// The guest runs for at least this long between two steps.
const STEP_INTERVAL: Duration = Duration::from_millis(20);

/// The result of `Machine::share_layer`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShareStep {
    /// The layer has too few unchanged pages, or the process has reached a limit. The guest was not paused.
    Skipped,
    /// More steps follow.
    Continues,
    /// This was the layer's last step.
    Finished,
}

/// The layers that a machine has written and does not map yet. A restarted agent does not know them.
#[derive(Debug, Default)]
pub(super) struct Sharing {
    /// Layers without a fork on this node. Sharing them would only cost the guest its huge pages.
    unused: Vec<(BaseName, oneshot::Receiver<()>)>,
    /// The latest first.
    passes: Vec<Pass>,
    /// The job under way, and the time of its next step.
    job: Option<(Job, Instant)>,
}

/// A future look at a layer.
#[derive(Debug)]
struct Pass {
    layer: BaseName,
    at: Instant,
    takes_rewritten: bool,
}

impl Sharing {
    /// Call this after a capture that has written `file`.
    pub fn note_capture(&mut self, vm: &Instance, file: BaseName) {
        let Some(map) = &vm.record.captured else {
            return;
        };
        self.unused
            .retain(|(layer, _)| map.position(layer).is_some());

        // The first file is a base.
        if map.position(&file).is_some_and(|position| position > 0) {
            let first_use = vm.engine.layer_use.watch(file.clone());
            self.unused.push((file, first_use));
        }
    }

    /// Waits until a step is due. Cancellation safe.
    pub async fn next_step(&mut self) {
        loop {
            let next_pass = self.passes.last().map(|pass| pass.at);
            let due = self.job.as_ref().map(|(_, at)| *at).or(next_pass);

            let layer = tokio::select! {
                () = until(due) => return,
                layer = poll_fn(|context| self.poll_used(context)) => layer,
            };
            self.schedule(Pass {
                layer,
                at: Instant::now() + DELAY,
                takes_rewritten: false,
            });
        }
    }

    fn poll_used(&mut self, context: &mut Context<'_>) -> Poll<BaseName> {
        let mut unused = self.unused.iter_mut();
        match unused.position(|(_, first_use)| first_use.poll_unpin(context).is_ready()) {
            Some(position) => Poll::Ready(self.unused.swap_remove(position).0),
            None => Poll::Pending,
        }
    }

    fn schedule(&mut self, pass: Pass) {
        let position = self.passes.partition_point(|other| other.at > pass.at);
        self.passes.insert(position, pass);
    }

    /// Performs the next step. After a failure, the guest keeps its copy of the rest of the layer.
    pub async fn step(
        &mut self,
        vm: &mut Instance,
        guest: &GuestMemory,
        freeing: &mut Freeing,
    ) -> Result<ShareStep, CaptureError> {
        let Some((mut job, _)) = self.job.take() else {
            return self.begin(vm, guest, freeing).await;
        };

        let begun = Instant::now();
        freeing.shared.extend(&job.step(vm, guest).await?);
        if job.is_complete() {
            job.finish(vm)?;
            return Ok(ShareStep::Finished);
        }

        // Each pause includes a flush of the disk. However slow that is, the guest keeps most of its time.
        let interval = STEP_INTERVAL.max(2 * begun.elapsed());
        self.job = Some((job, Instant::now() + interval));
        Ok(ShareStep::Continues)
    }

    async fn begin(
        &mut self,
        vm: &mut Instance,
        guest: &GuestMemory,
        freeing: &Freeing,
    ) -> Result<ShareStep, CaptureError> {
        let Some(pass) = self.passes.pop() else {
            return Ok(ShareStep::Skipped);
        };

        let mut pages = job::pages_of(vm, &pass.layer);
        let count = pages.len();
        if !pass.takes_rewritten {
            pages.subtract(&freeing.shared);
        }
        if pages.len() < count {
            self.schedule(Pass {
                layer: pass.layer.clone(),
                at: Instant::now() + REWRITTEN_DELAY,
                takes_rewritten: true,
            });
        }

        let Some(job) = Job::begin(vm, guest, pass.layer, pages).await? else {
            return Ok(ShareStep::Skipped);
        };
        self.job = Some((job, Instant::now()));
        Ok(ShareStep::Continues)
    }
}

/// Waits for a time, or forever.
async fn until(time: Option<Instant>) {
    match time {
        Some(time) => sleep_until(time).await,
        None => pending().await,
    }
}

//! Answers `PullImage`: finds the owner's image, or imports it in a worker and passes on the worker's output.
//! Also answers `ResolveTag`.

use std::{io, path::Path, pin::pin, sync::Arc, time::Duration};

use client::pulled::NamePrefix;
use common::tasks::TaskTracker;
use control::builds::{
    Builds,
    log::{self, BuildLog},
};
use domain::{Actor, State, names};
use futures::{StreamExt as _, stream};
use proto::{
    peer::{WorkerResult, worker_job::Work},
    rpc::Answers,
    v1::{self, PullImageRequest, PullImageResponse, ResolveTagRequest},
};
use tokio::{
    sync::mpsc,
    time::{Instant, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use trust::authority::User;

use crate::{calls::cluster_access::ClusterAccess, convert, errors::ApiError, parts::from_node};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time limit for a query for a digest. Its caller is about to use a template that exists.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(4);
/// Number of lines that may wait for a slow caller.
const BUFFERED_LINES: usize = 256;

type Sender = mpsc::Sender<Result<PullImageResponse, Status>>;

from_node! {
    /// Pulls container images on this node.
    ImagePuller {
        cluster: ClusterAccess,
        builds: Arc<Builds>,
        tasks: TaskTracker,
    }
}

impl ImagePuller {
    /// Returns the lines of progress, and then the image. Dropping the stream ends the import.
    pub(super) async fn pull(
        &self,
        by: Actor,
        user: User,
        request: PullImageRequest,
        deadline: Instant,
    ) -> Result<Answers<PullImageResponse>, ApiError> {
        // A known image must not wait for a worker behind the owner's builds.
        let state = self.cluster.read(deadline).await?;
        if !request.refresh
            && let Some(image) = self.known(&state, &by, &request.reference)
        {
            return Ok(stream::iter([Ok(last_answer(image))]).boxed());
        }

        let (lines, progress) = mpsc::channel(BUFFERED_LINES);
        let puller = self.clone();
        let importing = async move { puller.import(&by, &user, request, &lines).await };
        let task = self.tasks.spawn_on(importing, &self.builds.workers.runtime);

        let result = stream::once(async move { Ok(last_answer(task.await.map_err(failed)??)) });
        Ok(ReceiverStream::new(progress).chain(result).boxed())
    }

    /// Answers `ResolveTag`. A worker asks, so that the owner's egress limit applies.
    pub(super) async fn digest(
        &self,
        user: User,
        request: ResolveTagRequest,
    ) -> Result<String, ApiError> {
        let (lines, _keeps_worker) = mpsc::channel(1);
        let puller = self.clone();
        let work = self.builds.digest_query(request);
        let asking = async move { puller.run_worker(&user, work, &lines).await };
        let task = self.tasks.spawn_on(asking, &self.builds.workers.runtime);

        let ended = timeout(DIGEST_TIMEOUT, task).await;
        let ended = ended.map_err(|_| failed("the registry has not answered in time"))?;
        let result = ended.map_err(failed)?.map_err(failed)?;
        if result.digest.is_empty() {
            return Err(failed(result.error));
        }
        Ok(result.digest)
    }

    /// The owner's newest image of a reference, unless only offline nodes have it.
    fn known(&self, state: &State, by: &Actor, reference: &str) -> Option<v1::Image> {
        let prefix = NamePrefix::of_reference(reference);
        let newest = state
            .images
            .values()
            .filter(|image| image.ownership.owner == by.owner && prefix.matches(&image.name))
            .max_by_key(|image| image.created_at)?;

        let online = self.cluster.heartbeats.online();
        let is_reachable =
            newest.is_in_bucket || online.is_none_or(|online| !online.is_disjoint(&newest.nodes));
        is_reachable.then(|| convert::image(state, by, newest))
    }

    async fn import(
        &self,
        by: &Actor,
        user: &User,
        request: PullImageRequest,
        lines: &Sender,
    ) -> Result<v1::Image, ApiError> {
        let result = self
            .run_worker(user, self.builds.image_pull(request), lines)
            .await
            .map_err(failed)?;
        if result.image.is_empty() {
            return Err(failed(result.error));
        }

        let state = self.cluster.state();
        let image = names::image(&state, by, &result.image)?;
        Ok(convert::image(&state, by, image))
    }

    async fn run_worker(
        &self,
        user: &User,
        work: Work,
        lines: &Sender,
    ) -> io::Result<WorkerResult> {
        let workers = &self.builds.workers;
        let folder = workers.files.new_work_folder()?;
        let path = folder.path().join("log");
        let log = BuildLog::create(&path)?;

        let mut running = pin!(workers.run(user, work, Vec::new(), &log, lines.closed()));
        let mut offset = 0;
        loop {
            let ended = timeout(POLL_INTERVAL, &mut running).await;
            offset += send_lines(&path, offset, lines);
            if let Ok(result) = ended {
                return result;
            }
        }
    }
}

/// Sends the log's lines after `offset`, and returns their number. Neither waits nor fails: the worker must be served
/// until it has ended.
fn send_lines(path: &Path, offset: u32, lines: &Sender) -> u32 {
    let new = log::read(path, offset, lines.capacity()).unwrap_or_default();
    let count = new.len() as u32;
    for line in new {
        let _caller_may_be_gone = lines.try_send(Ok(PullImageResponse {
            progress: line.text,
            image: None,
        }));
    }
    count
}

fn last_answer(image: v1::Image) -> PullImageResponse {
    PullImageResponse {
        progress: String::new(),
        image: Some(image),
    }
}

fn failed(error: impl std::fmt::Display) -> ApiError {
    ApiError::WorkFailed(format!("cannot pull the image: {error}"))
}

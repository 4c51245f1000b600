//! Exports, imports, pushes and pulls snapshots, and pulls container images.

mod command;
mod export;
mod image_files;
mod import;
mod pull_image;

use std::sync::Arc;

use common::tasks::TaskTracker;
use control::builds::{
    Builds,
    log::{self, BuildLog},
    workers::user_for,
};
use domain::names;
use futures::StreamExt as _;
use proto::{
    peer::worker_job::Work,
    rpc::Answers,
    v1::{
        ExportSnapshotRequest, ExportSnapshotResponse, ImportSnapshotRequest,
        ImportSnapshotResponse, PullImageRequest, PullImageResponse, PullSnapshotRequest,
        PushSnapshotRequest, RegistryTransfer, ResolveTagRequest, ResolveTagResponse,
        archive_service_server::ArchiveService,
    },
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status, Streaming};
use trust::{audit, authority::User};

use self::{
    export::Exporter,
    import::{ImportCall, SnapshotImporter},
    pull_image::ImagePuller,
};
use crate::{
    calls::{
        call::{asked, author, requester, role},
        carry::first,
        cluster_access::ClusterAccess,
    },
    errors::{ApiError, invalid},
    parts::from_node,
};

from_node! {
    /// Implements `ArchiveService`.
    ArchiveApi {
        cluster: ClusterAccess,
        exporter: Exporter,
        importer: SnapshotImporter,
        puller: ImagePuller,
        builds: Arc<Builds>,
        tasks: TaskTracker,
        cancel: CancellationToken,
    }
}

impl ArchiveService for ArchiveApi {
    async fn export_snapshot(
        &self,
        request: Request<ExportSnapshotRequest>,
    ) -> Result<Answers<ExportSnapshotResponse>, Status> {
        let (by, deadline) = asked(&request)?;
        audit::about(|| format!("snapshot {}", request.get_ref().snapshot));
        self.cluster
            .read_history(&by, &request.get_ref().snapshot, deadline)
            .await?;
        Ok(self.exporter.export(&by, request.into_inner()).await?)
    }

    async fn import_snapshot(
        &self,
        request: Request<Streaming<ImportSnapshotRequest>>,
    ) -> Result<Answers<ImportSnapshotResponse>, Status> {
        let (by, deadline) = asked(&request)?;
        let author = author(&request);
        let mut requests = request.into_inner();
        let first = first(&mut requests).await?;
        audit::about(|| format!("snapshot {}", first.name));
        check_optional_name(&first.name)?;
        self.cluster.read(deadline).await?;

        let (answers, answered) = mpsc::channel(2);
        let importer = self.importer.clone();
        let call = ImportCall {
            by,
            author,
            first,
            requests,
            answers: answers.clone(),
        };

        // A task of its own: the files must stay protected until the state has them, even if the caller leaves.
        let importing = async move {
            let _caller_may_be_gone = answers
                .send(importer.import(call).await.map_err(Status::from))
                .await;
        };
        self.tasks.spawn_on(
            self.cancel.clone().run_until_cancelled_owned(importing),
            &self.builds.workers.runtime,
        );
        Ok(ReceiverStream::new(answered).boxed())
    }

    async fn push_snapshot(
        &self,
        request: Request<PushSnapshotRequest>,
    ) -> Result<RegistryTransfer, Status> {
        let (by, deadline) = asked(&request)?;
        let user = worker_user(&request)?;
        let request = request.into_inner();
        audit::about(|| format!("snapshot {} to {}", request.snapshot, request.reference));
        names::snapshot(&*self.cluster.read(deadline).await?, &by, &request.snapshot)
            .map_err(ApiError::from)?;
        self.in_worker(user, Work::Push(request)).await
    }

    async fn pull_snapshot(
        &self,
        request: Request<PullSnapshotRequest>,
    ) -> Result<RegistryTransfer, Status> {
        let user = worker_user(&request)?;
        let request = request.into_inner();
        audit::about(|| format!("snapshot from {}", request.reference));
        check_optional_name(&request.name)?;
        check_reference(&request.reference)?;
        self.in_worker(user, Work::Pull(request)).await
    }

    async fn pull_image(
        &self,
        request: Request<PullImageRequest>,
    ) -> Result<Answers<PullImageResponse>, Status> {
        let (by, deadline) = asked(&request)?;
        let user = worker_user(&request)?;
        let request = request.into_inner();
        audit::about(|| format!("image from {}", request.reference));
        check_reference(&request.reference)?;

        let answers = self.puller.pull(by, user, request, deadline).await?;
        Ok(answers)
    }

    async fn resolve_tag(
        &self,
        request: Request<ResolveTagRequest>,
    ) -> Result<ResolveTagResponse, Status> {
        let user = worker_user(&request)?;
        let request = request.into_inner();
        audit::about(|| format!("tag {}", request.reference));
        check_reference(&request.reference)?;

        let digest = self.puller.digest(user, request).await?;
        Ok(ResolveTagResponse { digest })
    }
}

/// The user as whom a worker does the work of a request.
fn worker_user<T>(request: &Request<T>) -> Result<User, Status> {
    let (by, _) = asked(request)?;
    let caller = role(request).and_then(requester);
    Ok(user_for(&by.owner, caller.as_ref()))
}

impl ArchiveApi {
    /// Runs a transfer in a worker, which ends if the caller leaves.
    async fn in_worker(&self, user: User, work: Work) -> Result<RegistryTransfer, Status> {
        let builds = Arc::clone(&self.builds);
        let caller_left = CancellationToken::new();
        let _cancels = caller_left.clone().drop_guard();

        let transfer = async move {
            let folder = builds.workers.files.new_work_folder()?;
            let path = folder.path().join("log");
            let result = builds
                .workers
                .run(
                    &user,
                    work,
                    Vec::new(),
                    &BuildLog::create(&path)?,
                    caller_left.cancelled(),
                )
                .await?;
            let warning = log::read(&path, 0, 100)?
                .pop()
                .map(|line| format!(" ({})", line.text))
                .unwrap_or_default();
            result
                .transfer
                .ok_or_else(|| std::io::Error::other(result.error + &warning))
        };

        let done = self
            .tasks
            .spawn_on(transfer, &self.builds.workers.runtime)
            .await
            .unwrap_or_else(|panic| Err(panic.into()));
        Ok(done.map_err(|error| ApiError::WorkFailed(error.to_string()))?)
    }
}

fn check_optional_name(name: &str) -> Result<(), ApiError> {
    match name {
        "" => Ok(()),
        _ => Ok(names::check_name("name", name)?),
    }
}

fn check_reference(reference: &str) -> Result<(), ApiError> {
    let is_plain = reference
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"._-/:@".contains(&byte));
    if !(1..=512).contains(&reference.len()) || !is_plain || reference.contains("..") {
        return Err(invalid("reference", "must be REGISTRY/NAME:TAG"));
    }
    Ok(())
}

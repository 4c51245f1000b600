//! The files of volumes without a VM: implements `VolumeContentService`.
//!
//! The node that takes a call is a client of the volume's confined server, like a guest. It opens no file itself.

mod answers;
mod copy_in;
mod copy_out;
mod entry;
mod files;
mod part;
mod path;
mod session;
mod small_files;
mod walk;

use std::{sync::Arc, time::Duration};

use common::tasks::TaskTracker;
use domain::{
    Actor,
    VolumeAccess::{self, ReadOnly, ReadWrite},
    names,
};
use futures::StreamExt as _;
use proto::{
    rpc::Answers,
    v1::{
        CopyInRequest, CopyInResponse, CopyOutRequest, CopyOutResponse, CreateFolderRequest,
        ListFolderRequest, ListFolderResponse, ReadFileRequest, ReadFileResponse,
        RemovePathRequest, RemovePathResponse, StatPathRequest, UpdatePathRequest, VolumeEntry,
        WriteFileRequest, volume_content_service_server::VolumeContentService,
    },
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep},
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status, Streaming};
use trust::audit;
use vms::volumes::{Client, VolumeError, Volumes};

use self::{
    answers::AnswerSender,
    path::LastLink,
    session::{Grant, Session},
    small_files::SmallFiles,
    walk::Walk,
};
use crate::{
    calls::{call::asked, carry::first, cluster_access::ClusterAccess},
    errors::{ApiError, volume_status},
    parts::from_node,
    services::guest::copy::{start_in, start_out},
};

/// How long a call waits for a volume that moves, or whose node is away.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const CONNECT_PAUSE: Duration = Duration::from_millis(250);
/// Number of answers that are buffered for a slow caller.
const ANSWERS: usize = 4;

from_node! {
    /// Implements `VolumeContentService`.
    VolumeContentApi {
        cluster: ClusterAccess,
        volumes: Arc<Volumes>,
        cancel: CancellationToken,
        tasks: TaskTracker,
    }
}

impl VolumeContentService for VolumeContentApi {
    async fn stat_path(&self, request: Request<StatPathRequest>) -> Result<VolumeEntry, Status> {
        let StatPathRequest { volume, path } = request.get_ref();
        let session = self.connect(asked(&request)?, volume, ReadOnly).await?;
        let entry = path::find(&session, path.as_bytes(), LastLink::Itself).await?;
        Ok(session.describe(&entry).await?)
    }

    async fn list_folder(
        &self,
        request: Request<ListFolderRequest>,
    ) -> Result<Answers<ListFolderResponse>, Status> {
        let ListFolderRequest {
            volume,
            path,
            depth,
        } = request.get_ref();
        let session = self.connect(asked(&request)?, volume, ReadOnly).await?;
        let folder = path::find(&session, path.as_bytes(), LastLink::Target).await?;
        folder.check_folder()?;

        let walk = Walk::new(&folder, *depth as usize);
        Ok(self.stream(|answers| files::list(session, walk, answers)))
    }

    async fn read_file(
        &self,
        request: Request<ReadFileRequest>,
    ) -> Result<Answers<ReadFileResponse>, Status> {
        let caller = asked(&request)?;
        let ReadFileRequest {
            volume,
            path,
            offset,
            limit,
        } = request.into_inner();
        let session = self.connect(caller, &volume, ReadOnly).await?;
        let file = files::open(&session, &path).await?;

        let end = if limit == 0 {
            u64::MAX
        } else {
            offset.saturating_add(limit)
        };
        Ok(self.stream(|answers| files::read(session, file, offset..end, answers)))
    }

    async fn write_file(
        &self,
        request: Request<Streaming<WriteFileRequest>>,
    ) -> Result<VolumeEntry, Status> {
        let caller = asked(&request)?;
        let mut inputs = request.into_inner();
        let start = first(&mut inputs).await?;
        let session = self.connect(caller, &start.volume, ReadWrite).await?;

        let mut written = self.stream(|answers| async move {
            answers
                .send(files::write(session, start, inputs).await?)
                .await
        });
        written.next().await.ok_or_else(stopping)?
    }

    async fn create_folder(
        &self,
        request: Request<CreateFolderRequest>,
    ) -> Result<VolumeEntry, Status> {
        let session = self
            .connect(asked(&request)?, &request.get_ref().volume, ReadWrite)
            .await?;
        Ok(files::create_folder(&session, request.get_ref()).await?)
    }

    async fn update_path(
        &self,
        request: Request<UpdatePathRequest>,
    ) -> Result<VolumeEntry, Status> {
        let session = self
            .connect(asked(&request)?, &request.get_ref().volume, ReadWrite)
            .await?;
        Ok(files::update(&session, request.get_ref()).await?)
    }

    async fn remove_path(
        &self,
        request: Request<RemovePathRequest>,
    ) -> Result<RemovePathResponse, Status> {
        let session = self
            .connect(asked(&request)?, &request.get_ref().volume, ReadWrite)
            .await?;
        files::remove(&session, request.get_ref()).await?;
        Ok(RemovePathResponse {})
    }

    async fn copy_in(
        &self,
        request: Request<Streaming<CopyInRequest>>,
    ) -> Result<Answers<CopyInResponse>, Status> {
        let caller = asked(&request)?;
        let mut inputs = request.into_inner();
        let start = start_in(first(&mut inputs).await?)?;
        let session = self.connect(caller, &start.vm, ReadWrite).await?;
        let (api, grant) = (self.clone(), session.grant().clone());
        let small_files = SmallFiles::new(Box::new(move || {
            let (api, grant) = (api.clone(), grant.clone());
            Box::pin(async move {
                let started = api
                    .start_session(grant, false, Instant::now() + CONNECT_TIMEOUT)
                    .await;
                started.map_err(|status| ApiError::VolumeUnavailable(status.message().to_owned()))
            })
        }));
        Ok(self.stream(|answers| copy_in::receive(session, small_files, start, inputs, answers)))
    }

    async fn copy_out(
        &self,
        request: Request<Streaming<CopyOutRequest>>,
    ) -> Result<Answers<CopyOutResponse>, Status> {
        let caller = asked(&request)?;
        let mut inputs = request.into_inner();
        let start = start_out(first(&mut inputs).await?)?;
        let session = self.connect(caller, &start.vm, ReadOnly).await?;
        Ok(self.stream(|answers| copy_out::send(session, start.path, inputs, answers)))
    }
}

impl VolumeContentApi {
    async fn connect(
        &self,
        (by, deadline): (Actor, Instant),
        name: &str,
        access: VolumeAccess,
    ) -> Result<Session, Status> {
        audit::about(|| format!("volume {name}"));
        let state = self.cluster.read(deadline).await?;
        let volume = names::volume(&state, &by, name).map_err(ApiError::from)?;
        if volume.is_lost() {
            return Err(volume_status(VolumeError::Lost));
        }

        // Read-only connections have their own limit. Callers who may write stay out of it, even when they read.
        let read_only = access.is_read_only() && volume.access_of(&by) != Some(ReadWrite);
        let grant = Grant {
            cluster: self.cluster.clone(),
            by,
            volume: volume.id,
            access,
        };
        grant.check()?;

        let deadline = deadline.min(Instant::now() + CONNECT_TIMEOUT);
        self.start_session(grant, read_only, deadline).await
    }

    async fn start_session(
        &self,
        grant: Grant,
        read_only: bool,
        deadline: Instant,
    ) -> Result<Session, Status> {
        loop {
            let client = Client::Api { read_only };
            match self.volumes.connect(grant.volume, client).await {
                Err(error) if error.is_temporary() && Instant::now() + CONNECT_PAUSE < deadline => {
                    sleep(CONNECT_PAUSE).await
                }
                connection => {
                    return Ok(Session::start(connection.map_err(volume_status)?, grant).await?);
                }
            }
        }
    }

    /// Runs a call in a task of its own, so that it can remove a partial file after its caller is gone.
    fn stream<A, F>(&self, work: impl FnOnce(AnswerSender<A>) -> F) -> Answers<A>
    where
        A: Send + 'static,
        F: Future<Output = Result<(), ApiError>> + Send + 'static,
    {
        let (sender, receiver) = mpsc::channel(ANSWERS);
        let work = Box::pin(work(AnswerSender(sender)));
        let task = self
            .tasks
            .spawn(self.cancel.clone().run_until_cancelled_owned(work));

        // A stream that was cut short must never look complete.
        let ending = futures::stream::once(task).filter_map(|joined| async {
            let outcome = joined.ok().flatten().unwrap_or_else(|| Err(stopping()));
            outcome.err().map(|error| Err(Status::from(error)))
        });
        ReceiverStream::new(receiver).map(Ok).chain(ending).boxed()
    }
}

fn stopping() -> ApiError {
    ApiError::VolumeUnavailable("the agent has ended the call".to_owned())
}

//! The calls about a build that only its node can answer. Other nodes forward them.

use std::{collections::BTreeSet, future::ready, io, path::PathBuf, sync::Arc, time::Duration};

use common::{blocking::blocking, cluster::peers::PeerClient, tasks::TaskTracker};
use control::builds::{
    Builds, build_message,
    files::{BuildFiles, MAX_ARCHIVES},
    log,
};
use domain::{Actor, AdvanceBuild, Build, BuildState, names};
use futures::{FutureExt as _, Stream, StreamExt as _, stream};
use proto::v1::{
    self, ReadBuildRequest, ReadBuildResponse, StartBuildRequest, UploadArchiveRequest,
    UploadArchiveResponse, build_step::Action, start_build_request::Base,
};
use tokio::{
    io::AsyncWriteExt as _,
    time::{Instant, timeout},
};
use tonic::{Request, Response, Status, Streaming};
use trust::audit;

use crate::{
    calls::{
        call::deadline,
        carry::{cut, first},
        cluster_access::ClusterAccess,
        disk_space::has_room,
    },
    errors::{ApiError, invalid},
    parts::from_node,
};

const MAX_STEPS: usize = 1000;
const MAX_IMAGES: usize = 1000;
const MAX_LINES: u32 = 1000;
/// Time limit for another node's answer with a log.
const LOG_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes of an upload between two checks of the owner's limit.
const CHECKED_EVERY: usize = 16 << 20;

from_node! {
    /// Answers or forwards these calls.
    BuildNode {
        cluster: ClusterAccess,
        builds: Arc<Builds>,
        tasks: TaskTracker,
    }
}

impl BuildNode {
    async fn find(
        &self,
        by: &Actor,
        build: &str,
        deadline: Instant,
    ) -> Result<Arc<Build>, ApiError> {
        audit::about(|| format!("build {build}"));
        Ok(Arc::clone(names::build(
            &*self.cluster.read(deadline).await?,
            by,
            build,
        )?))
    }

    async fn forward<T, F>(
        &self,
        build: &Build,
        call: impl FnOnce(PeerClient) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let state = self.cluster.state();
        let client = self.cluster.stream_client_of(build.node).await?;
        call(client)
            .await
            .map(Response::into_inner)
            .map_err(|status| cut(status, &state.node_name(build.node)))
    }

    fn archive(&self, build: &Build, name: &str) -> Result<PathBuf, ApiError> {
        let path = self.builds.workers.files.archive(&build.owner, name);
        path.ok_or_else(|| invalid("archive", "must be 1 to 128 letters and digits"))
    }

    pub(crate) async fn upload(
        &self,
        by: &Actor,
        request: Request<Streaming<UploadArchiveRequest>>,
    ) -> Result<UploadArchiveResponse, Status> {
        let deadline = deadline(&request);
        let mut rest = request.into_inner();
        let mut first = first(&mut rest).await?;
        let build = self.find(by, &first.build, deadline).await?;
        let path = self.archive(&build, &first.archive)?;
        first.build = build.id.to_string();

        let parts = until_error(first, rest);
        if build.node != self.cluster.here() {
            return self
                .forward(&build, |mut node| {
                    async move { node.upload_archive(parts).await }.boxed()
                })
                .await;
        }

        self.store(&build.owner, parts, path.clone()).await?;
        Ok(UploadArchiveResponse {
            present: BuildFiles::touch(&path),
        })
    }

    async fn store(
        &self,
        owner: &str,
        mut parts: impl Stream<Item = UploadArchiveRequest> + Unpin,
        path: PathBuf,
    ) -> Result<(), ApiError> {
        let files = &self.builds.workers.files;
        let (file, temporary) = files
            .begin_upload(owner)
            .map_err(store_failed)?
            .into_parts();
        let mut file = tokio::fs::File::from_std(file);

        let mut unchecked = 0;
        while let Some(part) = parts.next().await {
            has_room(&self.builds.workers.host)?;
            file.write_all(&part.chunk).await.map_err(store_failed)?;

            unchecked += part.chunk.len();
            if unchecked > CHECKED_EVERY || part.complete {
                unchecked = 0;
                if files.archive_bytes(owner) > MAX_ARCHIVES {
                    let limit = units::show_size(MAX_ARCHIVES);
                    return Err(invalid(
                        "archive",
                        &format!(
                            "an owner may upload {limit} to a node in a day: put large files into the image"
                        ),
                    ));
                }
            }

            if part.complete {
                file.flush()
                    .await
                    .and(file.sync_data().await)
                    .map_err(store_failed)?;
                return temporary
                    .persist(path)
                    .map_err(|error| store_failed(error.error));
            }
        }
        Ok(())
    }

    pub(crate) async fn start(
        &self,
        by: &Actor,
        request: Request<StartBuildRequest>,
    ) -> Result<v1::Build, Status> {
        let deadline = deadline(&request);
        let mut recipe = request.into_inner();
        let build = self.find(by, &recipe.build, deadline).await?;
        recipe.build = build.id.to_string();
        if build.node != self.cluster.here() {
            return self
                .forward(&build, async |mut node| node.start_build(recipe).await)
                .await;
        }

        let id = recipe.build.clone();
        if !build.has_ended() {
            let archives = self.check(&build, &recipe)?;
            let command = AdvanceBuild {
                build: id.clone(),
                to: BuildState::Running,
            }
            .into();
            self.cluster
                .change_repeatable(by, command, deadline)
                .await?;
            self.tasks.spawn_on(
                Arc::clone(&self.builds).run(build, recipe, archives),
                &self.builds.workers.runtime,
            );
        }

        let build = self.find(by, &id, deadline).await?;
        Ok(build_message(&self.cluster.state(), &build))
    }

    /// Refuses an incomplete recipe. Returns its archives.
    fn check(&self, build: &Build, recipe: &StartBuildRequest) -> Result<Vec<PathBuf>, ApiError> {
        if recipe.base.is_none() {
            return Err(invalid("base", "name an image or a template"));
        }
        if recipe.steps.len() > MAX_STEPS {
            return Err(invalid("steps", &format!("must be at most {MAX_STEPS}")));
        }

        let mut archives = BTreeSet::new();
        if let Some(Base::Project(project)) = &recipe.base {
            if recipe.login.is_some()
                || !recipe.steps.is_empty()
                || !recipe.start_command.is_empty()
            {
                return Err(invalid(
                    "project",
                    "takes no login, steps and start command",
                ));
            }
            if project.images.len() > MAX_IMAGES {
                return Err(invalid("images", &format!("must be at most {MAX_IMAGES}")));
            }
            for name in project.images.values().chain([&project.archive]) {
                archives.insert(self.uploaded(build, name, "project", "the project")?);
            }
        }

        for step in &recipe.steps {
            if let Some(Action::Copy(copy)) = &step.action {
                let source = names::shown(&copy.source).to_string();
                archives.insert(self.uploaded(build, &copy.archive, "steps", &source)?);
            }
        }
        Ok(archives.into_iter().collect())
    }

    /// Returns the path of an archive that the request's `field` needs for `purpose`.
    fn uploaded(
        &self,
        build: &Build,
        name: &str,
        field: &'static str,
        purpose: &str,
    ) -> Result<PathBuf, ApiError> {
        let path = self.archive(build, name)?;
        if !BuildFiles::touch(&path) {
            return Err(invalid(
                field,
                &format!("the files for {purpose} were not uploaded"),
            ));
        }
        Ok(path)
    }

    pub(crate) async fn read(
        &self,
        by: &Actor,
        request: Request<ReadBuildRequest>,
    ) -> Result<ReadBuildResponse, Status> {
        let deadline = deadline(&request);
        let mut request = request.into_inner();
        let build = self.find(by, &request.build, deadline).await?;
        request.build = build.id.to_string();

        let lines = if build.node == self.cluster.here() {
            let limit = if (1..MAX_LINES).contains(&request.limit) {
                request.limit
            } else {
                MAX_LINES
            };
            let path = self.builds.workers.files.log(build.id);
            blocking(move || log::read(&path?, request.offset, limit as usize))
                .await
                .map_err(|error| error.to_string())
        } else {
            match timeout(
                LOG_TIMEOUT,
                self.forward(&build, async |mut node| node.read_build(request).await),
            )
            .await
            {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(status)) => Err(status.message().to_owned()),
                Err(_) => Err("the build's node does not answer".to_owned()),
            }
        };

        Ok(ReadBuildResponse {
            build: Some(build_message(&self.cluster.state(), &build)),
            log_problem: lines.as_ref().err().cloned().unwrap_or_default(),
            lines: lines.unwrap_or_default(),
        })
    }
}

/// The parts of an upload. A broken stream ends without `complete`.
fn until_error(
    first: UploadArchiveRequest,
    rest: Streaming<UploadArchiveRequest>,
) -> impl Stream<Item = UploadArchiveRequest> + Send + Unpin + 'static {
    stream::iter([first]).chain(rest.scan((), |(), part| ready(part.ok())))
}

fn store_failed(error: io::Error) -> ApiError {
    ApiError::WorkFailed(format!("cannot store the archive: {error}"))
}

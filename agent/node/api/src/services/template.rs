//! Templates: records and cancels their builds, and moves their tags.

pub(crate) mod build_node;

use std::sync::Arc;

use common::host::Host;
use control::{
    builds::{build_message, placement},
    node::Settings,
};
use domain::{
    Actor, AdvanceBuild, BuildId, BuildSpec, BuildState, CreateBuild, DEFAULT_TAG, DeleteTemplate,
    NodeId, Requester, Response as Outcome, Size, TagTemplate, names,
};
use proto::v1::{
    Build, CancelBuildRequest, CreateBuildRequest, DeleteTemplateRequest, DeleteTemplateResponse,
    ListBuildsRequest, ListBuildsResponse, ReadBuildRequest, ReadBuildResponse, Snapshot,
    StartBuildRequest, TagTemplateRequest, UploadArchiveRequest, UploadArchiveResponse,
    template_service_server::TemplateService,
};
use tonic::{Request, Status, Streaming};
use ulid::Ulid;

use self::build_node::BuildNode;
use super::snapshot::SnapshotApi;
use crate::{
    calls::{
        call::{asked, for_owner, request_key, requester, role, unexpected},
        cluster_access::ClusterAccess,
    },
    errors::{ApiError, invalid},
    parts::from_node,
};

/// The default size of a template, as with E2B.
const DEFAULT_SIZE: Size = Size {
    cpus: 2,
    memory_bytes: 1 << 30,
};
/// Limits for the free space on a template's disk.
const MIN_FREE_BYTES: u64 = 10 << 30;
const MAX_FREE_BYTES: u64 = 1 << 40;

from_node! {
    /// Implements `TemplateService`.
    TemplateApi {
        cluster: ClusterAccess,
        host: Arc<Host>,
        settings: Arc<Settings>,
        builds: BuildNode,
        snapshots: SnapshotApi,
    }
}

impl TemplateService for TemplateApi {
    async fn create_build(&self, request: Request<CreateBuildRequest>) -> Result<Build, Status> {
        let (by, deadline) = asked(&request)?;
        let requester = role(&request).and_then(requester);
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);
        if request.free_bytes > MAX_FREE_BYTES {
            return Err(invalid("freeBytes", "must be at most 1 TiB").into());
        }

        let is_everywhere = request.all_nodes || self.settings.templates_on_all_nodes;
        let command = CreateBuild {
            id: BuildId(Ulid::generate().0),
            node: self.node_for(&by.owner, &request.template),
            spec: build_spec(request, requester, is_everywhere),
        };
        self.build_message(
            &by,
            self.cluster
                .change(&by, key, command.into(), deadline)
                .await?,
        )
    }

    async fn upload_archive(
        &self,
        request: Request<Streaming<UploadArchiveRequest>>,
    ) -> Result<UploadArchiveResponse, Status> {
        let (by, _) = asked(&request)?;
        self.builds.upload(&by, request).await
    }

    async fn start_build(&self, request: Request<StartBuildRequest>) -> Result<Build, Status> {
        self.builds.start(&asked(&request)?.0, request).await
    }

    async fn read_build(
        &self,
        request: Request<ReadBuildRequest>,
    ) -> Result<ReadBuildResponse, Status> {
        self.builds.read(&asked(&request)?.0, request).await
    }

    async fn list_builds(
        &self,
        request: Request<ListBuildsRequest>,
    ) -> Result<ListBuildsResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let state = self.cluster.read(deadline).await?;
        let seen = state.builds.values().filter(|build| by.sees(&build.owner));
        Ok(ListBuildsResponse {
            builds: seen.map(|build| build_message(&state, build)).collect(),
        })
    }

    async fn cancel_build(&self, request: Request<CancelBuildRequest>) -> Result<Build, Status> {
        let (by, deadline) = asked(&request)?;
        let command = AdvanceBuild {
            build: request.into_inner().build,
            to: BuildState::Cancelled,
        }
        .into();
        self.build_message(
            &by,
            self.cluster
                .change_repeatable(&by, command, deadline)
                .await?,
        )
    }

    async fn tag_template(&self, request: Request<TagTemplateRequest>) -> Result<Snapshot, Status> {
        let (by, deadline) = asked(&request)?;
        let key = request_key(request.get_ref(), |request| &mut request.request_id);
        let TagTemplateRequest {
            snapshot,
            template,
            tags,
            ..
        } = request.into_inner();
        let command = TagTemplate {
            snapshot,
            template,
            tags,
        }
        .into();
        match self.cluster.change(&by, key, command, deadline).await? {
            Outcome::Snapshot(id) => Ok(self
                .snapshots
                .named_snapshot_message(&by, id, deadline)
                .await?),
            other => Err(unexpected(other).into()),
        }
    }

    async fn delete_template(
        &self,
        request: Request<DeleteTemplateRequest>,
    ) -> Result<DeleteTemplateResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let key = request_key(request.get_ref(), |request| &mut request.request_id);
        let DeleteTemplateRequest {
            template,
            tags,
            owner,
            ..
        } = request.into_inner();
        let command = DeleteTemplate { template, tags }.into();
        self.cluster
            .change(&for_owner(by, &owner)?, key, command, deadline)
            .await?;
        Ok(DeleteTemplateResponse {})
    }
}

impl TemplateApi {
    fn node_for(&self, owner: &str, template: &str) -> NodeId {
        let online = self.cluster.candidates(self.host.room());
        placement::choose(&self.cluster.state(), online, owner, template)
            .unwrap_or(self.cluster.here())
    }

    fn build_message(&self, by: &Actor, outcome: Outcome) -> Result<Build, Status> {
        let Outcome::Build(id) = outcome else {
            return Err(unexpected(outcome).into());
        };
        let state = self.cluster.state();
        let build = names::build(&state, by, &id.to_string()).map_err(ApiError::from)?;
        Ok(build_message(&state, build))
    }
}

/// Reads a request for a build, and fills in the defaults.
fn build_spec(
    request: CreateBuildRequest,
    requester: Option<Requester>,
    is_everywhere: bool,
) -> BuildSpec {
    let mut tags = request.tags;
    if tags.is_empty() {
        tags.push(DEFAULT_TAG.to_owned());
    }

    let size = Size {
        cpus: request.cpus,
        memory_bytes: request.memory_bytes,
    }
    .or(DEFAULT_SIZE);
    BuildSpec {
        template: request.template,
        tags,
        cpus: size.cpus,
        memory_bytes: size.memory_bytes,
        maxima: Size {
            cpus: request.max_cpus,
            memory_bytes: request.max_memory_bytes,
        },
        free_bytes: request.free_bytes.max(MIN_FREE_BYTES),
        min_free_bytes: request.free_bytes,
        is_everywhere,
        is_nested: request.nested,
        requester,
    }
}

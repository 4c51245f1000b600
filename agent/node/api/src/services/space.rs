//! Implements `SpaceService`. Each node measures and prunes its own disk.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use client::failure::chain;
use common::{blocking::blocking, host::disk_limit::DiskUse};
use control::{
    node::Node,
    reconcile::{
        eviction::{EvictionPlan, evict},
        survey::{OtherCopies, data_bytes, has_whole_copy, survey},
    },
    space::{choice::Goal, report},
};
use domain::{Actor, Holding, NodeId, Proposal, State, codec, names};
use futures::{StreamExt as _, future::join_all, stream};
use proto::{
    peer::{Copies, MeasureSpaceRequest, PruneNodeRequest, PruneNodeResponse},
    rpc::Answers,
    v1::{
        GetSpaceRequest, KindSpace, NodeSpace, PruneRequest, PrunedNode, SpaceKind,
        space_service_server::SpaceService,
    },
};
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Request, Status};
use trust::audit;

use crate::{
    calls::{
        call::{DEFAULT_TIMEOUT, asked},
        cluster_access::ClusterAccess,
    },
    errors::ApiError,
    parts::from_node,
};

/// Time limit for a node to measure its disk.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(20);

from_node! {
    /// Implements `SpaceService`, and its calls between nodes.
    SpaceApi {
        cluster: ClusterAccess,
        node: Arc<Node>,
    }
}

impl SpaceService for SpaceApi {
    async fn get_space(
        &self,
        request: Request<GetSpaceRequest>,
    ) -> Result<Answers<NodeSpace>, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let state = self.cluster.read(deadline).await?;
        let nodes = selected(&state, &request.node)?;

        let question = MeasureSpaceRequest {
            owner: (!by.is_admin).then_some(by.owner),
            items: request.items,
        };
        let deadline = deadline.min(Instant::now() + MEASURE_TIMEOUT);
        let answers = join_all(
            nodes
                .iter()
                .map(|node| answer_by(deadline, self.measure(*node, question.clone()))),
        )
        .await;

        let spaces = nodes
            .into_iter()
            .zip(answers)
            .map(move |(node, answer)| NodeSpace {
                node: state.node_name(node),
                ..answer.unwrap_or_else(|problem| NodeSpace {
                    problem,
                    ..NodeSpace::default()
                })
            });
        Ok(stream::iter(spaces).map(Ok).boxed())
    }

    async fn prune(&self, request: Request<PruneRequest>) -> Result<Answers<PrunedNode>, Status> {
        let (_, deadline) = asked(&request)?;
        let request = request.into_inner();
        audit::about(|| subject(&request));
        let state = self.cluster.read(deadline).await?;

        // A node with few images goes first. With the last copy of one of them, it would have to keep the base layers, too.
        let mut nodes = selected(&state, &request.node)?;
        nodes.sort_by_cached_key(|node| {
            state
                .images
                .values()
                .filter(|image| image.nodes.contains(node))
                .count()
        });

        // One after the other: nodes that chose at the same time would each rely on the other's copy.
        let mut order = PruneNodeRequest {
            unused_for_ms: request.unused_for_ms,
            dry_run: request.dry_run,
            assumed: Vec::new(),
        };
        let mut results = Vec::new();
        for node in nodes {
            let pruned = match answer_by(deadline, self.prune_node(node, order.clone())).await {
                Ok(answer) => {
                    order.assumed.extend(answer.proposal);
                    answer.pruned.unwrap_or_default()
                }
                Err(problem) => PrunedNode {
                    problem,
                    ..PrunedNode::default()
                },
            };
            results.push(PrunedNode {
                node: state.node_name(node),
                ..pruned
            });
        }
        Ok(stream::iter(results).map(Ok).boxed())
    }
}

impl SpaceApi {
    async fn measure(
        &self,
        node: NodeId,
        request: MeasureSpaceRequest,
    ) -> Result<NodeSpace, Status> {
        if node == self.cluster.here() {
            return Ok(self.measure_here(request).await?);
        }
        let mut client = self.cluster.client(&self.cluster.state(), node).await?;
        Ok(client.measure_space(request).await?.into_inner())
    }

    async fn prune_node(
        &self,
        node: NodeId,
        request: PruneNodeRequest,
    ) -> Result<PruneNodeResponse, Status> {
        if node == self.cluster.here() {
            return Ok(self.prune_here(request).await?);
        }
        let mut client = self.cluster.client(&self.cluster.state(), node).await?;
        Ok(client.prune_node(request).await?.into_inner())
    }

    /// Handles `PeerService.MeasureSpace`.
    pub(crate) async fn measure_here(
        &self,
        request: MeasureSpaceRequest,
    ) -> Result<NodeSpace, ApiError> {
        // Any user can ask, so the measurements must not take more than one thread.
        let turn = Arc::clone(&self.node.space.measuring).lock_owned().await;
        let state = self.cluster.read(Instant::now() + MEASURE_TIMEOUT).await?;
        self.node.volumes.servers.refresh().await;
        let node = Arc::clone(&self.node);
        blocking(move || {
            let _turn = turn;
            measure(&node, &state, &request)
        })
        .await
        .map_err(failed)
    }

    /// Handles `PeerService.PruneNode`.
    pub(crate) async fn prune_here(
        &self,
        request: PruneNodeRequest,
    ) -> Result<PruneNodeResponse, ApiError> {
        self.node.volumes.servers.refresh().await;
        let mut goal = Goal::EVERYTHING;
        if request.unused_for_ms > 0 {
            goal.unused_since = self.cluster.now().saturating_sub(request.unused_for_ms);
        }
        if request.dry_run {
            return self.dry_run(goal, &request.assumed).await;
        }

        // A task of its own: the eviction continues if the caller disconnects.
        let node = Arc::clone(&self.node);
        let evicting = self
            .node
            .tasks
            .spawn(async move { evict(&node, goal).await });
        let done = evicting.await.map_err(failed)?.map_err(failed)?;
        Ok(PruneNodeResponse {
            pruned: Some(report::pruned(&done.inventory, &done.chosen)),
            proposal: None,
        })
    }

    /// Plans with the state that the `assumed` proposals would leave.
    async fn dry_run(&self, goal: Goal, assumed: &[Bytes]) -> Result<PruneNodeResponse, ApiError> {
        let mut state = self.cluster.read(Instant::now() + DEFAULT_TIMEOUT).await?;
        for record in assumed {
            domain::apply(
                Arc::make_mut(&mut state),
                &codec::decode_proposal(record).map_err(failed)?,
            )?;
        }

        let plan = EvictionPlan::make(&self.node, &state, goal)
            .await
            .map_err(failed)?;
        let proposal = plan.command(self.cluster.here()).map(|command| Proposal {
            request: None,
            by: Actor::cluster(),
            now: self.cluster.now(),
            command: command.into(),
        });
        Ok(PruneNodeResponse {
            pruned: Some(report::pruned(&plan.inventory, &plan.chosen)),
            proposal: proposal.map(|proposal| codec::encode_proposal(&proposal).into()),
        })
    }

    /// Handles `PeerService.ConfirmCopies`.
    pub(crate) async fn confirm_here(&self, mut copies: Copies) -> Result<Copies, ApiError> {
        let node = Arc::clone(&self.node);
        blocking(move || {
            let state = node.cluster.state();
            copies.objects.retain(|object| {
                Holding::parse(object).is_some_and(|object| has_whole_copy(&node, &state, object))
            });
            Ok(copies)
        })
        .await
        .map_err(failed)
    }
}

fn measure(node: &Node, state: &State, request: &MeasureSpaceRequest) -> io::Result<NodeSpace> {
    let mut inventory = survey(node, state, &OtherCopies::by_heartbeats(node))?;
    // Shared bytes must not reveal that another owner has the same layer.
    if let Some(owner) = &request.owner {
        inventory.items.retain(|item| item.owner == *owner);
    }

    let mut space = NodeSpace {
        kinds: report::kinds(&inventory),
        ..NodeSpace::default()
    };
    if request.items {
        space.items = report::items(&inventory);
    }
    if request.owner.is_none() {
        let disk = DiskUse::of(node.vms.engine().layout.root())?;
        space.disk_used_bytes = disk.used;
        space.disk_free_bytes = disk.free;
        space.evict_above = node.space.limit.to_string();
        space.kinds.push(KindSpace {
            kind: SpaceKind::Other.into(),
            size_bytes: data_bytes(node)?.saturating_sub(inventory.sizes.iter().sum()),
            ..KindSpace::default()
        });
    }
    Ok(space)
}

/// The node with this name, or all nodes for an empty name.
fn selected(state: &State, name: &str) -> Result<Vec<NodeId>, ApiError> {
    if name.is_empty() {
        return Ok(state.nodes.keys().copied().collect());
    }
    Ok(vec![names::node(state, name)?.id])
}

/// Returns a node's answer, or the text for the field `problem`.
pub(crate) async fn answer_by<T>(
    deadline: Instant,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, String> {
    match timeout_at(deadline, call).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(status)) => Err(match status.code() {
            Code::Unavailable => "it is offline".to_owned(),
            _ => status.message().to_owned(),
        }),
        Err(_) => Err("it has not answered in time".to_owned()),
    }
}

fn subject(request: &PruneRequest) -> String {
    let mode = if request.dry_run { ", dry run" } else { "" };
    match request.node.as_str() {
        "" => format!("all nodes{mode}"),
        node => format!("node {node}{mode}"),
    }
}

fn failed(error: impl std::error::Error) -> ApiError {
    ApiError::WorkFailed(chain(&error))
}

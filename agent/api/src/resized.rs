//! Makes a resized snapshot after the first fork of a template at another size, and a warm copy after this node has loaded
//! an emulated template (`domain::resized`). Both only save later forks time, so a failure is logged. Once [`INTERVAL`] has
//! passed, the next fork tries again.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use common::tasks::TaskTracker;
use control::node::Node;
use domain::{
    Actor, CaptureMode, CreateSnapshot, DeleteVm, Life, NodeId, Note, OperationId, PowerAction,
    RESIZED_TTL, SetPower, Size, SnapshotId, State, VmId, is_auxiliary_fork, names,
};
use guest::channel::message::{Exec, FromProgram, request::What};
use proto::v1::{ForkRequest, ForkResponse, Keep, keep::HowLong};
use tokio::{
    sync::{Mutex, broadcast::error::RecvError},
    time::{Instant, sleep, timeout_at},
};
use tokio_util::sync::CancellationToken;
use ulid::Ulid;
use vms::{Vms, launcher::Launcher};

use super::{
    call::new_request_key,
    cluster_access::ClusterAccess,
    completion::wait_for_power_state,
    coordinator::{Coordinator, OPERATION_TIMEOUT},
    egress_node::EgressNode,
    fork::{Forker, Requester},
};
use crate::{
    errors::ApiError,
    parts::{FromNode, from_node},
};

/// Leaves the host to the first commands of the user's fork.
const DELAY: Duration = Duration::from_secs(2);
/// Time for the guest's own work after its resize, which every fork would otherwise repeat.
const SETTLING: Duration = Duration::from_secs(1);
/// A node tries the same order at most this often. A template may never be at rest, and the fork server of a warm copy may
/// keep being displaced.
const INTERVAL: Duration = Duration::from_secs(600);
/// Runs the code that most commands need, such as the shell and the kernel's part in a pipeline, and changes nothing.
const WARM_UP: &str =
    "id | cat; bash --norc -c 'if [ \"$(id -u)\" ]; then head -n 1 /etc/profile; fi'";

from_node! {
    /// Makes resized snapshots.
    ResizedSnapshots {
        cluster: ClusterAccess,
        forker: Forker,
        coordinator: Coordinator,
        egress: EgressNode,
        attempts: Attempts,
        launcher: Arc<Launcher>,
        vms: Arc<Vms>,
        cancel: CancellationToken,
        tasks: TaskTracker,
    }
}

/// The times of recent attempts, by owner and [`Order::vm_name`].
#[derive(Debug, Clone, Default)]
struct Attempts(Arc<Mutex<BTreeMap<(String, String), Instant>>>);

impl FromNode for Attempts {
    fn from_node(_: &Arc<Node>) -> Self {
        Self::default()
    }
}

impl Attempts {
    /// Records an attempt. Returns false if there was one within [`INTERVAL`].
    async fn begin(&self, order: &Order) -> bool {
        let mut recent = self.0.lock().await;
        recent.retain(|_, begun| begun.elapsed() < INTERVAL);

        let key = (order.by.owner.clone(), order.vm_name());
        let is_new = !recent.contains_key(&key);
        recent.entry(key).or_insert_with(Instant::now);
        is_new
    }
}

/// A resized snapshot that may be missing.
struct Order {
    by: Actor,
    template: SnapshotId,
    size: Size,
    /// This node, for a warm copy.
    warms: Option<NodeId>,
}

impl Order {
    /// For the size of a child that has started.
    fn after(state: &State, by: &Actor, forked: &ForkResponse) -> Option<Self> {
        let child = forked
            .children
            .iter()
            .find(|child| child.error.is_empty())?;
        Some(Self {
            by: by.clone(),
            template: forked.snapshot.parse().ok()?,
            size: state.vms.get(&child.id.parse::<VmId>().ok()?)?.spec.size(),
            warms: None,
        })
    }

    /// For a child that this node has loaded, from a template or from a warm copy whose fork server has ended.
    fn to_warm(state: &State, child: VmId) -> Option<Self> {
        let child = state
            .vms
            .get(&child)
            .filter(|vm| !state.resizes_template(vm) && !is_auxiliary_fork(&vm.settings))?;
        let source = child.source.snapshot()?;
        let template = state
            .template_of_warm(source)
            .or(state.snapshots.get(&source))?;
        (child.spec.size() == template.spec.size()).then(|| Self {
            by: Actor::user(&child.ownership.owner),
            template: template.id,
            size: template.spec.size(),
            warms: Some(child.node),
        })
    }

    /// The name of the fork to capture. Names are unique, so only one node carries out an order at a time.
    fn vm_name(&self) -> String {
        let Size { cpus, memory_bytes } = self.size;
        let name = match self.warms {
            Some(node) => format!("warming-{}-{node}", self.template),
            None => format!("resizing-{}-{cpus}x{}", self.template, memory_bytes >> 20),
        };
        name.to_lowercase()
    }

    fn is_open(&self, state: &State) -> bool {
        let owner = &self.by.owner;
        let template = state.snapshots.get(&self.template);
        template.is_some_and(|template| match self.warms {
            Some(_) => state.wants_warm_copy(template, owner),
            None => state.wants_resized(template, owner, self.size),
        }) && state.vms.named(owner, &self.vm_name()).is_none()
    }
}

impl ResizedSnapshots {
    /// Makes a resized snapshot in the background, if the children of a fork would have gained from one.
    pub(super) fn note_fork(&self, by: &Actor, forked: &ForkResponse) {
        let state = self.cluster.state();
        let Some(order) = Order::after(&state, by, forked).filter(|order| order.is_open(&state))
        else {
            return;
        };

        self.begin(order);
    }

    /// Makes warm copies of the templates that this node has to load. Runs until it is dropped.
    pub async fn keep_templates_warm(self) {
        let mut children = self.launcher.cold_children.subscribe();
        loop {
            let child = match children.recv().await {
                Ok(child) => child,
                Err(RecvError::Lagged(_)) => continue,
                Err(RecvError::Closed) => return,
            };

            let state = self.cluster.state();
            if let Some(order) = Order::to_warm(&state, child).filter(|order| order.is_open(&state))
            {
                self.begin(order);
            }
        }
    }

    fn begin(&self, order: Order) {
        let maker = self.clone();
        self.tasks.spawn(async move {
            if let Some(Err(error)) = maker.cancel.run_until_cancelled(maker.make(&order)).await {
                tracing::info!(template = %order.template, %error, "cannot make a resized snapshot or a warm copy");
            }
        });
    }

    async fn make(&self, order: &Order) -> Result<(), ApiError> {
        sleep(DELAY).await;
        if !order.is_open(&self.cluster.state()) || !self.attempts.begin(order).await {
            return Ok(());
        }

        let deadline = Instant::now() + OPERATION_TIMEOUT;
        let forked = self.forker.fork(
            &order.by,
            fork_request(order),
            Requester::Resizer,
            Instant::now(),
            deadline,
        );
        let child = forked.await?.children.pop().unwrap_or_default();
        let captured = if child.error.is_empty() {
            if order.warms.is_some() {
                // A guest without a shell has still translated its kernel and its agent.
                let _best_effort =
                    timeout_at(deadline - OPERATION_TIMEOUT / 2, self.warm_up(&child.id)).await;
            }
            sleep(SETTLING).await;
            self.capture(order, &child.id, deadline).await
        } else {
            Err(ApiError::WorkFailed(child.error))
        };

        let delete = DeleteVm {
            vm: child.id,
            force: true,
        };
        let _deleted_or_gone = self
            .cluster
            .propose_for(&order.by, None, delete.into(), deadline)
            .await?;
        captured
    }

    async fn warm_up(&self, vm: &str) -> Option<FromProgram> {
        let exec = Exec {
            argv: ["sh", "-c", WARM_UP].map(Vec::from).into(),
            ..Exec::default()
        };
        let stream = self
            .vms
            .get(vm.parse().ok()?)?
            .guest()
            .open(What::Exec(exec))
            .ok()?;
        let end = stream.hear().await.ok()?;
        stream.close();
        end
    }

    /// Pauses the fork, and fails if its programs have tried to use the network. This fork has no network, so all later
    /// forks would inherit their reaction to the refusal.
    async fn pause_at_rest(&self, by: &Actor, vm: &str, deadline: Instant) -> Result<(), ApiError> {
        let vm = Arc::clone(names::vm(&*self.cluster.read(deadline).await?, by, vm)?);
        let pause = SetPower {
            vm: vm.id.to_string(),
            action: PowerAction::Pause,
        };
        self.cluster
            .change(by, new_request_key(), pause.into(), deadline)
            .await?;
        wait_for_power_state(&self.cluster, vm.id, deadline).await?;

        let problem = match self.egress.journal(&vm, 0).await {
            Ok(journal) if journal.connections.is_empty() => return Ok(()),
            Ok(_) => "the template's programs use the network".to_owned(),
            Err(status) => format!("cannot read the fork's connections: {}", status.message()),
        };
        Err(ApiError::WorkFailed(problem))
    }

    async fn capture(&self, order: &Order, vm: &str, deadline: Instant) -> Result<(), ApiError> {
        self.pause_at_rest(&order.by, vm, deadline).await?;

        let Size { cpus, memory_bytes } = order.size;
        let command = CreateSnapshot {
            operation: OperationId::from_ulid(Ulid::generate().0),
            vm: vm.to_owned(),
            name: None,
            mode: CaptureMode::Auto,
            life: Life::Until(self.cluster.now() + RESIZED_TTL),
            replicas: 0,
            candidates: Vec::new(),
            expires_at: self.coordinator.expiry(),
            note: Note {
                author: String::new(),
                message: match order.warms {
                    Some(_) => "Keeps the template's translated code on its node".to_owned(),
                    None => format!(
                        "Resized to {cpus} vCPU and {}",
                        units::show_size(memory_bytes)
                    ),
                },
            },
        };

        let capture =
            self.coordinator
                .run_operation(&order.by, new_request_key(), command.into(), deadline);
        capture.await.map(drop)
    }
}

fn fork_request(order: &Order) -> ForkRequest {
    // The cluster deletes the fork if this agent ends first.
    let lifetime = HowLong::TtlMs(OPERATION_TIMEOUT.as_millis() as u64);
    // A template without maxima takes no size.
    let size = order.warms.map_or(order.size, |_| Size::default());
    ForkRequest {
        source: format!("@{}", order.template),
        count: 1,
        name: order.vm_name(),
        node: order.warms.map(|node| node.to_string()).unwrap_or_default(),
        cpus: size.cpus,
        memory_bytes: size.memory_bytes,
        keep: Some(Keep {
            how_long: Some(lifetime),
        }),
        request_id: Ulid::generate().to_string(),
        ..ForkRequest::default()
    }
}

//! Runs maps that were left to the cluster. The state names a driver for each map: the node that runs the engine of
//! `fpagent map`, through its own API and with the permissions of the map's creator. All progress is in the replicated
//! state, so that another driver can continue with the items that have no result yet. The daemon starts this module.

mod front;
mod reports;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use client::{
    failure::{Failure, FailureKind},
    map::{
        CALL_TIMEOUT,
        engine::{Engine, Job},
        items::Items,
        lease::Lease,
        result::{ItemView, as_lines, result_of_ran},
    },
    reach::Reach,
};
use common::cluster::vault::OpenVault;
use control::node::Node;
use domain::{
    EndMap, LeaseId, MAP_ITEM_OUTPUT, MAP_REDUCED_OUTPUT, Map, MapId, NodeId, State, TakeMap,
};
use proto::v1::{self, ForkRequest, MapResult, Reason, StartMapRequest};
use tokio::{
    runtime::Handle,
    task::{JoinHandle, LocalSet, spawn_blocking, spawn_local},
    time::{Instant, sleep},
};
use trust::{
    authority::User,
    tls::{server::PeerRole, within::Within},
};
use ulid::Ulid;

use self::{front::Driver, reports::Reports};
use crate::{convert, services::map::program as map_program};

/// Interval of checks without changes, and pause before an interrupted map is continued.
const PAUSE: Duration = Duration::from_secs(1);
/// Time limit for a proposal.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the maps of which this node is the driver, until the node stops. Uses a thread of its own, because the engine
/// is single-threaded.
pub async fn run(node: Arc<Node>, calls: Within) {
    let handle = Handle::current();
    let driving = spawn_blocking(move || {
        let local = LocalSet::new();
        handle.block_on(local.run_until(follow(node, calls)));
    });
    if let Err(panic) = driving.await {
        tracing::error!(%panic, "this node runs no maps until its agent restarts; other nodes continue its maps when \
                                 their leases have expired");
    }
}

async fn follow(node: Arc<Node>, calls: Within) {
    let mut published = node.cluster.raft.published();
    let mut drives: BTreeMap<MapId, JoinHandle<()>> = BTreeMap::new();
    loop {
        let state = Arc::clone(&published.borrow_and_update().view);
        drives.retain(|_, drive| !drive.is_finished());
        // The state at the start of the agent may be outdated: its maps may have another driver by now.
        let has_caught_up = node.cluster.has_caught_up();
        if has_caught_up {
            for map in driven_by(&state, node.cluster.here()) {
                drives.entry(map.id).or_insert_with(|| {
                    spawn_local(drive(Arc::clone(&node), calls.clone(), map.id))
                });
            }
        }

        tokio::select! {
            () = node.cancel.cancelled() => break,
            changed = published.changed() => if changed.is_err() { break },
            () = sleep(PAUSE), if !has_caught_up || !drives.is_empty() => {}
        }
        sleep(PAUSE / 20).await;
    }

    for drive in drives.into_values() {
        drive.abort();
        // The task was aborted above.
        let _ended = drive.await;
    }
}

fn driven_by(state: &State, node: NodeId) -> impl Iterator<Item = &Arc<Map>> {
    let maps = state.maps.values();
    maps.filter(move |map| map.is_running() && map.driver == Some(node))
}

/// Runs a map until it has ended, gets another driver, or is interrupted.
async fn drive(node: Arc<Node>, calls: Within, id: MapId) {
    match begin(&node, id).await {
        Some(map) => resume(&node, &calls, &map).await,
        None => sleep(PAUSE).await,
    }
}

/// Claims a map for this node with a new lease. Returns `None` if that failed.
async fn begin(node: &Node, id: MapId) -> Option<Arc<Map>> {
    let map = node.cluster.state().maps.get(&id).cloned()?;
    let lease = LeaseId(Ulid::generate().0);
    let command = TakeMap {
        map: id,
        node: node.cluster.here(),
        epoch: map.epoch,
        lease,
    }
    .into();
    let deadline = Instant::now() + TIMEOUT;
    match node.cluster.propose(None, command, deadline).await {
        Ok(Ok(_)) => {}
        Ok(Err(refusal)) => {
            tracing::debug!(map = %id, %refusal, "this node is no longer the driver of a map");
            return None;
        }
        Err(error) => {
            tracing::debug!(map = %id, %error, "could not claim a map yet");
            return None;
        }
    }

    // Another driver may have claimed the map meanwhile.
    node.cluster
        .wait_for(Instant::now() + TIMEOUT, |state| {
            let map = state.maps.get(&id)?;
            (map.lease == Some(lease)).then(|| Arc::clone(map))
        })
        .await
}

async fn resume(node: &Arc<Node>, calls: &Within, map: &Map) {
    let Some(id) = map.lease else { return };
    tracing::info!(map = %map.id, drive = map.drives, done = map.results.len(), of = map.job.count, "running a map");
    let reach = Reach::within(calls.channel(asker(map)), CALL_TIMEOUT);
    let ttl = Duration::from_millis(map.job.lease_ttl);
    let lease = Lease::existing(&reach, id.to_string(), map.ownership.owner.clone(), ttl);
    let reports = Reports::new(node, map);

    let ended = tokio::select! {
        ended = work(node, &reach, &lease, &reports, map) => ended,
        lost = lease.keep() => Err(lost),
        never = reports.serve() => match never {},
        () = is_over(node, map) => return,
    };
    let (failure, reduced) = match ended {
        Ok(reduced) => (None, reduced),
        Err(failure) if breaks_off(node, id, &failure).await => {
            tracing::warn!(map = %map.id, why = failure.message(), "a map was interrupted; trying again");
            sleep(PAUSE).await;
            return;
        }
        Err(failure) => (Some(failure.message().to_owned()), None),
    };

    let command = EndMap {
        map: map.id,
        epoch: map.epoch,
        failure,
        reduced: reduced.map(convert::map_result_of),
    }
    .into();
    let reported = tokio::select! {
        reported = node.cluster.report(command) => reported,
        () = is_over(node, map) => return,
    };
    if let Some(Err(refusal)) = reported {
        tracing::error!(map = %map.id, %refusal, "the end of a map was refused; trying again");
        sleep(PAUSE).await;
    }
}

/// Returns true if another attempt may succeed, on this node or another: a node was unreachable, or the lease of the
/// forks has ended.
async fn breaks_off(node: &Node, lease: LeaseId, failure: &Failure) -> bool {
    if failure.reason == Reason::NotAllowed {
        return false;
    }
    let is_away = matches!(
        failure.kind,
        FailureKind::Unreachable | FailureKind::TimedOut
    );
    let barrier = node
        .cluster
        .raft
        .read_barrier(Instant::now() + TIMEOUT)
        .await;
    is_away || barrier.is_err() || !node.cluster.state().leases.contains_key(&lease)
}

/// Returns when this node is no longer the map's driver.
async fn is_over(node: &Node, map: &Map) {
    let mut published = node.cluster.raft.published();
    let ended = published.wait_for(|new| {
        let found = new.view.maps.get(&map.id);
        !found.is_some_and(|found| found.is_driven_by(node.cluster.here(), map.epoch))
    });
    // Fails only when the agent stops.
    if ended.await.is_err() {
        tracing::debug!("the agent is being stopped");
    }
}

/// Runs all items that have no result yet, then the program over all results if there is one. Returns the result of
/// that program.
async fn work(
    node: &Node,
    reach: &Reach,
    lease: &Lease<'_>,
    reports: &Reports<'_>,
    map: &Map,
) -> Result<Option<MapResult>, Failure> {
    let vault = OpenVault::open(&node.cluster.state(), &node.cluster.authority());
    let program = map_program::decrypt(vault.as_ref(), &map.job)
        .ok_or_else(|| Failure::refused(map_program::LOCKED, ""))?;

    let inputs = match map.job.inputs.as_slice() {
        [] => vec![None; map.job.count as usize],
        lines => lines.iter().cloned().map(Some).collect(),
    };
    let items = Items::new(inputs, map.job.retries, |index: usize| {
        map.done.contains_key(&(index as u32))
    });
    let front = Driver::new(node, map, reports);
    let job = job(map, &program, MAP_ITEM_OUTPUT);
    Engine::new(reach, lease, &job, &front, items)
        .carry_out()
        .await?;

    let results = results(node, map)?;
    if map.job.reduce.is_none() || !results.iter().all(ItemView::is_good) {
        return Ok(None);
    }

    let none = Items::new(vec![None; results.len()], 0, |_| true);
    let job = self::job(map, &program, MAP_REDUCED_OUTPUT);
    let engine = Engine::new(reach, lease, &job, &front, none);
    let outcome = engine.reduce(&program.reduce, as_lines(results)?).await?;
    Ok(Some(result_of_ran(0, 1, outcome)))
}

/// Returns all results from the replicated state.
fn results(node: &Node, map: &Map) -> Result<Vec<ItemView>, Failure> {
    let state = node.cluster.state();
    let map = state
        .maps
        .get(&map.id)
        .ok_or_else(|| Failure::refused(format!("map {} is gone", map.id), ""))?;
    let results = map.results.values();
    Ok(results
        .map(|result| ItemView::from(convert::map_result(result)))
        .collect())
}

fn job(map: &Map, program: &StartMapRequest, most_output: usize) -> Job {
    let spec = &map.job;
    Job {
        forks: ForkRequest {
            source: format!("@{}", map.snapshot),
            node: spec.node.clone(),
            spread: spec.spread,
            constraints: Some(v1::Constraints {
                node_labels: spec.constraints.node_labels.clone(),
                apart_from: spec.constraints.apart_from.clone(),
            }),
            egress: spec.egress.as_ref().map(convert::egress::change_message),
            volumes: spec
                .volumes
                .mounts
                .iter()
                .map(convert::volume::request_message)
                .collect(),
            no_volumes: spec.volumes.drops_inherited,
            labels: [("map".to_owned(), map.id.to_string())].into(),
            ..ForkRequest::default()
        },
        argv: program.argv.iter().map(|word| word.to_vec()).collect(),
        env: program.env.clone(),
        user: match spec.user.as_str() {
            "" => "root".to_owned(),
            user => user.to_owned(),
        },
        limit: spec.limit.map(Duration::from_millis),
        retries: spec.retries,
        parallel: Some(spec.parallel as usize).filter(|at_once| *at_once > 0),
        most_output,
    }
}

/// Returns the caller for a map's API calls: the user whose certificate started the map. The calls fail once this
/// certificate is invalid.
fn asker(map: &Map) -> PeerRole {
    match &map.asker {
        None => PeerRole::Local,
        Some(asker) => PeerRole::User(User {
            name: asker.name.clone(),
            owner: map.ownership.owner.clone(),
            role: asker.role,
            certificate: asker.certificate,
            expires_at: asker.expires_at,
        }),
    }
}

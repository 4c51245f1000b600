//! Groups: forks, lists and deletes them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use common::host::Host;
use domain::{
    Actor, DeleteGroup, ForkGroup, NodeId, ObjectId, Operation, OperationId, Response, State, Vm,
    VmId, names,
};
use futures::future::join_all;
use proto::{
    rpc::Answers,
    v1::{
        CapturedMember, DeleteGroupRequest, DeleteGroupResponse, ForkGroupRequest,
        ForkGroupResponse, ForkedVm, Group, GroupCopy, GroupMember, ListGroupsResponse,
    },
};
use tokio::time::Instant;
use ulid::Ulid;

use super::fork::child_message;
use crate::{
    calls::{
        call::{request_key, unexpected},
        cluster_access::ClusterAccess,
        completion::wait_until_purged,
        coordinator::Coordinator,
        disk_space::has_room,
        lists::in_parts,
    },
    convert,
    errors::ApiError,
    parts::from_node,
    services::lease::lifetime,
};

from_node! {
    /// Handles requests about groups.
    Groups {
        cluster: ClusterAccess,
        host: Arc<Host>,
        coordinator: Coordinator,
    }
}

impl Groups {
    /// Forks a group, and waits until all copies have started or failed.
    pub(crate) async fn fork_group(
        &self,
        by: &Actor,
        request: ForkGroupRequest,
        arrived: Instant,
        deadline: Instant,
    ) -> Result<ForkGroupResponse, ApiError> {
        has_room(&self.host)?;
        let key = request_key(&request, |request| &mut request.request_id);
        let mode = convert::capture_mode(request.mode());

        self.cluster.await_heartbeats(deadline).await?;
        let command = ForkGroup {
            operation: OperationId::from_ulid(Ulid::generate().0),
            count: request.count,
            name: Some(request.name).filter(|name| !name.is_empty()),
            mode,
            life: lifetime(&self.cluster, request.keep.as_ref())?,
            candidates: self.cluster.candidates(self.host.room()),
            expires_at: self.coordinator.expiry(),
            group: request.group,
        }
        .into();
        let id = match self.cluster.change(by, key, command, deadline).await? {
            Response::Operation(id) => id,
            other => return Err(unexpected(other)),
        };
        let committed = arrived.elapsed();

        // The operations of all members end together.
        self.coordinator.wait_for_end(id, deadline).await?;
        Ok(fork_response(&self.cluster.state(), by, id, committed))
    }

    /// Streams the groups that `by` owns, sorted by name and owner.
    pub(crate) fn groups(&self, state: Arc<State>, by: Actor) -> Answers<ListGroupsResponse> {
        let mut groups: BTreeMap<(String, String), Vec<Arc<Vm>>> = BTreeMap::new();
        for vm in state.vms.values() {
            if let Some(group) = &vm.group
                && by.sees(&vm.ownership.owner)
            {
                let key = (group.name.clone(), vm.ownership.owner.clone());
                groups.entry(key).or_default().push(Arc::clone(vm));
            }
        }
        let mut groups: Vec<Vec<Arc<Vm>>> = groups.into_values().collect();
        for members in &mut groups {
            members.sort_by_key(|vm| vm.group.as_ref().map(|group| group.number));
        }

        let online = self.cluster.heartbeats.online();
        in_parts(
            groups,
            move |members: &Vec<Arc<Vm>>| {
                let members: Vec<&Arc<Vm>> = members.iter().collect();
                Some(message(&state, &by, &members, online.as_ref()))
            },
            |groups| ListGroupsResponse { groups },
        )
    }

    /// Deletes a group, and waits until its node has deleted the members' files.
    pub(crate) async fn delete_group(
        &self,
        by: &Actor,
        request: DeleteGroupRequest,
        deadline: Instant,
    ) -> Result<DeleteGroupResponse, ApiError> {
        let key = request_key(&request, |request| &mut request.request_id);
        let state = self.cluster.read(deadline).await?;
        // If the group does not exist or was deleted by this same request, the proposal below returns the right answer.
        let members: Vec<VmId> = names::group(&state, by, &request.group)
            .map(|members| members.iter().map(|vm| vm.id).collect())
            .unwrap_or_default();

        let command = DeleteGroup {
            group: request.group,
            force: request.force,
        }
        .into();
        match self.cluster.change(by, key, command, deadline).await? {
            Response::Done => {}
            other => return Err(unexpected(other)),
        }

        let purges = members
            .into_iter()
            .map(|vm| wait_until_purged(&self.cluster, ObjectId::Vm(vm), deadline));
        let purged = join_all(purges).await;
        Ok(DeleteGroupResponse {
            completed: purged.into_iter().all(|done| done),
        })
    }
}

/// Builds the message for the group of these members. `online` lists the nodes that are online, if known.
pub(crate) fn message(
    state: &State,
    by: &Actor,
    members: &[&Arc<Vm>],
    online: Option<&BTreeSet<NodeId>>,
) -> Group {
    let first = members.first();
    let group = first.and_then(|vm| vm.group.as_ref());
    Group {
        id: group.map_or_else(String::new, |group| group.id.to_string()),
        name: group.map_or_else(String::new, |group| group.name.clone()),
        owner: first.map_or_else(String::new, |vm| vm.ownership.owner.clone()),
        node: first.map_or_else(String::new, |vm| state.node_name(vm.node)),
        members: members
            .iter()
            .map(|vm| member_message(state, by, vm, online))
            .collect(),
    }
}

fn member_message(
    state: &State,
    by: &Actor,
    vm: &Vm,
    online: Option<&BTreeSet<NodeId>>,
) -> GroupMember {
    let is_online = online.is_none_or(|online| online.contains(&vm.node));
    let message = convert::vm(state, by, vm, None, is_online);
    GroupMember {
        number: message.group_number,
        address: message.group_address,
        state: message.state,
        id: message.id,
        name: message.name,
        reason: message.reason,
    }
}

/// Builds the answer for a group's fork that has ended. `committed` is the time from the request to its log entry.
fn fork_response(
    state: &State,
    by: &Actor,
    id: OperationId,
    committed: Duration,
) -> ForkGroupResponse {
    let parts: Vec<Arc<Operation>> = state
        .parts_of_group(Some(id))
        .into_iter()
        .filter_map(|part| state.operations.get(&part).cloned())
        .collect();
    let copies = (0..parts.first().map_or(0, |first| first.count)).map(|number| {
        let members = parts
            .iter()
            .map(|part| child_message(state, by, part, number, &|_: NodeId| committed));
        copy_message(state, id.child(number), members.collect())
    });

    let members: Vec<CapturedMember> = parts
        .iter()
        .map(|part| captured_message(state, part))
        .collect();
    let pauses = members
        .iter()
        .filter_map(|member| Some(member.capture.as_ref()?.agent_pause_ms));
    ForkGroupResponse {
        operation: id.to_string(),
        // The members pause together: each pause starts when all are ready, and ends when all are captured. The
        // longest one counts.
        pause_ms: pauses.fold(0.0, f64::max),
        members,
        copies: copies.collect(),
    }
}

/// Builds the message for one copy of a group. Its members may already have been deleted.
fn copy_message(state: &State, id: VmId, members: Vec<ForkedVm>) -> GroupCopy {
    let group = members
        .iter()
        .find_map(|member| state.vms.get(&member.id.parse().ok()?)?.group.clone());
    let failed = members.iter().find(|member| !member.error.is_empty());
    GroupCopy {
        id: id.to_string(),
        name: group.map_or_else(String::new, |group| group.name),
        error: failed.map_or_else(String::new, |member| member.error.clone()),
        members,
    }
}

fn captured_message(state: &State, part: &Operation) -> CapturedMember {
    let snapshot = state.snapshots.get(&part.snapshot);
    let report = snapshot.and_then(|snapshot| Some(&snapshot.content.as_ref()?.report));
    CapturedMember {
        name: snapshot.map_or_else(String::new, |snapshot| snapshot.vm.name.clone()),
        operation: part.id.to_string(),
        snapshot: part.snapshot.to_string(),
        pause_ms: report.map_or(0.0, |report| convert::ms(report.pause_us)),
        capture: report.map(convert::report_message),
    }
}

//! Loads the children of an operation on this node, and starts them.

use std::sync::Arc;

use futures::future::join_all;
use qemu::failpoint;
use raft::state::{ChildResult, Content, Operation, Power, Snapshot, State, VmId};
use tokio::{task::JoinSet, time::Instant};

use super::{
    Parts,
    children::{Became, Loaded, became, check, destroy, failed, go_on, load_child, running},
    errors::OperationError,
    run::Run,
};
use crate::{
    storage::names,
    vms::{
        VmHandle,
        attach::{devices, layers},
        command::Then,
        guest::becoming::One,
        launch::{self, Child},
    },
};

impl Run {
    /// Loads the children: takes processes from the pool, and starts new ones for the rest. Returns the loaded
    /// children, and the results of those that failed.
    pub(super) async fn load(
        &mut self,
        state: &Arc<State>,
        operation: &Operation,
        snapshot: &Snapshot,
        content: &Content,
        numbers: Vec<u32>,
    ) -> Result<(Vec<Loaded>, Vec<(u32, ChildResult)>), OperationError> {
        let hardware =
            launch::snapshot_hardware(&snapshot.spec, content, &self.hypervisor.host.fitness.now());
        let mut loading = JoinSet::new();
        let (mut loaded, mut results) = (Vec::new(), Vec::new());
        if let Some((waits, _lineage)) = self.prepared.expected.take() {
            // If this failed, the children's processes are started anew.
            let _however_it_went = waits.await;
        }
        let stream = check(&self.hypervisor, names::stream(content));
        // Start with the highest number: pool members take the highest numbers, and processes were started in advance
        // for the others.
        for number in numbers.into_iter().rev() {
            let Some(child) = state.vms.get(&operation.id.child(number)) else {
                let deleted = "it was deleted while it was being made".to_owned();
                results.push((number, failed(deleted)));
                continue;
            };
            let paused = child.power == Power::Paused;
            if let Some(handle) = self.take_ready(child.id) {
                loaded.push((number, child.id, paused, handle));
                continue;
            }
            let hardware = match &hardware {
                Ok(hardware) => hardware.clone(),
                Err(problem) => {
                    results.push((number, failed(problem.to_string())));
                    continue;
                }
            };
            let starting = self.prepared.starting.remove(&number);
            let (hypervisor, child) = (Arc::clone(&self.hypervisor), Child::of(child));
            let (parts, stream) = (Parts::of(&hypervisor, content), stream.clone());
            loading.spawn(async move {
                let load = async {
                    load_child(&hypervisor, &child, hardware, &parts?, stream, starting).await
                };
                let loaded = load.await;
                (number, child.id, paused, loaded)
            });
        }
        // The engine limits the time of each load, so a child that hangs ends with an error.
        loop {
            let next = tokio::select! {
                next = loading.join_next() => next,
                () = self.cancel.cancelled() => break,
            };
            let Some(result) = next else { break };
            let (number, id, paused, result) = result?;
            match result {
                Ok(handle) => loaded.push((number, id, paused, handle)),
                Err(problem) => results.push((number, failed(problem.reason()))),
            }
        }
        // After a cancellation, no process may start once the children are deleted: nothing would end it.
        loading.shutdown().await;
        self.prepared.parent_first = None;
        Ok((loaded, results))
    }

    /// Loads all children, and then starts them together, because running children would slow down those that are still
    /// loading.
    pub(super) async fn children(
        &mut self,
        state: &Arc<State>,
        operation: &Operation,
        snapshot: &Snapshot,
        content: &Content,
        numbers: Vec<u32>,
    ) -> Result<Vec<(u32, ChildResult)>, OperationError> {
        // All children have the same layers.
        if let Some(child) = numbers
            .iter()
            .find_map(|number| state.vms.get(&operation.id.child(*number)))
        {
            self.fetch_layers(&child.spec.attachments.layers).await?;
        }
        let (loaded, mut results) = self
            .load(state, operation, snapshot, content, numbers)
            .await?;
        self.note("loaded");
        failpoint::reached("operation.children-loaded");
        self.check_cancelled()?;
        let run = &*self;
        let going_on = loaded.into_iter().map(|(number, id, paused, handle)| {
            // Count all guests before the first one starts.
            let one = run.hypervisor.vms.becoming().one();
            async move {
                let result = match run.start(state, content, id, paused, &handle, one).await {
                    Ok(result) => result,
                    Err(problem) => {
                        destroy(&handle).await;
                        failed(problem.reason())
                    }
                };
                (number, result)
            }
        });
        results.extend(join_all(going_on).await);
        Ok(results)
    }

    /// Starts a loaded child, and waits until it has its identity, its layers and its devices.
    async fn start(
        &self,
        state: &State,
        content: &Content,
        id: VmId,
        paused: bool,
        handle: &VmHandle,
        one: One,
    ) -> Result<ChildResult, OperationError> {
        let at = go_on(&self.hypervisor, handle, id, 1, Then::unless_paused(paused)).await?;
        let Some(child) = state.vms.get(&id).filter(|_| !paused) else {
            return Ok(self.went_on(at, Became::default()));
        };
        self.hypervisor.introduce(state, child, 1);
        // `introduce` would find this in the snapshot, but `state` may be older than the capture.
        if !content.agent && state.boots_from_disk(&child.spec) {
            handle.guest().expect_agent(false);
        }
        let mut became = match content.agent.then_some(one) {
            Some(one) => became(handle, id, 1, one).await,
            None => Became::default(),
        };
        let wanted = &child.spec.attachments.layers;
        if wanted.is_changing {
            layers::confirm(handle, id, wanted).await?;
        }
        became
            .failed_steps
            .extend(devices::attach(&self.hypervisor, id, None).await);
        Ok(self.went_on(at, became))
    }

    /// The result of a child that has been running since `at`.
    pub(super) fn went_on(&self, at: Instant, became: Became) -> ChildResult {
        ChildResult {
            ready_us: became
                .at
                .map_or(0, |at| (at - self.begun).as_micros() as u64),
            failed_steps: became.failed_steps,
            ..running(at - self.begun)
        }
    }

    /// Takes a child from the pool, and gives it the id `child`. `None` if the pool's children are used up, or `child`
    /// already exists here.
    pub(super) fn take_ready(&mut self, child: VmId) -> Option<VmHandle> {
        let (snapshot, ready) = self.prepared.ready.as_mut()?;
        let member = ready.pop()?;
        if self.hypervisor.vms.rename(member.id, child) {
            failpoint::reached("pool.taken");
            return Some(member.handle);
        }
        // The child exists: an earlier agent had started it.
        self.hypervisor.pool.give_back(*snapshot, vec![member]);
        None
    }
}

//! Receives a suspended VM, which consists of its snapshot.

use std::{sync::Arc, time::Duration};

use qemu::failpoint;
use raft::state::{Arrive, SnapshotId, State};
use tokio::time::Instant;

use crate::{
    storage::transfer::Until,
    vms::{
        fork::{errors::OperationError, run::Run},
        launch,
    },
};

/// How long a suspended VM's snapshot may take to arrive.
const MOMENT_PATIENCE: Duration = Duration::from_secs(600);

impl Run {
    /// Receives a suspended VM: fetches its snapshot, which this node then holds permanently.
    pub(super) async fn take_suspended(
        &self,
        state: &Arc<State>,
        moment: SnapshotId,
    ) -> Result<(), OperationError> {
        let snapshot = state.snapshots.get(&moment).ok_or("its snapshot is gone")?;
        let content = snapshot
            .content
            .as_ref()
            .ok_or("its snapshot is not ready")?;
        let hardware =
            launch::snapshot_hardware(&snapshot.spec, content, &self.hypervisor.host.fitness.now());
        hardware?;
        let obtained = self.unless_cancelled(self.hypervisor.storage.obtain(
            moment,
            content,
            Until::Whole,
        ));
        let _kept = obtained.await??;
        let here = self.hypervisor.cluster.here();
        let is_held = |state: &Arc<State>| {
            let found = state.snapshots.get(&moment);
            found
                .is_some_and(|found| found.nodes.contains(&here))
                .then_some(())
        };
        let held = self
            .hypervisor
            .cluster
            .wait_for(Instant::now() + MOMENT_PATIENCE, is_held);
        self.unless_cancelled(held)
            .await?
            .ok_or("its snapshot was not synced to its new node's disk in time")?;
        failpoint::reached("move.moment-held");
        let told = self.hypervisor.cluster.report(
            Arrive {
                operation: self.operation,
                node: here,
                content: None,
                disk: Some(content.layers.clone()),
            }
            .into(),
        );
        match told.await {
            Some(Err(refused)) => Err(refused.into()),
            Some(Ok(())) | None => Ok(()),
        }
    }
}

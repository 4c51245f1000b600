//! The cache of a build: a chain of snapshots, one for each step that changes the VM.

use client::failure::Failure;
use guest::container::BUSYBOX;
use proto::v1::{CreateVmRequest, Network, SnapshotState};
use serde_json::{Value, json};

use super::cluster::{Cluster, cache_name, new_name};
use crate::{
    args::build::BuildArgs,
    commands::machine::{RunningVm, tool},
    progress::Progress,
    views::egress::PolicyView,
};

/// The guest agent mounts a file over this one, which a step could then neither replace nor delete.
const FREE_MACHINE_ID: &str =
    "! grep -q ' /etc/machine-id ' /proc/mounts || umount -l /etc/machine-id";

/// The steps of a stage so far.
pub(super) struct Steps<'a> {
    cluster: Cluster<'a>,
    args: &'a BuildArgs,
    /// The id of the snapshot after the last step.
    snapshot: String,
    /// A VM in the state of the snapshot. `None` as long as no step had to run.
    machine: Option<RunningVm<'a>>,
}

impl<'a> Steps<'a> {
    /// Continues from a snapshot.
    pub fn after(cluster: Cluster<'a>, args: &'a BuildArgs, snapshot: String) -> Self {
        Self {
            cluster,
            args,
            snapshot,
            machine: None,
        }
    }

    /// Starts with the boot of an image.
    pub async fn boot(
        cluster: Cluster<'a>,
        args: &'a BuildArgs,
        image: String,
    ) -> Result<Self, Failure> {
        let mut steps = Self::after(cluster, args, String::new());
        let accelerator = proto::v1::Accelerator::from(args.accel).into();
        let egress = args.policy.policy();
        let mut inputs = vec![
            json!(image),
            json!(args.cpus),
            json!(args.memory),
            json!(accelerator),
            json!(args.publish),
        ];
        // All later steps, and the result, inherit the policy.
        inputs.extend(egress.clone().map(|policy| json!(PolicyView::from(policy))));
        let name = cache_name(&inputs.into());
        if !steps.reuse(&name).await? {
            let _progress = Progress::spinner("booting");
            let request = CreateVmRequest {
                image,
                cpus: args.cpus,
                memory_bytes: args.memory,
                accelerator,
                publish: args.publish.clone(),
                network: Some(Network {
                    egress,
                    ..Network::default()
                }),
                ..CreateVmRequest::default()
            };
            steps.save(cluster.boot(request).await?, &name).await?;
        }
        Ok(steps)
    }

    /// Runs `work` in the VM, unless an earlier build did the same from the same snapshot. `inputs` must contain all
    /// that `work` depends on.
    pub async fn step(
        &mut self,
        inputs: Value,
        work: impl AsyncFnOnce(&RunningVm<'a>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let name = cache_name(&json!([self.snapshot, inputs]));
        if self.machine.is_none() && self.reuse(&name).await? {
            return Ok(());
        }
        let machine = match self.machine.take() {
            Some(machine) => machine,
            None => self.cluster.fork(&self.snapshot, new_name()).await?,
        };
        machine
            .run(tool(&[BUSYBOX, "sh", "-c", FREE_MACHINE_ID]))
            .await?;
        let hint = format!(
            "`fpagent fork @{}` gives you the machine before this step",
            self.snapshot
        );
        work(&machine).await.map_err(|failure| failure.and(&hint))?;
        let _progress = Progress::spinner("taking a snapshot");
        self.save(machine, &name).await
    }

    /// Deletes the VM, and returns the last snapshot.
    pub async fn end(self) -> Result<String, Failure> {
        if let Some(machine) = self.machine {
            self.cluster.remove(machine).await?;
        }
        Ok(self.snapshot)
    }

    async fn reuse(&mut self, name: &str) -> Result<bool, Failure> {
        let found = self.cluster.snapshot(name).await?;
        let Some(found) =
            found.filter(|found| found.state() == SnapshotState::Ready && !self.args.no_cache)
        else {
            return Ok(false);
        };
        self.cluster
            .keep(&found.id, Some(self.args.cache_ttl))
            .await?;
        eprintln!("    unchanged");
        self.snapshot = found.id;
        Ok(true)
    }

    async fn save(&mut self, machine: RunningVm<'a>, name: &str) -> Result<(), Failure> {
        self.snapshot = self.cluster.capture(&machine).await?;
        self.machine = Some(machine);
        self.cluster
            .name(&self.snapshot, name, Some(self.args.cache_ttl))
            .await
            .map(drop)
    }
}

//! The cache of a build: a chain of snapshots, one for each step that changes the VM.

use std::time::Duration;

use client::{failure::Failure, progress::Progress};
use guest::container::BUSYBOX;
use prost::Message as _;
use proto::v1::exec_end::How;
use proto::v1::{
    Accelerator, Allowance, CreateVmRequest, EgressPolicy, ExecStart, Network, Reason,
    SnapshotState,
};
use serde_json::{Value, json};

use crate::{
    cluster::{Cluster, cache_name, new_name},
    machine::{RunningVm, show, tool},
};

/// The guest agent mounts a file over this one, which a step could then neither replace nor delete.
const FREE_MACHINE_ID: &str =
    "! grep -q ' /etc/machine-id ' /proc/mounts || umount -l /etc/machine-id";

/// The VM of a build, and so of the result's forks.
pub struct VmOptions {
    pub cpus: u32,
    pub memory_bytes: u64,
    /// The maxima of forks. With 0, the cluster chooses.
    pub max_cpus: u32,
    pub max_memory_bytes: u64,
    /// Free space on the disk of the base image.
    pub free_bytes: u64,
    pub accelerator: Accelerator,
    /// Empty for the accelerator's best one.
    pub cpu_model: String,
    /// Whether the build asks for nested virtualization and a PMU.
    pub is_nested: bool,
    pub screen: Option<proto::v1::ScreenSize>,
    pub publish: Vec<u32>,
    pub egress: Option<EgressPolicy>,
}

impl VmOptions {
    /// Describes such a VM of `image`.
    pub(crate) fn request(&self, image: &str) -> CreateVmRequest {
        CreateVmRequest {
            image: image.to_owned(),
            cpus: self.cpus,
            memory_bytes: self.memory_bytes,
            max_cpus: self.max_cpus,
            max_memory_bytes: self.max_memory_bytes,
            default_maxima: true,
            accelerator: self.accelerator.into(),
            cpu_model: self.cpu_model.clone(),
            nested: self.is_nested,
            screen: self.screen,
            publish: self.publish.clone(),
            network: Some(Network {
                egress: self.egress.clone(),
                ..Network::default()
            }),
            ..CreateVmRequest::default()
        }
    }
}

/// How a build uses the snapshots of steps.
#[derive(Clone, Copy)]
pub struct CacheOptions {
    /// Whether unchanged steps run again.
    pub is_skipped: bool,
    /// Time for which a snapshot is kept after its last use.
    pub ttl: Duration,
}

/// The steps of a stage so far.
pub(crate) struct Steps<'a> {
    cluster: Cluster<'a>,
    pub cache: CacheOptions,
    snapshot: String,
    /// A VM in the state of the snapshot. `None` until this build needs one.
    machine: Option<RunningVm<'a>>,
}

impl<'a> Steps<'a> {
    /// Continues from a snapshot.
    pub fn after(cluster: Cluster<'a>, cache: CacheOptions, snapshot: String) -> Self {
        Self {
            cluster,
            cache,
            snapshot,
            machine: None,
        }
    }

    /// Starts with the boot of an image.
    pub async fn boot(
        cluster: Cluster<'a>,
        cache: CacheOptions,
        vm: &VmOptions,
        image: String,
    ) -> Result<Self, Failure> {
        Self::boot_and_run(cluster, cache, vm, &image, None).await
    }

    /// Like [`Self::boot`], but runs `setup` before the first snapshot, which saves one.
    pub async fn boot_and_run(
        cluster: Cluster<'a>,
        cache: CacheOptions,
        vm: &VmOptions,
        image: &str,
        setup: Option<ExecStart>,
    ) -> Result<Self, Failure> {
        let mut steps = Self::after(cluster, cache, String::new());
        let mut inputs = vec![
            json!(image),
            json!(vm.cpus),
            json!(vm.memory_bytes),
            json!([vm.max_cpus, vm.max_memory_bytes]),
            json!(i32::from(vm.accelerator)),
            json!(vm.publish),
        ];
        // All later steps, and the result, inherit the policy.
        inputs.push(json!({"egress": vm.egress.as_ref().map(|policy| policy.encode_to_vec())}));
        inputs.extend((!vm.cpu_model.is_empty()).then(|| json!(vm.cpu_model)));
        inputs.extend(vm.is_nested.then(|| json!("nested")));
        inputs.extend(vm.screen.map(|size| json!({"screen": size})));
        // Steps from before a stricter limit have a processor that new VMs no longer get.
        let allowance = cluster.nested_allowance().await?;
        inputs.extend((allowance != Allowance::Always).then(|| json!(allowance.as_str_name())));
        inputs.extend(setup.iter().map(|setup| json!(setup.encode_to_vec())));
        let name = cache_name(&inputs.into());

        if !steps.reuse_or_lock(&name).await? {
            let _progress = Progress::spinner("booting");
            let machine = cluster.boot(vm.request(image)).await?;
            if let Some(setup) = setup {
                machine.run(setup).await?;
            }
            steps.save(machine, &name).await?;
        }
        Ok(steps)
    }

    /// Runs `work` in the VM, unless another build did the same from the same snapshot. `inputs` must contain all
    /// that `work` depends on.
    pub async fn step(
        &mut self,
        inputs: Value,
        work: impl AsyncFnOnce(&RunningVm<'a>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let name = cache_name(&json!([self.snapshot, inputs]));
        if self.reuse_or_lock(&name).await? {
            return Ok(());
        }

        let machine = self.machine_for_step().await?;
        let hint = format!(
            "`fpagent fork @{}` gives you the machine before this step",
            self.snapshot
        );
        work(&machine).await.map_err(|failure| failure.and(&hint))?;
        let _progress = Progress::spinner("taking a snapshot");
        self.save(machine, &name).await
    }

    /// Runs a program as a step. If it fails, returns `false` and continues from before the step: later steps are then
    /// still cached, and the next build tries this one again.
    pub async fn optional_step(
        &mut self,
        inputs: Value,
        program: ExecStart,
    ) -> Result<bool, Failure> {
        let name = cache_name(&json!([self.snapshot, inputs]));
        if self.reuse_or_lock(&name).await? {
            return Ok(true);
        }

        let machine = self.machine_for_step().await?;
        if machine.exec(program, None, &mut show).await? != How::Code(0) {
            self.cluster.remove(machine).await?;
            self.cluster.unlock().await?;
            return Ok(false);
        }

        self.save(machine, &name).await?;
        Ok(true)
    }

    /// The id of the snapshot after the last step.
    pub fn snapshot(&self) -> &str {
        &self.snapshot
    }

    /// Returns a VM in the state after the last step. The caller must not change it.
    pub async fn machine(&mut self) -> Result<&RunningVm<'a>, Failure> {
        let machine = self.take_machine().await?;
        Ok(self.machine.insert(machine))
    }

    async fn take_machine(&mut self) -> Result<RunningVm<'a>, Failure> {
        match self.machine.take() {
            Some(machine) => Ok(machine),
            None => self.cluster.fork(&self.snapshot, new_name()).await,
        }
    }

    async fn machine_for_step(&mut self) -> Result<RunningVm<'a>, Failure> {
        let machine = self.take_machine().await?;
        free_machine_id(&machine).await?;
        Ok(machine)
    }

    /// Deletes the VM, and returns the last snapshot.
    pub async fn end(mut self) -> Result<String, Failure> {
        self.remove_machine().await?;
        Ok(self.snapshot)
    }

    async fn remove_machine(&mut self) -> Result<(), Failure> {
        match self.machine.take() {
            Some(machine) => self.cluster.remove(machine).await,
            None => Ok(()),
        }
    }

    /// Returns `false` if the step has to run. Other builds then wait for its result.
    async fn reuse_or_lock(&mut self, name: &str) -> Result<bool, Failure> {
        if self.cache.is_skipped {
            return Ok(false);
        }
        if self.reuse(name).await? {
            return Ok(true);
        }
        self.cluster.lock(name).await?;
        let is_done = self.reuse(name).await?;
        if is_done {
            self.cluster.unlock().await?;
        }
        Ok(is_done)
    }

    async fn reuse(&mut self, name: &str) -> Result<bool, Failure> {
        let found = self.cluster.snapshot(name).await?;
        let Some(found) = found.filter(|found| found.state() == SnapshotState::Ready) else {
            return Ok(false);
        };
        if !self.cluster.suits(&found).await? {
            return Ok(false);
        }
        match self.cluster.keep(&found.id, Some(self.cache.ttl)).await {
            // A node with a full disk has just evicted the snapshot.
            Err(failure) if failure.reason == Reason::NotFound => return Ok(false),
            kept => kept?,
        }
        self.remove_machine().await?;
        // The first snapshot is no instruction.
        if !self.snapshot.is_empty() {
            eprintln!("    unchanged");
        }
        self.snapshot = found.id;
        Ok(true)
    }

    async fn save(&mut self, machine: RunningVm<'a>, name: &str) -> Result<(), Failure> {
        self.snapshot = self.cluster.capture(&machine).await?;
        self.machine = Some(machine);
        if self.cache.is_skipped {
            // Moving the name takes several calls.
            self.cluster.lock(name).await?;
        }
        self.cluster
            .name(&self.snapshot, name, Some(self.cache.ttl))
            .await?;
        self.cluster.unlock().await
    }
}

/// Returns the cached snapshot for `inputs`. If there is none, captures the VM that `make` returns, while other builds wait.
pub async fn cached<'a>(
    cluster: Cluster<'a>,
    cache: CacheOptions,
    inputs: Value,
    make: impl AsyncFnOnce() -> Result<RunningVm<'a>, Failure>,
) -> Result<String, Failure> {
    let mut steps = Steps::after(cluster, cache, String::new());
    let name = cache_name(&inputs);
    if !steps.reuse_or_lock(&name).await? {
        steps.save(make().await?, &name).await?;
    }
    steps.end().await
}

/// Returns the snapshot that [`cached`] has stored for `inputs`, if there is one.
pub async fn find_cached(
    cluster: Cluster<'_>,
    cache: CacheOptions,
    inputs: &Value,
) -> Result<Option<String>, Failure> {
    let mut steps = Steps::after(cluster, cache, String::new());
    let is_found = !cache.is_skipped && steps.reuse(&cache_name(inputs)).await?;
    Ok(is_found.then_some(steps.snapshot))
}

/// Lets the following programs change `/etc/machine-id`.
pub(crate) async fn free_machine_id(machine: &RunningVm<'_>) -> Result<(), Failure> {
    machine
        .run(tool(&[BUSYBOX, "sh", "-c", FREE_MACHINE_ID]))
        .await
}

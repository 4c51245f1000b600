//! Starts QEMU processes for the children of a snapshot, loads the snapshot into them, and starts their guests.

mod snapshot_disk;

use std::{sync::Arc, time::Duration};

use common::{
    cluster::Cluster,
    turns::{Turn, Turns},
};
use domain::{Content, VmId};
use futures::future::{BoxFuture, FutureExt as _, Shared};
use os::sizing::Sizing;
use qemu::{
    checksum::{BadStream, CheckedStream},
    fork_server::NoCopy,
    hardware::Hardware,
    machine::{Launch, StartPriority, fork_server_for},
    names::{DiskLayerName, StreamName},
};
use storage::{Storage, lineages::NoUser, names};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::{
    VmHandle, Vms,
    attach::layers,
    command::{AfterLoad, VmCommand},
    errors::OperationError,
    launch::{self, Child},
    vm_name,
};

pub use self::snapshot_disk::{Saving, SnapshotDisk};

/// Time after which other processes no longer wait for one that is being started or loaded.
pub const STALL: Duration = Duration::from_secs(2);

/// The lineage and the disk with which a child's process is started. It gets its memory with its stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backing {
    /// Group id of the lineage. `None` if the agent does not change users.
    pub lineage: Option<u32>,
    /// The layers below the child's own overlay.
    pub layers: Vec<DiskLayerName>,
}

/// How a child got its process.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProcessOrigin {
    /// As a copy of its snapshot's fork server.
    Copied,
    Loaded(NoCopy),
}

/// A child's process that is being started. It will wait for its stream.
#[derive(Debug)]
pub struct Starting {
    /// The files that the snapshot was expected to have.
    pub backing: Backing,
    /// The size that the disk was expected to have.
    pub disk_bytes: u64,
    /// The owner that the child was expected to have, if one was announced.
    pub owner: Option<String>,
    /// Ends when the process waits.
    pub started: AbortOnDropHandle<Result<ProcessOrigin, OperationError>>,
}

impl Starting {
    /// Waits for the start. Returns its origin if the process can load the snapshot that was really captured.
    async fn turns_out_usable(self, child: &Child, captured: &Backing) -> Option<ProcessOrigin> {
        let has_other_owner = self.owner.is_some() && self.owner != child.owner;
        // The parent may have been resized between the start of the process and the operation.
        if self.backing != *captured || self.disk_bytes != child.spec.disk_bytes || has_other_owner
        {
            tracing::debug!(vm = %child.id, expected = ?self.backing, ?captured, "restarting a child");
            drop(self.started.await);
            return None;
        }

        let started = self.started.await.map_err(OperationError::from).flatten();
        if let Err(problem) = &started {
            let problem = problem.reason();
            tracing::warn!(vm = %child.id, problem, "a child's process did not start; starting another");
        }
        started.ok()
    }
}

/// The verification of a stream, shared by all children that load the stream.
#[derive(Clone)]
pub struct StreamCheck {
    stream: StreamName,
    pub result: Shared<BoxFuture<'static, Result<CheckedStream, Arc<BadStream>>>>,
}

/// Makes processes for children: forks, ready forks, and VMs that are reset or move here.
#[derive(Debug)]
pub struct Launcher {
    cluster: Arc<Cluster>,
    storage: Arc<Storage>,
    vms: Arc<Vms>,
    /// Limits how many processes are started or loaded at once. More would only slow each other down.
    starts: Turns,
}

impl Launcher {
    pub fn new(cluster: &Arc<Cluster>, storage: &Arc<Storage>, vms: &Arc<Vms>) -> Self {
        Self {
            cluster: cluster.clone(),
            storage: storage.clone(),
            vms: vms.clone(),
            starts: Turns::new(Sizing::here().starts, STALL),
        }
    }

    /// The backing of a snapshot whose files are on this node.
    pub fn backing(&self, content: &Content) -> Result<Backing, NoUser> {
        Ok(Backing {
            lineage: self.vms.lineage_of(content)?,
            layers: content
                .layers
                .iter()
                .copied()
                .map(names::layer_name)
                .collect(),
        })
    }

    /// Verifies a snapshot's stream. The work starts when the result is first awaited.
    pub fn check_stream(&self, content: &Content) -> StreamCheck {
        let engine = self.vms.engine().clone();
        let storage = self.storage.clone();
        let stream = names::stream(content);
        let check = async move {
            let checked = CheckedStream::check(&engine.bases, stream).await;
            checked
                .inspect_err(|error| storage.snapshots.note_bad_stream(error))
                .map_err(Arc::new)
        };
        StreamCheck {
            stream: names::stream_name(content.stream),
            result: check.boxed().shared(),
        }
    }

    /// Starts a child's process, which then waits for its stream. `stream` is given if all files of the
    /// snapshot are on this node.
    pub async fn start(
        &self,
        child: &Child,
        hardware: Hardware,
        backing: &Backing,
        stream: Option<StreamName>,
    ) -> Result<ProcessOrigin, OperationError> {
        let _turn = self.wait_for_turn().await;
        self.spawn(child, hardware, backing, stream, StartPriority::Awaited)
            .await
    }

    /// Like [`Self::start`], but leaves the priority to forks that users wait for.
    pub async fn start_new(
        &self,
        child: &Child,
        hardware: Hardware,
        backing: &Backing,
    ) -> Result<(), OperationError> {
        self.spawn(child, hardware, backing, None, StartPriority::Normal)
            .await
            .map(drop)
    }

    /// Loads one child, and starts a process for it if none is waiting. Returns a child that already runs unchanged, without
    /// an origin.
    pub async fn load(
        &self,
        child: &Child,
        hardware: Hardware,
        backing: &Backing,
        check: StreamCheck,
        starting: Option<Starting>,
    ) -> Result<(VmHandle, Option<ProcessOrigin>), OperationError> {
        if let Some(handle) = self.vms.get(child.id).filter(VmHandle::has_started) {
            return Ok((handle, None));
        }

        let servers = &self.vms.engine().fork_servers;
        let can_copy = || {
            servers.check_hardware(&hardware).and_then(|()| {
                servers
                    .find(&check.stream, child.owner.as_deref())
                    .map(drop)
            })
        };
        let waiting = match starting {
            Some(starting) => starting.turns_out_usable(child, backing).await,
            None => None,
        };
        let is_damaged = self
            .vms
            .get(child.id)
            .is_some_and(|handle| self.storage.damaged.is_open_in(handle.pid()));
        let mut waiting = match waiting.filter(|_| !is_damaged) {
            // It was started before its snapshot or its owner was known.
            Some(ProcessOrigin::Loaded(NoCopy::NoServer | NoCopy::OtherOwner)) => {
                can_copy().err().map(ProcessOrigin::Loaded)
            }
            other => other,
        };

        // The second round has no fork server.
        loop {
            let start = async {
                if let Some(origin) = waiting.take() {
                    return Ok(origin);
                }
                self.storage.fetch_image_disk(child.spec.image).await?;
                let stream = can_copy().is_ok().then(|| check.stream.clone());
                match self.start(child, hardware.clone(), backing, stream).await? {
                    ProcessOrigin::Loaded(NoCopy::NoServer) => Ok(ProcessOrigin::Loaded(
                        can_copy().err().unwrap_or(NoCopy::NoServer),
                    )),
                    origin => Ok::<_, OperationError>(origin),
                }
            };
            let (checked, started) = tokio::join!(check.result.clone(), start);
            let origin = started?;

            let problem = match checked {
                Ok(stream) => match self.load_stream(child.id, stream).await {
                    Ok(handle) => return Ok((handle, Some(origin))),
                    Err(problem)
                        if origin == ProcessOrigin::Copied
                            && self.give_up_server(&check.stream, &problem) =>
                    {
                        continue;
                    }
                    Err(problem) => problem,
                },
                Err(error) => error.into(),
            };
            self.vms.destroy(child.id).await;
            return Err(problem);
        }
    }

    /// Ends a fork server whose copy has failed. Returns false if the child was deleted instead.
    fn give_up_server(&self, stream: &StreamName, problem: &OperationError) -> bool {
        if matches!(
            problem,
            OperationError::ChildDeleted | OperationError::Gone(_)
        ) {
            return false;
        }
        let problem = problem.reason();
        tracing::warn!(%stream, problem, "cannot copy a fork server; the forks of its snapshot will be loaded");
        self.vms
            .engine()
            .fork_servers
            .remove(stream, NoCopy::Failed(problem));
        true
    }

    async fn load_stream(
        &self,
        child: VmId,
        stream: CheckedStream,
    ) -> Result<VmHandle, OperationError> {
        let handle = self.vms.get(child).ok_or(OperationError::ChildDeleted)?;
        let _turn = self.wait_for_turn().await;
        handle
            .ask(|done| VmCommand::Load { stream, done })
            .await??;
        Ok(handle)
    }

    /// Starts a loaded child as the given boot of VM `id`, and returns when it started. With [`AfterLoad::Pause`] the
    /// guest stays paused. Fails if the VM has been deleted meanwhile.
    pub async fn resume(
        &self,
        handle: &VmHandle,
        id: VmId,
        boot: u64,
        then: AfterLoad,
    ) -> Result<Instant, OperationError> {
        if handle.has_started() {
            // An earlier agent had already started the child.
            return Ok(Instant::now());
        }

        let name = vm_name(id);
        let state = self.cluster.state();
        let vm = state.vms.get(&id).ok_or(OperationError::VmDeleted)?;
        debug_assert!(vm.tentative.is_none(), "a guest runs only after its claim");
        handle.set_rates(&state, id);
        let layers = state.layers_in(vm, boot);
        let layer_disk = layers::fetch(&self.cluster, &self.storage, &layers).await?;
        Ok(handle
            .ask(|done| VmCommand::Go {
                name,
                boot,
                then,
                layer_disk,
                done,
            })
            .await??)
    }

    /// Waits until few other processes are started or loaded. Owners have taken their turns before, with the operation.
    async fn wait_for_turn(&self) -> Turn {
        self.starts.take("").await
    }

    async fn spawn(
        &self,
        child: &Child,
        hardware: Hardware,
        backing: &Backing,
        stream: Option<StreamName>,
        priority: StartPriority,
    ) -> Result<ProcessOrigin, OperationError> {
        let handle = self.vms.get_or_create(child.id, backing.lineage)?;
        let mut launch = Box::new(launch::restore(
            &self.cluster.state(),
            child,
            hardware,
            handle.place(),
            &backing.layers,
        )?);
        launch.stream.clone_from(&stream);
        launch.priority = priority;

        let engine = self.vms.engine();
        let stream = engine
            .fork_servers
            .check_hardware(&launch.hardware)
            .and(stream.ok_or(NoCopy::NoServer));
        let reason = match stream
            .and_then(|stream| Ok((fork_server_for(engine, &launch, &stream)?, stream)))
        {
            Ok((server, stream)) => {
                let copy = Launch {
                    copy_of: Some(server),
                    ..(*launch).clone()
                };
                match prestart(&handle, Box::new(copy)).await {
                    Ok(()) => return Ok(ProcessOrigin::Copied),
                    Err(problem) if self.give_up_server(&stream, &problem) => {
                        // The copy has left its overlay behind.
                        return Box::pin(self.spawn(
                            child,
                            launch.hardware,
                            backing,
                            Some(stream),
                            priority,
                        ))
                        .await;
                    }
                    Err(problem) => return Err(problem),
                }
            }
            Err(reason) => reason,
        };
        prestart(&handle, launch).await?;
        Ok(ProcessOrigin::Loaded(reason))
    }
}

async fn prestart(handle: &VmHandle, launch: Box<Launch>) -> Result<(), OperationError> {
    Ok(handle
        .ask(|done| VmCommand::Prestart { launch, done })
        .await??)
}

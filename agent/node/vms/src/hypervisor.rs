//! The boundary to the processes of VMs. All other code only sends [commands](VmCommand) to a VM's task, and observes
//! what the task publishes.

use std::{fmt::Debug, sync::Arc};

use futures::future::BoxFuture;
use helpers::fence::Fence;
use os::process::ProcessId;
use qemu::{console::Wire, machine::Engine, names::VmName, network_link::NetworkLink};
use tokio::sync::{mpsc, oneshot, watch};

use crate::{command::VmCommand, guest::Guest, status::VmStatus};

/// Provides the tasks of VMs. [`QemuHypervisor`](crate::task::QemuHypervisor) is the real one; the simulation has a model.
pub trait Hypervisor: Debug + Send + Sync {
    /// Returns the task of a VM. It runs until the VM is destroyed or all handles are dropped. The VM's process outlives
    /// the task.
    fn task(&self, setup: TaskSetup) -> BoxFuture<'static, ()>;
}

/// What the task of a VM begins with.
#[derive(Debug)]
pub struct TaskSetup {
    pub engine: Arc<Engine>,
    pub name: VmName,
    pub commands: mpsc::Receiver<VmCommand>,
    /// Where the task publishes the VM's condition.
    pub seen: Arc<watch::Sender<VmStatus>>,
    /// Where the task publishes the VM's process.
    pub process: Arc<watch::Sender<Option<ProcessId>>>,
    /// Given for the VM of an earlier agent. The task first takes that over, and then answers.
    pub adopted: Option<oneshot::Sender<()>>,
    pub(crate) console: Wire,
    pub(crate) network_link: NetworkLink,
    pub(crate) guest: Guest,
    /// Admits a process before its guest runs.
    pub fence: Arc<Fence>,
}

//! Fetches the files of a VM that moves here, and loads a process with them.

use std::{io, sync::Arc};

use qemu::{console::keep_before, failpoint, hardware::Hardware, machine::Shape};
use raft::state::{CHILD_BYTES, Content, Operation, Vm};
use tokio::task::spawn_blocking;
use tokio_util::task::AbortOnDropHandle;

use super::{Arrival, Received};
use crate::{
    host::admission::Need,
    storage::{names, transfer::Goods},
    vms::{
        VmHandle,
        command::Command,
        fork::{
            Parts, Starting,
            children::{check, load_child},
            errors::OperationError,
            run::Run,
        },
        launch::{self, Kind},
        vm_name,
    },
};

impl Run {
    /// Fetches the files of a transfer. For the last transfer of a running VM, returns a process that is loaded with
    /// the snapshot.
    pub(super) async fn prepare(
        &self,
        vm: &Arc<Vm>,
        operation: &Operation,
        received: &mut Received,
        arrival: &Arrival,
    ) -> Result<Option<VmHandle>, OperationError> {
        let (from, id) = (operation.node, operation.snapshot);
        let stock = &mut received.stock;
        let Some(content) = &arrival.content else {
            let goods = Goods::Disk(arrival.disk.as_deref().unwrap_or_default());
            let hypervisor = &self.hypervisor;
            hypervisor
                .storage
                .stock_up(stock, id, vm.lineage, goods, from)
                .await?;
            hypervisor.storage.layers_on_disk(goods).await?;
            return Ok(None);
        };
        let hardware =
            launch::snapshot_hardware(&vm.spec, content, &self.hypervisor.host.fitness.now());
        let hardware = hardware?;
        if !arrival.last {
            let goods = Goods::Ahead(content);
            let hypervisor = &self.hypervisor;
            hypervisor
                .storage
                .stock_up(stock, id, vm.lineage, goods, from)
                .await?;
            hypervisor.storage.layers_on_disk(goods).await?;
            self.note("the files sent ahead are here");
            failpoint::reached("move.ahead-here");
            if received.waiting.is_none() {
                received.waiting = Some(self.start_waiting_process(vm, content, hardware).await?);
            }
            return Ok(None);
        }
        let goods = Goods::Moment(content);
        self.hypervisor
            .storage
            .stock_up(stock, id, vm.lineage, goods, from)
            .await?;
        self.note("its snapshot is here");
        failpoint::reached("move.moment-here");
        let (hypervisor, parts) = (&self.hypervisor, Parts::of(&self.hypervisor, content)?);
        let starting = received
            .waiting
            .take()
            .map(|handle| self.shape(vm, parts.clone(), handle));
        let child = self.child(vm);
        let stream = check(hypervisor, names::stream(content));
        let loading = load_child(hypervisor, &child, hardware, &parts, stream, starting);
        let (loaded, synced) = tokio::join!(loading, hypervisor.storage.layers_on_disk(goods));
        synced?;
        self.note("loaded");
        let handle = loaded?;
        self.keep_printed(std::mem::take(&mut received.printed))
            .await;
        Ok(Some(handle))
    }

    /// Places the console output from the old node before the output on this node. A failure is only logged, because
    /// the VM is stopped meanwhile.
    async fn keep_printed(&self, printed: Vec<u8>) {
        let layout = &self.hypervisor.vms.engine().layout;
        let log = layout.vm(&vm_name(self.operation.child(0))).console_log();
        let kept = spawn_blocking(move || keep_before(&log, &printed)).await;
        if let Err(error) = kept.map_err(io::Error::other).flatten() {
            tracing::warn!(operation = %self.operation, %error, "the console output of a VM from its old node is lost");
        }
    }

    /// Starts a process before the VM is stopped, so that its start does not add to the downtime.
    async fn start_waiting_process(
        &self,
        vm: &Vm,
        content: &Content,
        hardware: Hardware,
    ) -> Result<VmHandle, OperationError> {
        let hypervisor = &self.hypervisor;
        hypervisor.host.admit(Need {
            memory: CHILD_BYTES,
            disk: 0,
        })?;
        let base = names::base_name(content.base);
        let lineage = hypervisor.vms.lineage_of(&base)?;
        let kind = Kind::of(
            &hypervisor.cluster.state(),
            &vm.spec,
            hardware,
            lineage,
            &hypervisor.host.fitness.now(),
        );
        let kind = kind?;
        let id = self.operation.child(0);
        let handle = hypervisor.vms.get_or_create(id, lineage);
        let handle = handle?;
        let launch = launch::shapeless(id, kind, handle.place());
        let started = handle.ask(|done| Command::Prestart {
            launch: Box::new(launch),
            done,
        });
        started.await??;
        self.note("a process is waiting for it");
        Ok(handle)
    }

    /// Gives the waiting process its disk. It then waits for its stream.
    fn shape(&self, vm: &Vm, parts: Parts, handle: VmHandle) -> Starting {
        let shape = Shape {
            stream: None,
            below: parts.layers.clone(),
            disk_bytes: vm.spec.disk_bytes,
        };
        let started = self.hypervisor.tasks.spawn(async move {
            let shaped = handle.ask(|done| Command::Shape {
                shape: Box::new(shape),
                done,
            });
            Ok(shaped.await??)
        });
        Starting {
            parts,
            disk_bytes: vm.spec.disk_bytes,
            started: AbortOnDropHandle::new(started),
        }
    }
}

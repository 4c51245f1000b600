//! Runs the [contract] of hypervisors with the model.

use std::time::Duration;

use anyhow::Context as _;
use contract::{Rig, Step};
use proto::v1::{self, PowerAction};
use qemu::{layout::Layout, record::VmRecord};

use crate::{
    model::processes::GuestEventKind,
    workload,
    world::{IMAGE, REST_TIMEOUT, Size, World},
};

pub fn run() -> anyhow::Result<World> {
    let mut world = World::found(1, Size::Small, Vec::new())?;
    contract::check(&mut world)?;
    Ok(world)
}

impl Rig for World {
    fn take(&mut self, step: Step, vm: &str) -> anyhow::Result<()> {
        let name = vm.to_owned();
        let request = match step {
            Step::Create => v1::CreateVmRequest {
                name,
                restart: v1::RestartPolicy::Never.into(),
                ..workload::creation(IMAGE)
            }
            .into(),
            Step::Fork { paused } => v1::ForkRequest {
                name,
                paused,
                ..workload::forks("parent".to_owned(), 1)
            }
            .into(),
            Step::Snapshot => v1::CreateSnapshotRequest {
                name: "kept".to_owned(),
                ..workload::capture(name)
            }
            .into(),
            Step::Reset => v1::ResetVmRequest {
                vm: name,
                snapshot: "@kept".to_owned(),
                ..Default::default()
            }
            .into(),
            Step::Pause => workload::power(name, PowerAction::Pause),
            Step::Resume => workload::power(name, PowerAction::Resume),
            Step::Suspend => workload::suspension(name),
            Step::Stop => workload::power(name, PowerAction::Stop),
            Step::Start => workload::power(name, PowerAction::Start),
            Step::KillProcess => {
                let process = self.record_in(vm, "running")?.process;
                self.host_mut(1)?.has_had_fault = true;
                self.processes
                    .end(process.context("no process")?, GuestEventKind::Lost);
                return Ok(());
            }
            Step::RestartAgent => {
                self.host_mut(1)?.kill_agent();
                self.host_mut(1)?.start_agent()?;
                return self.run_for(Duration::from_secs(3));
            }
        };
        self.run_client(self.sender().demand(request)).map(drop)
    }

    fn record_in(&mut self, vm: &str, phase: &str) -> anyhow::Result<VmRecord> {
        let find = |world: &Self| {
            world
                .state()
                .vms
                .all_named(vm)
                .next()
                .cloned()
                .context("no such VM")
        };
        self.run_until(phase, REST_TIMEOUT, |world| {
            Ok(format!("{:?}", find(world)?.phase).eq_ignore_ascii_case(phase))
        })?;

        let directory = Layout::at(self.hosts[&1].disk.root()).vm(&vms::vm_name(find(self)?.id));
        VmRecord::load(&directory)?.context("no record")
    }
}

//! Runs the contract of hypervisors with the model and with QEMU.

use std::process::Command;

use anyhow::Context as _;
use contract::{Rig, Step};
use harness::{
    cluster::{Cluster, signal},
    soundness::record,
    task_images::fp,
};
use qemu::record::VmRecord;
use rustix::process::Signal;

struct RealNode(Cluster);

impl Rig for RealNode {
    fn take(&mut self, step: Step, vm: &str) -> anyhow::Result<()> {
        let words = match step {
            Step::Create => "vm create VM --image minimal --restart never --wait",
            Step::Fork { paused: true } => "fork parent --name VM --paused",
            Step::Fork { paused: false } => "fork parent --name VM",
            Step::Snapshot => "snapshot create VM kept --wait",
            Step::Reset => "vm reset VM --to @kept",
            Step::Pause => "vm pause VM",
            Step::Resume => "vm resume VM",
            Step::Suspend => "vm suspend VM",
            Step::Stop => "vm stop --force VM",
            Step::Start => "vm start VM",
            Step::KillProcess => {
                let process = self.record_in(vm, "running")?.process;
                return signal(process.context("no process")?.pid, Signal::KILL);
            }
            Step::RestartAgent => {
                let agent = self.0.node_mut(1);
                agent.kill()?;
                agent.start()?;
                agent.wait_answers()?;
                return self.0.wait_online(1);
            }
        };
        fp(&self.0, &words.replace("VM", vm)).map(drop)
    }

    fn record_in(&mut self, vm: &str, phase: &str) -> anyhow::Result<VmRecord> {
        record(&self.0, &self.0.wait_vm(1, vm, phase)?)
    }
}

#[test]
fn the_model_and_qemu_keep_the_same_contract() -> anyhow::Result<()> {
    let mut model = Command::new(env!("CARGO_BIN_EXE_simulation"));
    assert!(model.args(["1", "--contract"]).status()?.success());

    contract::check(&mut RealNode(Cluster::with_minimal(1)?))
}

//! `fpagent doctor --boot` on a host without an agent.

use std::{
    path::PathBuf,
    process::{Command, Stdio},
};

use anyhow::ensure;
use harness::{
    cluster::TIMEOUT,
    fpagent,
    processes::{of_folder, signal},
    wait_for,
};
use rustix::process::Signal;

#[test]
fn an_interrupted_trial_leaves_no_agent_and_no_vm() -> anyhow::Result<()> {
    let empty = tempfile::tempdir()?;
    let address = format!("unix://{}/agent.sock", empty.path().display());
    let doctor = Command::new(fpagent::binary())
        .args(["--addr", &address, "doctor", "--boot"])
        .stdout(Stdio::piped())
        .spawn()?;
    let folder = PathBuf::from(format!("/var/tmp/fpagent-doctor-{}", doctor.id()));

    wait_for("the trial's VM to get its folder", TIMEOUT, || {
        let vms = folder.join("node/vms").read_dir();
        Ok(vms.is_ok_and(|mut vms| vms.next().is_some()).then_some(()))
    })?;
    signal(doctor.id(), Signal::TERM)?;
    let output = doctor.wait_with_output()?;

    let report = String::from_utf8_lossy(&output.stdout);
    ensure!(!folder.exists(), "{} is left: {report}", folder.display());
    ensure!(
        output.status.code() == Some(1) && report.contains("interrupted"),
        "{report}"
    );
    wait_for("the trial's processes to end", TIMEOUT, || {
        Ok(of_folder(&folder)?.is_empty().then_some(()))
    })
}

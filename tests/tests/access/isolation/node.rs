//! A node whose QEMU processes are examined.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use harness::cluster::Cluster;
use qemu::record::VmRecord;

pub(super) struct Node(pub(super) Cluster);

impl Node {
    pub(super) fn data(&self) -> &Path {
        &self.0.node(1).data
    }

    /// Runs a command of `fpagent` that must succeed.
    pub(super) fn fp(&self, command: &str) -> anyhow::Result<()> {
        self.0
            .node(1)
            .fp(&Vec::from_iter(command.split(' ')))?
            .success()
    }

    /// Runs a command of `fpagent` that must fail with these words.
    pub(super) fn refuses(&self, command: &str, words: &[&str]) -> anyhow::Result<()> {
        self.0
            .node(1)
            .fp(&Vec::from_iter(command.split(' ')))?
            .refused(words)
    }

    /// Returns the result of one of the checks of `doctor`, as JSON.
    pub(super) fn doctor(&self, name: &str) -> anyhow::Result<String> {
        let report = self.0.node(1).json(&["doctor"])?;
        let mut checks = report["items"].as_array().context("no checks")?.iter();
        let check = checks.find(|check| check["name"] == name);
        Ok(check
            .with_context(|| format!("no {name} in {report}"))?
            .to_string())
    }

    pub(super) fn folder(&self, vm: &str) -> anyhow::Result<PathBuf> {
        let vm = self.0.vm(1, vm)?;
        Ok(self
            .data()
            .join("vms")
            .join(vm["id"].as_str().context("no id")?))
    }

    pub(super) fn record(&self, vm: &str) -> anyhow::Result<VmRecord> {
        Ok(serde_json::from_slice(&fs::read(
            self.folder(vm)?.join("vm.json"),
        )?)?)
    }

    pub(super) fn pid(&self, vm: &str) -> anyhow::Result<u32> {
        let vm = self.0.vm(1, vm)?;
        Ok(u32::try_from(vm["pid"].as_u64().context("no pid")?)?)
    }

    /// Returns the path of the layer that a VM writes.
    pub(super) fn top_layer(&self, vm: &str) -> anyhow::Result<PathBuf> {
        let record = self.record(vm)?;
        let top = record.layers.first().context("no disk")?;
        Ok(self.data().join(qemu::layout::layer(top)))
    }

    /// Returns the number of a descriptor of a VM's process that leads to `file`.
    pub(super) fn descriptor_of(&self, vm: &str, file: &Path) -> anyhow::Result<u64> {
        let mut all = descriptors(self.pid(vm)?)?.into_iter();
        let found = all.find(|(_, target)| target == file);
        Ok(found
            .with_context(|| format!("{vm} does not have {}", file.display()))?
            .0)
    }
}

/// Returns the descriptors of a process with their targets.
pub(super) fn descriptors(pid: u32) -> anyhow::Result<BTreeMap<u64, PathBuf>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
        let entry = entry?;
        // The descriptor may have been closed.
        if let Ok(target) = fs::read_link(entry.path()) {
            found.insert(entry.file_name().to_string_lossy().parse()?, target);
        }
    }
    Ok(found)
}

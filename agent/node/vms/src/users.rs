//! User and group ids of QEMU processes. Each VM has its own user. Each lineage has its own group, which owns the files
//! of the lineage.

use std::{
    collections::BTreeSet,
    io,
    ops::RangeInclusive,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use async_trait::async_trait;
use client::failure::chain;
use domain::{Content, VmId};
use qemu::{names::DiskLayerName, record::VmRecord, starter_base};
use storage::{
    files::FileSet,
    lineages::{FileUsers, NoUser, Reserved, USERS},
    transfer::FileName,
};

use super::{VmHandle, Vms, command::VmCommand, registry::Registry, vm_name};

impl Vms {
    /// The range of user and group ids; `None` if the agent does not change users.
    fn numbers(&self) -> Option<RangeInclusive<u32>> {
        self.first_user.map(|first| first + 1..=first + USERS)
    }

    /// Returns a free user id, with the group id of the lineage or a free one.
    pub(super) fn free_user(
        &self,
        handles: &Registry,
        lineage: Option<u32>,
    ) -> Result<Option<(u32, u32)>, NoUser> {
        let Some(mut numbers) = self.numbers() else {
            return Ok(None);
        };
        let mut uid = handles.free_user(*numbers.start());
        // The copies of a deleted VM's process keep its user, also those that its guest has made it create.
        while numbers.contains(&uid) && os::process::has_processes(uid) {
            uid = handles.free_user(uid + 1);
        }
        let uid = Some(uid).filter(|uid| numbers.contains(uid));
        let gid = match lineage {
            Some(gid) => Some(gid),
            None => {
                let groups = self.groups(handles).map_err(NoUser::Unseen)?;
                numbers.find(|gid| !groups.contains(gid))
            }
        };
        uid.zip(gid).map(Some).ok_or(NoUser::AllTaken)
    }

    /// Group ids of all lineages with files or VMs on this node.
    fn groups(&self, handles: &Registry) -> io::Result<BTreeSet<u32>> {
        // Files may outlive their VM.
        let mut groups = self.engine.layout.lineages()?;
        groups.extend(handles.all().values().filter_map(VmHandle::lineage));
        groups.extend(self.reserved.lock().values().map(|group| **group));
        Ok(groups)
    }

    /// Group id of the lineage to which a snapshot's files belong; `None` if the agent does not change users.
    pub fn lineage_of(&self, content: &Content) -> Result<Option<u32>, NoUser> {
        let memory = content.memory().map(|used| used.file);
        let own_memory = memory.filter(|file| starter_base::checksum(*file).is_none());
        // The stream comes last, because a VM that moves sends its other files ahead.
        let file = own_memory
            .map(FileName::Base)
            .chain(content.layers.iter().copied().map(FileName::DiskLayer))
            .next()
            .unwrap_or(FileName::Stream(content.stream));

        self.lineage_of_file(&file.path(&self.engine.layout), || {
            format!("file {}", file.relative())
        })
    }

    /// As [`Vms::lineage_of`], for a disk layer.
    pub fn lineage_of_layer(&self, layer: &DiskLayerName) -> Result<Option<u32>, NoUser> {
        let file = self.engine.layout.layer(layer);
        self.lineage_of_file(&file, || format!("layer {layer}"))
    }

    fn lineage_of_file(
        &self,
        file: &Path,
        name: impl Fn() -> String,
    ) -> Result<Option<u32>, NoUser> {
        let Some(numbers) = self.numbers() else {
            return Ok(None);
        };
        match std::fs::metadata(file).map_err(NoUser::Unseen)?.gid() {
            // The file's group may have been changed. A QEMU process must never run in a group of the host itself.
            other if !numbers.contains(&other) => Err(NoUser::Foreign(name())),
            group => Ok(Some(group)),
        }
    }
}

#[async_trait]
impl FileUsers for Vms {
    fn reserve_lineage(
        &self,
        lineage: VmId,
        files: &mut dyn Iterator<Item = PathBuf>,
        vms: &mut dyn Iterator<Item = VmId>,
    ) -> Result<Reserved, NoUser> {
        let Some(mut numbers) = self.numbers() else {
            return Ok(Reserved { group: None });
        };
        let handles = self.handles();
        if let Some(group) = self.reserved.lock().get(&lineage) {
            let group = Some(Arc::clone(group));
            return Ok(Reserved { group });
        }

        let mut of_files = files
            .filter_map(|file| Some(std::fs::metadata(file).ok()?.gid()))
            .filter(|group| numbers.contains(group));
        let mut of_vms = vms.filter_map(|vm| handles.get(&vm)?.lineage());
        let here = of_files.next().or_else(|| of_vms.next());
        let group = match here {
            Some(group) => group,
            None => {
                let groups = self.groups(&handles).map_err(NoUser::Unseen)?;
                let free = numbers.find(|group| !groups.contains(group));
                free.ok_or(NoUser::AllTaken)?
            }
        };

        let group = Arc::new(group);
        let mut reserved = self.reserved.lock();
        // Drop unused reservations: the lineage's files, if there are any, now keep the id in use.
        reserved.retain(|_, group| Arc::strong_count(group) > 1);
        reserved.insert(lineage, Arc::clone(&group));
        Ok(Reserved { group: Some(group) })
    }

    async fn end_those_that_need(&self, files: &FileSet, problem: &str) {
        let layout = &self.engine.layout;
        for (vm, handle) in self.all() {
            let record = match VmRecord::load(&layout.vm(&vm_name(vm))) {
                Ok(Some(record)) => record,
                // Without a record, the VM uses no files.
                Ok(None) => continue,
                Err(error) => {
                    tracing::warn!(%vm, error = %chain(&error), "cannot tell which files a VM needs");
                    continue;
                }
            };
            let mut needs = FileSet::default();
            needs.add_record(&record);
            if !needs.is_disjoint(files) {
                tracing::error!(%vm, problem, "killing a VM: files that it needs cannot be fetched");
                // If the VM's task has ended, so has the VM.
                let _gone = handle
                    .tell(VmCommand::LoseFiles {
                        problem: problem.to_owned(),
                    })
                    .await;
            }
        }
    }
}

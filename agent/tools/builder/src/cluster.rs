//! The calls with which a build manages its VMs, snapshots and images.

use std::time::Duration;

use client::{ask, change, failure::Failure, map::lease::Lease, reach::Reach};
use proto::v1::{self, Image, Keep, Reason, Snapshot, keep::HowLong, set_keep_request::Object};
use ulid::Ulid;

use crate::machine::RunningVm;

pub use domain::{BUILD_MARK as MARK, BUILD_PREFIX as PREFIX};

/// Time limit for one call, which may convert or transfer a whole disk.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(3600);
/// Time for which a replaced snapshot stays, because another build may be about to fork it.
const REPLACED_TTL: Duration = Duration::from_secs(600);

/// Time from the end of an entry point to that of its VM, on a busy host.
const ENDS_WITHIN: Duration = Duration::from_secs(10);

/// The cluster, as a build uses it.
#[derive(Clone, Copy)]
pub struct Cluster<'a> {
    pub reach: &'a Reach,
    /// Keeps the build's VMs.
    pub lease: &'a Lease<'a>,
}

impl<'a> Cluster<'a> {
    pub async fn boot(self, mut request: v1::CreateVmRequest) -> Result<RunningVm<'a>, Failure> {
        request.name = new_name();
        request.request_id = Ulid::generate().to_string();
        request.keep = Some(self.lease.keeps());
        request.wait = true;
        let created = self.reach.change(&request.request_id, async |attempt| {
            attempt
                .vms()
                .create_vm(attempt.request(request.clone()))
                .await
        });
        Ok(RunningVm::new(self.reach, created.await?.id))
    }

    pub async fn fork(self, snapshot: &str, name: String) -> Result<RunningVm<'a>, Failure> {
        let source = format!("@{snapshot}");
        let keep = Some(self.lease.keeps());
        let forked = change!(
            self.reach,
            vms.fork,
            ForkRequest {
                source: source,
                count: 1,
                no_volumes: true,
                settings: [(guest::temporary::BUILD_SETTING.to_owned(), String::new())].into(),
                checkpoints: Some(Default::default()),
                name: name,
                keep: keep
            }
        )?;
        let child = forked.children.into_iter().next().unwrap_or_default();
        match child.error.as_str() {
            "" => Ok(RunningVm::new(self.reach, child.id)),
            error => Err(Failure::refused(
                error,
                "--no-cache, or skip_cache in the API, builds without the snapshots of earlier builds",
            ).with_reason(Reason::WorkFailed)),
        }
    }

    pub async fn remove(self, machine: RunningVm<'_>) -> Result<(), Failure> {
        change!(
            self.reach,
            vms.delete_vm,
            DeleteVmRequest {
                vm: machine.id,
                force: true
            }
        )
        .map(drop)
    }

    pub async fn describe(self, machine: &RunningVm<'_>) -> Result<v1::Vm, Failure> {
        let request = v1::GetVmRequest {
            vm: machine.id.clone(),
        };
        ask!(self.reach, vms.get_vm, request.clone())
    }

    /// Adds to the disk of a VM, and to its file system.
    pub async fn grow_disk(self, machine: &RunningVm<'_>, bytes: u64) -> Result<(), Failure> {
        let vm = self.describe(machine).await?;
        let resized = change!(
            self.reach,
            vms.resize_vm,
            ResizeVmRequest {
                vm: vm.id,
                disk_bytes: vm.disk_bytes + bytes
            }
        )?;

        match resized.file_system_problem.as_str() {
            "" => Ok(()),
            problem => Err(Failure::refused(
                format!("the file system cannot grow: {problem}"),
                "",
            )),
        }
    }

    /// Shuts a VM down, and boots it in a new process.
    pub async fn reboot(self, machine: &RunningVm<'_>) -> Result<(), Failure> {
        for action in [v1::PowerAction::Stop, v1::PowerAction::Start] {
            change!(
                self.reach,
                vms.set_vm_power,
                SetVmPowerRequest {
                    vm: machine.id.clone(),
                    action: action.into()
                }
            )?;
        }
        Ok(())
    }

    /// Returns whether a VM has ended, or ends soon.
    pub async fn ends(self, machine: &RunningVm<'_>) -> bool {
        let request = v1::WaitVmRequest {
            vm: machine.id.clone(),
            until: v1::WaitFor::Exit.into(),
            port: 0,
        };
        let ended = async { ask!(self.reach, vms.wait_vm, request.clone()) };
        matches!(tokio::time::timeout(ENDS_WITHIN, ended).await, Ok(Ok(_)))
    }

    /// Waits until no other build of the owner works on `name`. Releases the previous lock.
    pub async fn lock(self, name: &str) -> Result<(), Failure> {
        let mut request = v1::SetLockRequest {
            lease: self.lease.id().to_owned(),
            lock: name.to_owned(),
            wait: false,
        };
        loop {
            match ask!(self.reach, leases.set_lock, request.clone()) {
                Err(failure) if failure.reason == Reason::NameTaken => {}
                locked => return locked.map(drop),
            }
            if !std::mem::replace(&mut request.wait, true) {
                eprintln!("    waiting for another build or import that does the same");
            }
        }
    }

    pub async fn unlock(self) -> Result<(), Failure> {
        self.lock("").await
    }

    /// Returns when the new VMs of the build's owner get nested virtualization.
    pub async fn nested_allowance(self) -> Result<v1::Allowance, Failure> {
        let request = v1::ListIsolationLimitsRequest {};
        let listed = ask!(self.reach, owners.list_isolation_limits, request)?;
        Ok(listed.own.unwrap_or_default().nested())
    }

    /// Returns whether one of these nodes is online.
    pub async fn is_reachable(self, holders: &[String]) -> Result<bool, Failure> {
        let nodes = ask!(
            self.reach,
            nodes.list_nodes,
            v1::ListNodesRequest::default()
        )?
        .nodes;
        Ok(nodes
            .iter()
            .any(|node| holders.contains(&node.name) && node.state() != v1::NodeState::Offline))
    }

    /// Returns whether the snapshot is in reach of a node that runs it as it would run a new VM.
    pub async fn suits(self, snapshot: &Snapshot) -> Result<bool, Failure> {
        if snapshot.loadable_from_store {
            return Ok(true);
        }

        let mut holders = snapshot.nodes.clone();
        holders.retain(|node| !snapshot.unsuitable_nodes.contains(node));
        self.is_reachable(&holders).await
    }

    /// Finds a snapshot of the build's owner.
    pub async fn snapshot(self, name: &str) -> Result<Option<Snapshot>, Failure> {
        let found = optional(ask!(
            self.reach,
            snapshots.get_snapshot,
            v1::GetSnapshotRequest {
                snapshot: name.into()
            }
        ))?;
        Ok(found.filter(|found| found.name == name && found.owner == self.lease.owner()))
    }

    /// Takes a snapshot, which ends with the build unless it gets a name.
    pub async fn capture(self, machine: &RunningVm<'_>) -> Result<String, Failure> {
        self.create_snapshot(machine, true).await
    }

    /// Like [`Self::capture`], but returns when the snapshot is on disk. The cluster names it without waiting.
    pub async fn capture_template(self, machine: &RunningVm<'_>) -> Result<String, Failure> {
        self.create_snapshot(machine, false).await
    }

    async fn create_snapshot(
        self,
        machine: &RunningVm<'_>,
        no_wait: bool,
    ) -> Result<String, Failure> {
        let vm = machine.id.clone();
        let keep = Some(self.lease.keeps());
        Ok(change!(
            self.reach,
            snapshots.create_snapshot,
            CreateSnapshotRequest {
                vm: vm,
                name: new_name(),
                keep: keep,
                no_wait: no_wait
            }
        )?
        .id)
    }

    /// Moves a name to a snapshot, and keeps it for `ttl` or for ever. Forks of the replaced snapshot continue.
    /// The number of prepared forks moves with the name.
    pub async fn name(
        self,
        id: &str,
        name: &str,
        ttl: Option<Duration>,
    ) -> Result<Snapshot, Failure> {
        self.keep(id, ttl).await?;
        if let Some(old) = self.snapshot(name).await? {
            self.tag(&old.id, new_name()).await?;
            self.keep(&old.id, Some(REPLACED_TTL)).await?;
            if old.warm > 0 {
                for (snapshot, count) in [(&*old.id, 0), (id, old.warm)] {
                    change!(
                        self.reach,
                        snapshots.warm_snapshot,
                        WarmSnapshotRequest {
                            snapshot: snapshot.into(),
                            count: count
                        }
                    )?;
                }
            }
        }
        self.tag(id, name.to_owned()).await
    }

    async fn tag(self, id: &str, name: String) -> Result<Snapshot, Failure> {
        change!(
            self.reach,
            snapshots.tag_snapshot,
            TagSnapshotRequest {
                snapshot: id.into(),
                name: name
            }
        )
    }

    pub async fn keep(self, snapshot: &str, ttl: Option<Duration>) -> Result<(), Failure> {
        let object = Some(Object::Snapshot(snapshot.to_owned()));
        let keep = ttl.map(|ttl| Keep {
            how_long: Some(HowLong::TtlMs(units::millis(ttl))),
        });
        change!(
            self.reach,
            leases.set_keep,
            SetKeepRequest {
                object: object,
                keep: keep
            }
        )
        .map(drop)
    }

    /// Lists the owner's base images on which nothing depends.
    pub async fn unused_bases(self) -> Result<Vec<Image>, Failure> {
        let mut images = ask!(
            self.reach,
            images.list_images,
            v1::ListImagesRequest {
                layers: false,
                unused_bases: true
            }
        )?
        .images;
        images.retain(|image| image.owner == self.lease.owner());
        Ok(images)
    }

    /// Finds an image of the build's owner.
    pub async fn image(self, name: &str) -> Result<Option<Image>, Failure> {
        let request = v1::GetImageRequest {
            image: format!("{}/{name}", self.lease.owner()),
            layer: false,
        };
        optional(ask!(self.reach, images.get_image, request.clone()))
    }

    pub async fn commit(self, snapshot: &str, name: &str) -> Result<Image, Failure> {
        change!(
            self.reach,
            images.commit_image,
            CommitImageRequest {
                snapshot: snapshot.into(),
                name: name.into()
            }
        )
    }

    pub async fn remove_image(self, image: Image) -> Result<(), Failure> {
        optional(change!(
            self.reach,
            images.delete_image,
            DeleteImageRequest { image: image.id }
        ))
        .map(drop)
    }
}

fn optional<T>(answer: Result<T, Failure>) -> Result<Option<T>, Failure> {
    match answer {
        Err(failure) if failure.reason == Reason::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// The name of the VM whose snapshot is the result. Forks are named after it.
pub fn last_vm(name: &str) -> String {
    format!("{name:.50}-built")
}

pub fn new_name() -> String {
    format!("{PREFIX}{}", Ulid::generate()).to_lowercase()
}

/// Returns the name under which later builds find the result of `inputs`.
pub fn cache_name(inputs: &serde_json::Value) -> String {
    let digest = container::digest::of(inputs.to_string().as_bytes());
    format!(
        "{PREFIX}{}",
        &digest[container::digest::PREFIX.len()..][..32]
    )
}

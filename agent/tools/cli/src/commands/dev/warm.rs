//! Makes the *warm* snapshots that the machines of worktrees and tests are forked from. Each is a fork of the cold snapshot that
//! has got a worktree's files, and has then started. So the servers of a test have never seen other code than that under test.
//!
//! A start may migrate a database, so worktrees cannot share just any warm snapshot. A worktree takes one that has started with its
//! own files, or with exactly those of a commit in its history. That is like pulling while a server runs.

use std::time::Duration;

use apply::mirror::{Mirror, Role};
use builder::{
    cluster::{Cluster, new_name},
    compose,
    machine::RunningVm,
    steps::{CacheOptions, cached},
    work::refused,
};
use client::{ask, change, failure::Failure};
use prost::Message;
use proto::v1::{EgressPolicy, ForkRequest, ForkedVm, Reason, WaitFor, WaitVmRequest};
use serde::Serialize;
use serde_json::json;
use tree::{git, mirror::Listing};

use super::{
    data, entry_point,
    notes::Notes,
    options,
    session::{Dev, Renewal, check_sent},
    starts::Starts,
};
use crate::{commands::build::with_cluster, context::Context, project::short_hash};

/// How long a snapshot that no other worktree can use stays after its last fork.
pub(super) const STACK_TTL: Duration = Duration::from_secs(15 * 60);
/// How long a fork waits for capacity.
const QUEUE: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
pub(super) enum Purpose {
    Worktree,
    Tests,
}

/// Describes a warm snapshot.
pub(super) struct Start<'a> {
    pub cold: &'a str,
    pub files: &'a Listing,
    pub purpose: Purpose,
    /// A change of the build's policy, which applies before the servers start.
    pub egress: Option<&'a EgressPolicy>,
    /// A snapshot of the machine whose data is carried over.
    pub data: Option<&'a str>,
}

impl Start<'_> {
    /// Returns the id of the snapshot.
    pub async fn find_or_make(&self, dev: &Dev<'_>, renewal: Renewal) -> Result<String, Failure> {
        let project = dev.project()?;
        let args = options::parse(&project, &project.root)?;
        let is_shared = self.purpose == Purpose::Worktree && self.data.is_none();
        let cache = CacheOptions {
            is_skipped: renewal == Renewal::Rebuild || self.data.is_some(),
            ttl: if is_shared { args.cache_ttl } else { STACK_TTL },
        };

        // Git may ignore the file of the settings.
        let policy = self.egress.map(Message::encode_to_vec);
        let settings = json!([self.cold, project.settings.refresh, policy]);
        let starts = Starts::of(&dev.identity, &short_hash(settings.to_string().as_bytes()));
        let key = json!([
            settings,
            self.purpose,
            hash_of(self.files)?,
            project.settings.ports,
            self.data
        ]);

        with_cluster(dev.context, async |cluster| {
            if is_shared && renewal != Renewal::Fresh && !cache.is_skipped {
                for snapshot in starts.in_history() {
                    match cluster.keep(&snapshot, Some(cache.ttl)).await {
                        Err(failure) if failure.reason == Reason::NotFound => {}
                        kept => return kept.map(|()| snapshot),
                    }
                }
            }

            let mut is_clean = false;
            let starting = cached(cluster, cache, key, async || {
                let machine = cluster.fork(self.cold, new_name()).await?;
                is_clean = self.run(dev, cluster, &machine, args.ready_timeout).await?;
                Ok(machine)
            });
            let warm = starting.await?;

            // What a start has made of one commit's files must not come back to a worktree with others.
            if is_shared
                && is_clean
                && let Some(commit) = git::clean_commit(&project.root).map_err(refused)?
                && dev.worktree.list().await? == *self.files
            {
                starts.add(&commit, &warm).map_err(refused)?;
            }
            Ok(warm)
        })
        .await
    }

    /// Gives a fork of the cold snapshot its files and its data, and starts its servers. Returns false if files must come back.
    async fn run(
        &self,
        dev: &Dev<'_>,
        cluster: Cluster<'_>,
        machine: &RunningVm<'_>,
        timeout: Duration,
    ) -> Result<bool, Failure> {
        let mut mirror = dev.look_at(machine).await?;
        mirror.disown_changes().await?;
        check_sent(mirror.send(self.files).await?)?;
        let notes = Notes::of(&mirror)?;
        if notes.is_compose() {
            compose::build_images(machine).await?;
        }

        if let Some(snapshot) = self.data {
            mirror = data::carry(dev, cluster, snapshot, machine, &notes, self.files).await?;
            check_sent(mirror.send(self.files).await?)?;
        }

        machine.set_egress(self.egress).await?;
        let starting = async {
            entry_point::start(cluster, machine, &notes, timeout).await?;
            self.wait_for_ports(dev, machine, timeout).await
        };
        entry_point::unless_ended(machine, starting).await?;

        let project = dev.project()?;
        if let Some(service) = &project.settings.service {
            let owner = machine
                .ask(compose::function(&["owner", service.get_ref()]))
                .await?;
            if !owner.is_empty() {
                notes
                    .give_files(machine, owner.trim(), self.files.keys())
                    .await?;
            }
        }

        let link = dev.link(&machine.id)?;
        let mut refreshed = Some(mirror.status.token);
        if project.settings.refresh.is_some()
            && let Err(failure) = notes.refresh(dev, &link).await
        {
            if self.purpose == Purpose::Tests {
                return Err(failure);
            }
            // A worktree's machine repeats it, and then reports the failure.
            refreshed = None;
        }
        let mirror = Mirror::look(link, &dev.worktree, Role::Shared, refreshed).await?;
        Ok(mirror.status.changes.is_empty())
    }

    /// Waits only for tests. A worktree's user may want to start a server with `fpagent dev` itself.
    async fn wait_for_ports(
        &self,
        dev: &Dev<'_>,
        machine: &RunningVm<'_>,
        timeout: Duration,
    ) -> Result<(), Failure> {
        let reach = dev.context.reach_for(timeout)?;
        for port in dev
            .project()?
            .settings
            .ports
            .iter()
            .filter(|_| self.purpose == Purpose::Tests)
        {
            eprintln!("==> waiting for port {port}");
            let request = WaitVmRequest {
                vm: machine.id.clone(),
                until: WaitFor::Port.into(),
                port: port.get().into(),
            };
            ask!(reach, vms.wait_vm, request.clone())?;
        }
        Ok(())
    }
}

/// Returns a hash of all that a machine gets of `files`.
fn hash_of(files: &Listing) -> Result<String, Failure> {
    let versions = files
        .iter()
        .map(|(path, node)| (path, node.kind, node.mode, node.hash));
    Ok(short_hash(&tree::encode(&Vec::from_iter(versions))?))
}

/// Makes one fork of a snapshot. Waits if the cluster is full.
pub(super) async fn fork(
    context: &Context,
    snapshot: &str,
    request: ForkRequest,
) -> Result<ForkedVm, Failure> {
    let request = ForkRequest {
        source: format!("@{snapshot}"),
        count: 1,
        queue_ms: units::millis(QUEUE),
        request_id: ulid::Ulid::generate().to_string(),
        ..request
    };
    let reach = context.reach_queued(request.queue_ms)?;
    let child = change!(reach, vms.fork, request)?
        .children
        .pop()
        .unwrap_or_default();
    if child.error.is_empty() {
        return Ok(child);
    }
    let _it_expires_otherwise = change!(
        reach,
        vms.delete_vm,
        DeleteVmRequest {
            vm: child.id,
            force: true
        }
    );
    Err(Failure::refused(child.error, ""))
}

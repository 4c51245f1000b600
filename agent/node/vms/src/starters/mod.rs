//! The starters of a node: snapshots of a kernel that waits for the disk of a container image. A VM that is to boot
//! loads one instead. The reconciler asks for them, and repeats the question while one is being made.

mod catalog;
mod maker;
mod profile;

use std::{collections::BTreeSet, io, sync::Arc, time::Duration};

use client::failure::chain;
use common::{cluster::Cluster, host::Host, metrics, tasks::TaskTracker};
use domain::{Power, State, Vm, VmId};
use parking_lot::Mutex;
use qemu::{machine::Launch, spec::Start};
use storage::Storage;
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use self::{
    catalog::{Catalog, Entry},
    maker::{Maker, StarterProblem},
    profile::Profile,
};
use super::{Vms, starter::Starter};

pub use self::catalog::StarterInfo;

/// A starter is dropped when no VM has started from it for this time.
const MAX_DISUSE: Duration = Duration::from_secs(7 * 24 * 3600);
/// How long VMs boot after their starter has failed.
const AFTER_FAILURE: Duration = Duration::from_secs(300);
/// Interval of the checks whether a VM still waits for a starter that is being made.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How a VM starts from its disk.
#[derive(Debug)]
pub enum Choice {
    Load(Arc<Starter>),
    /// Its starter is being made or verified. The reconciler is woken after that.
    Wait,
    Boot,
}

/// The parts of a node that starters need.
#[derive(Debug)]
pub struct StarterContext {
    pub cluster: Arc<Cluster>,
    pub host: Arc<Host>,
    pub storage: Arc<Storage>,
    pub vms: Arc<Vms>,
    /// Wakes the reconciler.
    pub wake: Arc<Notify>,
    pub cancel: CancellationToken,
    pub tasks: TaskTracker,
}

/// A starter that is being made or verified.
#[derive(Debug)]
struct Pending {
    profile: Profile,
    waiting: BTreeSet<VmId>,
}

/// The starters of a node.
#[derive(Debug)]
pub struct Starters {
    context: StarterContext,
    is_enabled: bool,
    maker: Maker,
    catalog: Arc<Mutex<Catalog>>,
    pending: Mutex<Vec<Pending>>,
    /// Profiles whose starter has failed, and when.
    failures: Mutex<Vec<(Profile, Instant)>>,
}

impl Starters {
    /// Finds the starters of earlier agents. Drops them unless `is_enabled`.
    pub fn open(context: StarterContext, is_enabled: bool) -> io::Result<Self> {
        let mut catalog = Catalog::open(
            context.host.engine.layout.clone(),
            context.storage.pins.clone(),
        )?;
        catalog.remove_if(|_| !is_enabled)?;
        let catalog = Arc::new(Mutex::new(catalog));

        Ok(Self {
            maker: Maker {
                host: context.host.clone(),
                storage: context.storage.clone(),
                vms: context.vms.clone(),
                catalog: catalog.clone(),
            },
            context,
            is_enabled,
            catalog,
            pending: Mutex::default(),
            failures: Mutex::default(),
        })
    }

    /// Decides how a VM starts, and begins to make its starter if that is missing. `launch` and `timeout` are those of
    /// its boot.
    pub fn choose(
        self: &Arc<Self>,
        state: &State,
        vm: &Vm,
        launch: &Launch,
        timeout: Duration,
    ) -> Choice {
        if !self.is_enabled {
            return Choice::Boot;
        }
        let Some(profile) = Profile::of(state, vm, launch, &self.context.host.fitness.now()) else {
            return Choice::Boot;
        };

        let mut pending = self.pending.lock();
        if let Some(same) = pending.iter_mut().find(|one| one.profile == profile) {
            same.waiting.insert(vm.id);
            return Choice::Wait;
        }

        self.drop_faulty();
        if self.has_failed(&profile) {
            return Choice::Boot;
        }
        if let Some(starter) = self.use_verified(&profile) {
            return Choice::Load(starter);
        }

        pending.push(Pending {
            profile: profile.clone(),
            waiting: [vm.id].into(),
        });
        let providing = Arc::clone(self).provide(profile, launch.start.clone(), timeout);
        self.context.tasks.spawn(providing);
        Choice::Wait
    }

    /// Like [`Self::choose`], for a caller that does not wait: returns the starter only if it is ready.
    pub fn find_ready(&self, state: &State, vm: &Vm, launch: &Launch) -> Option<Arc<Starter>> {
        let profile = Profile::of(state, vm, launch, &self.context.host.fitness.now())?;
        self.drop_faulty();
        self.use_verified(&profile)
    }

    fn use_verified(&self, profile: &Profile) -> Option<Arc<Starter>> {
        let mut catalog = self.catalog.lock();
        let entry = catalog.find(profile).filter(|entry| entry.is_verified())?;
        entry.note_use();
        Some(entry.starter.clone())
    }

    /// Makes a starter usable, or records its failure. Then lets the VMs start that wait for it.
    async fn provide(self: Arc<Self>, profile: Profile, start: Start, timeout: Duration) {
        if let Err(problem) = self.verify_or_make(&profile, start, timeout).await
            && self.is_awaited(&profile)
        {
            tracing::warn!(
                owner = profile.owner,
                problem = chain(&problem),
                "cannot make a starter; its VMs boot"
            );
            metrics::starter("failed");
            self.failures.lock().push((profile.clone(), Instant::now()));
        }

        self.pending.lock().retain(|one| one.profile != profile);
        self.context.wake.notify_one();
        self.context.storage.left_over.notify_one();
    }

    async fn verify_or_make(
        &self,
        profile: &Profile,
        start: Start,
        timeout: Duration,
    ) -> Result<(), StarterProblem> {
        let stored = self
            .catalog
            .lock()
            .find(profile)
            .map(|entry| entry.starter.clone());
        if let Some(starter) = stored {
            let Err(problem) = self.maker.verify(profile, &starter).await else {
                return Ok(());
            };
            tracing::warn!(
                owner = profile.owner,
                problem = chain(&problem),
                "a starter is damaged; making another"
            );
            metrics::starter("damaged");
            self.drop_if(|entry| entry.profile == *profile);
        }

        let begun = Instant::now();
        let abandoned = async {
            while self.is_awaited(profile) {
                sleep(POLL_INTERVAL).await;
            }
        };
        self.maker.make(profile, start, timeout, abandoned).await?;

        tracing::info!(
            owner = profile.owner,
            ms = begun.elapsed().as_millis(),
            "made a starter"
        );
        metrics::starter("made");
        Ok(())
    }

    /// True while a VM waits for this starter. The starter's process runs in that VM's place, and on its quota.
    fn is_awaited(&self, profile: &Profile) -> bool {
        let state = self.context.cluster.state();
        let pending = self.pending.lock();
        let mut vms = pending
            .iter()
            .filter(|one| one.profile == *profile)
            .flat_map(|one| &one.waiting)
            .filter_map(|vm| state.vms.get(vm));

        !self.context.cancel.is_cancelled()
            && vms.any(|vm| matches!(vm.power, Power::Running | Power::Paused))
    }

    fn has_failed(&self, profile: &Profile) -> bool {
        let mut failures = self.failures.lock();
        failures.retain(|(_, at)| at.elapsed() < AFTER_FAILURE);
        failures.iter().any(|(failed, _)| failed == profile)
    }

    fn drop_faulty(&self) {
        for entry in self.catalog.lock().entries() {
            if entry.starter.is_faulty() {
                self.failures
                    .lock()
                    .push((entry.profile.clone(), Instant::now()));
            }
        }
        self.drop_if(|entry| entry.starter.is_faulty());
    }

    fn drop_if(&self, condition: impl Fn(&Entry) -> bool) {
        if let Err(error) = self.catalog.lock().remove_if(condition) {
            tracing::warn!(%error, "cannot delete the record of a starter");
        }
    }

    /// Drops the starters that are faulty, were not used for long, or fit no image of their owner.
    pub fn expire(&self) {
        self.drop_faulty();
        self.drop_if(|entry| entry.last_used.elapsed().is_ok_and(|age| age > MAX_DISUSE));

        if self.context.cluster.has_caught_up() {
            let state = self.context.cluster.state();
            self.drop_if(|entry| !entry.profile.has_image(&state));
        }
    }

    pub fn list(&self) -> Vec<StarterInfo> {
        self.catalog
            .lock()
            .entries()
            .iter()
            .map(Entry::info)
            .collect()
    }

    /// Drops a starter. The next collection deletes its files, unless something else refers to them.
    pub fn remove(&self, key: &str) -> io::Result<()> {
        self.catalog.lock().remove_if(|entry| entry.key() == key)?;
        self.context.storage.left_over.notify_one();
        Ok(())
    }
}

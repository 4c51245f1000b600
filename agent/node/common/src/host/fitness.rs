//! The host's current ability to run VMs. This can change while the agent runs: a package upgrade can replace QEMU, and
//! an administrator can grant access to KVM. Both are therefore checked repeatedly.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use domain::compatible;
use parking_lot::{Mutex, RwLock};
use qemu::{
    hardware::{Accelerator, MachineType},
    kvm::{self, KvmProblem},
    machine::{
        Engine, MachineError,
        trial::{self, Outcome},
    },
    program::{Program, QemuProblem},
};

use super::{kvm_modules, offered_features::OfferedFeatures};

/// Properties of a process that decide which QEMU can load its state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunsOn {
    /// The version of the running QEMU. The installed QEMU may be newer.
    pub qemu: String,
    /// QEMU's name of the machine type.
    pub machine: String,
}

/// The properties of a host that decide how machines are started.
#[derive(Debug, Clone)]
pub struct Fitness {
    /// The QEMU program, or the reason why it cannot be used.
    pub qemu: Result<Arc<Program>, QemuProblem>,
    /// `Ok` if KVM can be used, else the reason.
    pub kvm: Result<(), KvmProblem>,
    /// False if the kernel has turned nested virtualization off.
    pub can_nest: bool,
    /// The frequency of the processor's time stamp counter, kHz, if it could be measured.
    pub tsc_khz: Option<u32>,
    /// The processor: see [`domain::Capacity::processor`].
    pub processor: Arc<str>,
    /// What KVM offers to guests. Empty without KVM.
    pub cpu_features: Arc<OfferedFeatures>,
}

impl Fitness {
    /// Returns the accelerators of this host, the fastest first.
    pub fn accelerators(&self) -> Vec<Accelerator> {
        let kvm = self.kvm.is_ok().then_some(Accelerator::Kvm);
        kvm.into_iter().chain([Accelerator::Tcg]).collect()
    }

    /// Returns a reason if a running VM's state could not be loaded on this host after its process has ended. This
    /// happens if QEMU was replaced since the VM's start.
    pub fn cannot_load_again(&self, runs_on: &RunsOn) -> Option<String> {
        let RunsOn { qemu, machine } = runs_on;
        let program = self.qemu.as_ref().ok()?;
        let has_machine = MachineType::named(machine).is_some_and(|machine| program.has(&machine));
        if has_machine && compatible::loads(&program.version, qemu, machine) {
            return None;
        }
        let here = &program.version;
        Some(format!(
            "it runs on QEMU {qemu}, which was replaced by {here}: the new version cannot load its state (machine \
             type {machine}). Restart the VM to run it on QEMU {here}, or install QEMU {qemu} again"
        ))
    }

    /// Returns QEMU's version. Empty if there is no usable QEMU.
    pub fn qemu_version(&self) -> &str {
        self.qemu.as_ref().map_or("", |program| &program.version)
    }
}

/// Checks the host repeatedly.
#[derive(Debug)]
pub struct HostFitness {
    engine: Arc<Engine>,
    /// An unprivileged user and group id, like those of VMs' processes.
    user: (u32, u32),
    may_use_kvm: bool,
    kvm: RwLock<Result<(), KvmProblem>>,
    can_nest: AtomicBool,
    tsc_khz: Option<u32>,
    processor: Arc<str>,
    /// What KVM offers with this QEMU.
    cpu_features: Mutex<Option<(Arc<Program>, Arc<OfferedFeatures>)>>,
    /// Locked during a trial.
    passed_trial: tokio::sync::Mutex<Option<PassedTrial>>,
}

/// A trial that QEMU has completed. It is repeated with another QEMU or accelerator.
#[derive(Debug)]
struct PassedTrial {
    program: Arc<Program>,
    accelerator: Accelerator,
    outcome: Arc<Outcome>,
}

impl HostFitness {
    /// Creates the checker, and tests KVM as `user`. Takes half a second. See [`Fitness`] for `processor` and `tsc_khz`.
    pub async fn new(
        engine: Arc<Engine>,
        user: (u32, u32),
        processor: String,
        tsc_khz: Option<u32>,
        may_use_kvm: bool,
    ) -> Self {
        let fitness = Self {
            engine,
            user,
            may_use_kvm,
            kvm: RwLock::new(Err(KvmProblem::NoDevice)),
            can_nest: AtomicBool::new(true),
            tsc_khz,
            processor: processor.into(),
            cpu_features: Mutex::default(),
            passed_trial: Default::default(),
        };
        fitness.test_kvm().await;
        fitness
    }

    /// Returns the host's current abilities. Blocks for 0.2 s if QEMU was replaced since the last call.
    pub fn now(&self) -> Fitness {
        let kvm = self.kvm.read().clone();
        let qemu = self.engine.qemu.program();
        Fitness {
            cpu_features: match (&kvm, &qemu) {
                (Ok(()), Ok(program)) => self.cpu_features(program),
                _ => Arc::default(),
            },
            qemu,
            kvm,
            can_nest: self.can_nest.load(Ordering::Relaxed),
            tsc_khz: self.tsc_khz,
            processor: Arc::clone(&self.processor),
        }
    }

    fn cpu_features(&self, program: &Arc<Program>) -> Arc<OfferedFeatures> {
        let mut known = self.cpu_features.lock();
        known.take_if(|(asked, _)| !Arc::ptr_eq(asked, program));

        let (_, features) = known
            .get_or_insert_with(|| (Arc::clone(program), Arc::new(OfferedFeatures::of(program))));
        Arc::clone(features)
    }

    /// Returns whether this host's QEMU works in its confinement. Takes a second the first time, and after a failure.
    /// Must not be cancelled.
    pub async fn try_confinement(&self) -> Result<Arc<Outcome>, MachineError> {
        let program = self.engine.qemu.program()?;
        let accelerator = self.now().accelerators()[0];

        let mut passed = self.passed_trial.lock().await;
        if let Some(passed) = &*passed
            && Arc::ptr_eq(&passed.program, &program)
            && passed.accelerator == accelerator
        {
            return Ok(Arc::clone(&passed.outcome));
        }

        let outcome = Arc::new(trial::run(&self.engine, accelerator, self.user).await?);
        *passed = outcome.result.is_ok().then(|| PassedTrial {
            program,
            accelerator,
            outcome: Arc::clone(&outcome),
        });
        Ok(outcome)
    }

    /// Tests KVM again. The result applies to VMs that start from now on.
    pub async fn test_kvm(&self) {
        if !self.may_use_kvm {
            *self.kvm.write() = Err(KvmProblem::TurnedOff);
            return;
        }

        let Ok(program) = self.engine.qemu.program() else {
            return;
        };
        let result = kvm::check(&program, &self.engine.confinement, Some(self.user)).await;
        *self.kvm.write() = result;
        *self.cpu_features.lock() = None;

        let can_nest = kvm_modules::has_nested() != Some(false);
        self.can_nest.store(can_nest, Ordering::Relaxed);
    }
}

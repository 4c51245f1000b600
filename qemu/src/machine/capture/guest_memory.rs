//! Opens the memory of a machine's guest when it is first needed, and shares it with the threads that copy it.

use std::{io, ops::Range, sync::Arc};

use parking_lot::Mutex;

use super::{
    draft::large_holes,
    errors::{CaptureError, memory},
    tasks::blocking,
};
use crate::{
    confinement::ensure_no_writers,
    hardware::Device,
    machine::{
        errors::{MachineError, NotReady, in_thread},
        instance::Instance,
    },
    memory::{Changes, Memory, Tracking},
    memory_slots::MemorySlots,
    qmp::QueryRamblock,
    shared_memory::SharedMemory,
    sparse,
    stream::Block,
};

/// Access to the memory of one process.
#[derive(Debug, Default)]
pub(super) struct GuestMemory {
    /// A panic while the lock is held can only leave the delta too large.
    memory: Option<Arc<Mutex<Memory>>>,
    /// The memory that the guest was booted on, once it was needed.
    shared_memory: Option<Arc<SharedMemory>>,
    /// True if this agent started the process, so no earlier agent can have scanned its memory.
    is_fresh: bool,
    /// True once the kernel has confirmed that the process cannot write to its shared memory.
    is_seal_verified: bool,
}

impl GuestMemory {
    /// For a process that this agent has started.
    pub fn fresh() -> Self {
        Self {
            is_fresh: true,
            ..Self::default()
        }
    }

    /// Opens the guest's memory, once per process.
    pub async fn open(&mut self, vm: &Instance) -> Result<Arc<Mutex<Memory>>, CaptureError> {
        if let Some(opened) = &self.memory {
            return Ok(Arc::clone(opened));
        }

        let blocks = vm
            .qmp
            .run(QueryRamblock)
            .await
            .map_err(MachineError::from)?;
        let mut opened = Memory::open(
            vm.process_memory().await?,
            vm.process.pidfd(),
            &blocks.human_readable_text,
            vm.engine.tracking,
            vm.has_device(Device::Balloon).then(|| vm.library()),
            vm.record.merge_memory,
            self.is_fresh,
        )
        .map_err(memory("open the guest's memory"))?;
        if opened.main().used != vm.record.hardware.memory_bytes {
            let mismatch = io::Error::other("QEMU reports a different memory size");
            return Err(memory("open the guest's memory")(mismatch));
        }

        opened.set_slots(MemorySlots::of(&vm.record.hardware));
        opened.add_paged_out(&vm.record.paged_out);
        for map in &vm.record.shared {
            opened.add_shared(&map.stored_pages());
        }
        Ok(Arc::clone(self.memory.insert(Arc::new(Mutex::new(opened)))))
    }

    /// Returns the memory that [`Self::open`] has opened.
    pub fn opened(&self) -> Result<Arc<Mutex<Memory>>, NotReady> {
        self.memory.clone().ok_or(NotReady::MemoryNotOpened)
    }

    pub fn open_shared(&mut self, vm: &Instance) -> Result<Arc<SharedMemory>, CaptureError> {
        if let Some(shared) = &self.shared_memory {
            return Ok(Arc::clone(shared));
        }
        let opened = SharedMemory::of(&vm.process, vm.record.hardware.memory_bytes);
        let opened = opened.map_err(memory("open the guest's shared memory"))?;
        Ok(Arc::clone(self.shared_memory.insert(Arc::new(opened))))
    }

    /// Returns whether the guest still writes to its shared memory, and the large holes of that memory.
    pub async fn examine_shared(
        &mut self,
        vm: &Instance,
    ) -> Result<(bool, Vec<Range<u32>>), CaptureError> {
        let shared = self.open_shared(vm)?;
        let library = vm.library();
        let pages = vm.record.memory_pages();

        Ok(
            in_thread("cannot examine the guest's shared memory", move || {
                let is_shared = library.status()?.is_shared;
                Ok((is_shared, large_holes(sparse::holes(&shared, 0..pages)?)))
            })
            .await?,
        )
    }

    /// Fails if the process can still write to the memory that it should have sealed, and so change its forks. The first
    /// call waits until the process has taken down its old page tables.
    pub async fn verify_seal(&mut self, vm: &Instance) -> Result<(), CaptureError> {
        if self.is_seal_verified || !vm.record.has_shared_memory || !vm.engine.verifies_seals {
            return Ok(());
        }

        let shared = self.open_shared(vm)?;
        let library = vm.library();
        in_thread("cannot seal the guest's memory", move || {
            // The library removes its writable mapping before it answers the next request.
            library.status()?;
            ensure_no_writers(&shared)
        })
        .await?;

        self.is_seal_verified = true;
        Ok(())
    }

    /// Pauses the guest for a moment if many of its pages are marked as written: see [`Tracking::Marks`]. Otherwise all
    /// of these pages would have to be copied during the pause. Returns the changes until then.
    pub async fn remove_many_marks(&self, vm: &Instance) -> Result<Changes, CaptureError> {
        if vm.engine.tracking != Some(Tracking::Marks) {
            return Ok(Changes::default());
        }

        let guest = self.opened()?;
        let scan = memory("scan the guest's memory");
        let has_many = {
            let guest = Arc::clone(&guest);
            blocking(move || guest.lock().has_many_marks().map_err(scan)).await?
        };
        if !has_many {
            return Ok(Changes::default());
        }

        let scan = memory("scan the guest's memory");
        while_paused(
            vm,
            blocking(move || guest.lock().scan_paused().map_err(scan)),
        )
        .await
    }
}

/// Runs [`Memory::read_others`] in another thread.
pub(super) async fn read_other_blocks(
    guest: Arc<Mutex<Memory>>,
    earlier: Vec<(Block, Vec<u8>)>,
) -> Result<Vec<(Block, Vec<u8>)>, CaptureError> {
    let failed = memory("read the guest's firmware");
    blocking(move || guest.lock().read_others(earlier).map_err(failed)).await
}

/// Runs `work` while neither the guest nor its devices write to its memory. A guest that ran continues afterwards,
/// also after a failure.
pub(super) async fn while_paused<T>(
    vm: &Instance,
    work: impl Future<Output = Result<T, CaptureError>>,
) -> Result<T, CaptureError> {
    let _priority = vm.raise_priority();
    let was_running = vm.is_running().await?;
    let _port = vm.block_port().await?;

    vm.pause().await?;
    let result = work.await;
    if was_running {
        vm.cont().await?;
    }
    result
}

//! Flushes the writable layer of a disk from the host's page cache while the guest runs. QEMU's `stop` would otherwise
//! do this during the pause.

use std::{
    fs::File,
    path::PathBuf,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use os::failpoint;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::{
    errors::{CaptureError, memory},
    tasks::blocking,
};
use crate::machine::instance::Instance;

/// A flush that takes longer shows that the guest writes more than the host's disk takes at once.
pub(super) const LONG_FLUSH: Duration = Duration::from_millis(100);
/// Time before each flush in the background. The capture of a quiet guest ends before the first one.
const INTERVAL: Duration = Duration::from_millis(20);

pub(super) async fn flush(vm: &Instance) -> Result<(), CaptureError> {
    match writable_layer(vm) {
        Some(layer) => flush_file(layer).await,
        None => Ok(()),
    }
}

/// Flushes the disk again and again, until it is dropped.
pub(super) struct BackgroundFlush {
    is_slow: Arc<AtomicBool>,
    _task: Option<AbortOnDropHandle<()>>,
}

impl BackgroundFlush {
    pub fn start(vm: &Instance) -> Self {
        let is_slow = Arc::default();
        let flushing = writable_layer(vm).map(|layer| keep_flushing(layer, Arc::clone(&is_slow)));
        Self {
            is_slow,
            _task: flushing.map(tokio::spawn).map(AbortOnDropHandle::new),
        }
    }

    /// Whether a flush has exceeded [`LONG_FLUSH`], even if it has not ended yet.
    pub fn is_slow(&self) -> bool {
        self.is_slow.load(Ordering::Relaxed)
    }
}

async fn keep_flushing(layer: PathBuf, is_slow: Arc<AtomicBool>) {
    loop {
        sleep(INTERVAL).await;

        let mut flushing = pin!(flush_file(layer.clone()));
        let flushed = match timeout(LONG_FLUSH, &mut flushing).await {
            Ok(flushed) => flushed,
            Err(_) => {
                is_slow.store(true, Ordering::Relaxed);
                flushing.await
            }
        };

        // The kernel reports the error to QEMU as well, which flushes the layer when the disk switches to the next one.
        if let Err(error) = flushed {
            return tracing::warn!(?error, layer = %layer.display(), "cannot flush a disk ahead of its capture");
        }
    }
}

fn writable_layer(vm: &Instance) -> Option<PathBuf> {
    let top = vm.record.layers.first()?;
    Some(vm.engine.layout.layer(top))
}

async fn flush_file(path: PathBuf) -> Result<(), CaptureError> {
    blocking(move || {
        failpoint::delay("capture.flushing");
        File::open(&path)
            .and_then(|file| file.sync_data())
            .map_err(memory("flush the VM's disk"))
    })
    .await
}

//! Tells the machine that has written a memory layer when another machine of the node runs on it.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::names::BaseName;

/// The layers whose writers wait for their first use.
#[derive(Debug, Default)]
pub struct MemoryLayerUse(Mutex<BTreeMap<BaseName, oneshot::Sender<()>>>);

impl MemoryLayerUse {
    /// Subscribes to the first use of a layer.
    pub(crate) fn watch(&self, layer: BaseName) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        let mut watched = self.0.lock();
        watched.retain(|_, writer| !writer.is_closed());
        watched.insert(layer, sender);
        receiver
    }

    /// Reports that a guest runs on these files.
    pub(crate) fn note(&self, files: &[BaseName]) {
        let mut watched = self.0.lock();
        for writer in files.iter().filter_map(|file| watched.remove(file)) {
            let _unheard = writer.send(());
        }
    }
}

//! Reports a map's results and what it waits for to the cluster.

use std::{cell::RefCell, convert::Infallible, future::pending};

use control::node::Node;
use domain::{Map, MapId, ReportMap};
use proto::v1::MapResult;
use tokio::sync::{Notify, oneshot};

use crate::convert;

/// Size in bytes at which a report is complete.
const ENOUGH: u64 = 256 << 10;

/// Results that are not in the replicated state yet.
pub(super) struct Reports<'a> {
    node: &'a Node,
    map: MapId,
    epoch: u64,
    waiting: RefCell<Vec<(MapResult, oneshot::Sender<()>)>>,
    note: RefCell<String>,
    /// Notified when there is something to report.
    rung: Notify,
}

impl<'a> Reports<'a> {
    pub fn new(node: &'a Node, map: &Map) -> Self {
        Self {
            node,
            map: map.id,
            epoch: map.epoch,
            waiting: RefCell::default(),
            note: RefCell::default(),
            rung: Notify::new(),
        }
    }

    /// Reports a result, and waits until it is in the replicated state. This limits the engine to the speed of the
    /// cluster.
    pub async fn tell(&self, result: MapResult) {
        let (sender, confirmed) = oneshot::channel();
        self.waiting.borrow_mut().push((result, sender));
        self.rung.notify_one();
        if confirmed.await.is_err() {
            // The map has ended or has another driver. The caller is about to be cancelled.
            pending::<()>().await;
        }
    }

    /// Sets what the map waits for. Empty for nothing.
    pub fn note(&self, note: &str) {
        if *self.note.borrow() != note {
            note.clone_into(&mut self.note.borrow_mut());
            self.rung.notify_one();
        }
    }

    /// Sends the reports.
    pub async fn serve(&self) -> Infallible {
        loop {
            self.rung.notified().await;
            loop {
                let (results, confirmed) = self.batch();
                let command = ReportMap {
                    map: self.map,
                    epoch: self.epoch,
                    results,
                    note: self.note.borrow().clone(),
                }
                .into();
                if self.node.cluster.report(command).await.is_none() {
                    // The agent is being stopped.
                    pending::<()>().await;
                }
                for confirmed in confirmed {
                    // The caller may have been cancelled.
                    let _gone = confirmed.send(());
                }
                if self.waiting.borrow().is_empty() {
                    break;
                }
            }
        }
    }

    /// Takes as many results as fit into a report.
    fn batch(&self) -> (Vec<domain::MapResult>, Vec<oneshot::Sender<()>>) {
        let mut waiting = self.waiting.borrow_mut();
        let sizes = waiting.iter();
        let count = fitting(sizes.map(|(one, _)| (one.stdout.len() + one.stderr.len()) as u64));
        let batch = waiting.drain(..count);
        batch
            .map(|(result, confirmed)| (convert::map_result_of(result), confirmed))
            .unzip()
    }
}

/// Returns how many results of these sizes fit into a report. At least one, if there is one.
fn fitting(sizes: impl Iterator<Item = u64>) -> usize {
    let mut bytes = 0;
    sizes
        .take_while(|size| {
            let is_in = bytes < ENOUGH;
            bytes += size;
            is_in
        })
        .count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_is_bounded_and_takes_one_at_least() {
        let of = |sizes: &[u64]| fitting(sizes.iter().copied());
        assert_eq!(of(&[]), 0);
        assert_eq!(of(&[9 * ENOUGH, 1]), 1);
        assert_eq!(of(&[ENOUGH - 1, 1, 1]), 2);
        assert_eq!(of(&[0, 0, 0]), 3);
    }
}

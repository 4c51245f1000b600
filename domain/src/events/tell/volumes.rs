//! Events about volumes.

use super::{Audience, Event, EventKind, EventWriter, Subject, objects::sharing};
use crate::{model::Volume, sizes::size};

impl EventWriter<'_> {
    pub(super) fn volumes(&mut self) {
        for (_, then, now) in self.after.volumes.differences(&self.before.volumes) {
            match (then, now) {
                (None, Some(now)) => {
                    self.volume_event(EventKind::VolumeCreated, now, limit_text(now))
                }
                (Some(then), None) => {
                    self.volume_event(EventKind::VolumeDeleted, then, String::new())
                }
                (Some(then), Some(now)) => self.volume(then, now),
                (None, None) => {}
            }
        }
    }

    fn volume(&mut self, then: &Volume, now: &Volume) {
        if then.limit_bytes != now.limit_bytes {
            self.volume_event(EventKind::VolumeResized, now, limit_text(now));
        }

        if let Some(from) = then.node().filter(|from| now.node() != Some(*from)) {
            if now.is_lost() {
                self.volume_event(
                    EventKind::VolumeLost,
                    then,
                    "its node was removed".to_owned(),
                );
            } else {
                self.volume_event(
                    EventKind::VolumeMoved,
                    now,
                    format!("from {}", self.node_name(from)),
                );
            }
        }

        self.volume_sharing(then, now);
    }

    fn volume_sharing(&mut self, then: &Volume, now: &Volume) {
        let kinds = (EventKind::VolumeShared, EventKind::VolumeUnshared);
        let mut changes = sharing(&then.ownership, &now.ownership, kinds);
        if changes.is_empty() {
            let readers = then.writers.symmetric_difference(&now.writers);
            changes.extend(readers.map(|reader| (EventKind::VolumeShared, reader.clone())));
        }

        for (kind, mut detail) in changes {
            if now.writers.contains(&detail) {
                detail.push_str(", writable");
            }
            self.volume_event(kind, now, detail);
        }
    }

    fn volume_event(&mut self, kind: EventKind, volume: &Volume, detail: String) {
        let audience = Audience::Of(volume.ownership.clone());
        let event = self.event(kind, Subject::Volume(volume.id), audience);
        let node = volume.node().map(|node| self.node_name(node));
        self.tell(Event {
            name: volume.name.clone(),
            node: node.unwrap_or_default(),
            detail,
            ..event
        });
    }
}

fn limit_text(volume: &Volume) -> String {
    match volume.limit_bytes {
        0 => "no limit".to_owned(),
        bytes => format!("limit of {}", size(bytes)),
    }
}

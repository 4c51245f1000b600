//! The replicated data: the desired state of the cluster, and the few facts about it that every node must know.
//!
//! All collections are ordered maps of shared (`Arc`) values; collections that can grow large share their parts too. A
//! clone of the state is therefore cheap: readers keep their copy while the next command is applied.

mod backups;
mod checkpoint;
mod cpu_features;
mod device;
mod image;
mod isolation;
mod layers;
mod life;
mod map;
mod node;
mod operation;
mod rates;
mod review;
mod screen;
mod secret;
mod serving;
mod size;
mod snapshot;
mod spec;
mod state;
mod store;
mod template;
mod values;
mod vm;
mod volume;

pub use backups::*;
pub use checkpoint::*;
pub use cpu_features::*;
pub use device::*;
pub use image::*;
pub use isolation::*;
pub use layers::*;
pub use life::*;
pub use map::*;
pub use node::*;
pub use operation::*;
pub use rates::*;
pub use screen::*;
pub use secret::*;
pub use serving::*;
pub use size::*;
pub use snapshot::*;
pub use spec::*;
pub use store::*;
pub use template::*;
pub use vm::*;
pub use volume::*;

pub use self::review::{
    FoundCondition, FoundHardware, FoundVm, Logged, Review, Unconfirmed, Unknown, VmGap,
};
pub use self::state::{Forgotten, ObjectId, State, Tombstone};
use crate::layout::layouts;

pub use self::values::{Labels, Millis};

layouts! {
    struct State {
        cluster, version, next_node, nodes, removed, tokens, certificates, quotas, leases, images, vms, snapshots,
        operations, maps, tombstones, requests, events, forgotten, replacement;
        1: features in base, 2: egress_limits in "egress", 3: vault in "egress", 4: secrets in "egress",
        5: builds in "templates", 6: bucket in "bucket", 7: second_copies in "second-copies", 8: volumes in "volumes",
        9: isolation_limits in "isolation",
        10: review in "restore-review", 11: is_trial in "restore-review",
    }
    struct Forgotten { from, to }
    enum ObjectId { 0: Image(id), 1: Vm(id), 2: Snapshot(id), 3: Left(id), 4: Volume(id) in "volumes" }
    struct Tombstone { name, nodes, created_at }
}

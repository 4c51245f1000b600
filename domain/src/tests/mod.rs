//! Tests for the replicated state. Most of them send commands to the test cluster in `world`.

mod authority;
mod boot_disk;
mod bounds;
mod checkpoints;
mod collector;
mod devices;
mod egress;
mod events;
mod eviction;
mod family;
mod forks;
mod generated;
mod groups;
mod ha;
mod isolation;
mod layers;
mod leaving;
mod life;
mod maps;
mod membership;
mod moving;
mod owners;
mod past;
mod placing;
mod properties;
mod quotas;
mod rates;
mod redundancy;
mod removal;
mod replicas;
mod requests;
mod rescues;
mod reset;
mod resize;
mod resized;
mod resting;
mod restore_backup;
mod restore_secrets;
mod resume;
mod running_steps;
mod samples;
mod schedule;
mod serving;
mod sessions;
mod settings;
mod sizes;
mod space;
mod template_copies;
mod templates;
mod upgrades;
mod vms;
mod volume_mounts;
mod volumes;
mod world;
mod yielding;

use std::sync::Arc;

use self::{
    samples::{capacity, content, dependent, large, map_job, online, report, result},
    world::World,
};
use super::{codec::digest, response::texts, *};

const MIB: u64 = 1 << 20;

#[test]
fn equal_states_have_equal_digests() {
    let (mut one, mut other) = (World::new(), World::new());
    assert_eq!(digest(&one.state), digest(&other.state));
    assert_eq!(digest(&one.state).len(), 64);
    one.running("a");
    assert_ne!(digest(&one.state), digest(&other.state));
    other.running("a");
    assert_eq!(digest(&one.state), digest(&other.state));
}

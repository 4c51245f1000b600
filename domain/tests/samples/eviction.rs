//! Samples of the records that use the feature `eviction`.

use std::sync::Arc;

use domain::*;

pub fn proposals() -> Vec<(String, Proposal)> {
    let evict = Evict {
        node: 2,
        evictions: vec![
            Eviction {
                object: Holding::Snapshot(SnapshotId(0x51)),
                ground: EvictionGround::BuildCache(Life::Until(9)),
            },
            Eviction {
                object: Holding::Image(ImageId(0x31)),
                ground: EvictionGround::HeldBy(1),
            },
        ],
    };
    let copies = SetImageCopies {
        image: "tiny".into(),
        nodes: [1, 2].into(),
    };
    vec![
        sample("evict", evict.into()),
        sample("image-copies", copies.into()),
    ]
}

fn sample(name: &str, command: Command) -> (String, Proposal) {
    let proposal = Proposal {
        request: None,
        by: Actor::cluster(),
        now: 1,
        command,
    };
    (format!("eviction-{name}"), proposal)
}

/// Enables the feature in `state`, and gives each of its fields a value.
pub fn added_to(mut state: State) -> State {
    state.features.insert("eviction".to_owned());
    Arc::make_mut(state.images.get_mut(&ImageId(0x31)).unwrap()).copies = [1].into();
    state.quotas.values_mut().next().unwrap().image_bytes = Some(50 << 30);
    state
}

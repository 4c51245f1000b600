//! Objects for tests, also of other crates.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use domain::{NodeId, Replacement, ReplacementPhase};

use crate::{
    authority::Authority,
    replacement::{Known, certificate},
};

/// Returns a replacement of `old` in the given phase, and the new authority.
pub fn replaced(
    old: &Authority,
    phase: ReplacementPhase,
    is_compromised: bool,
    keys: &[(NodeId, [u8; 32])],
) -> (Known, Authority) {
    let (new, cross) = old.successor().unwrap();
    let replacement = Replacement {
        number: 1,
        phase,
        old: certificate(old.certificate().to_vec()).unwrap(),
        new: certificate(new.certificate().to_vec()).unwrap(),
        cross: cross.to_vec(),
        is_compromised,
        began_at: 5,
        finished_at: (phase == ReplacementPhase::Finished).then_some(7),
    };
    let known = Known {
        replacement: Arc::new(replacement),
        keys: keys.iter().copied().collect(),
    };
    (known, new)
}

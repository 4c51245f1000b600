//! Invariants of maps that the cluster runs.

use std::collections::BTreeSet;

use super::rule::{Violation, check_names, check_ownership, require};
use crate::{
    MAP_OUTPUT, MAPS_BYTES,
    model::{Map, MapState, State},
};

pub(super) fn maps(state: &State) -> Result<(), Violation> {
    let named = state.maps.values();
    let named: Vec<(&str, &String)> = named
        .filter_map(|map| Some((map.ownership.owner.as_str(), map.name.as_ref()?)))
        .collect();
    check_names(named.into_iter())?;
    require(
        state.maps.is_sound(),
        "maps",
        "counts for each owner are correct",
    )?;

    for (id, map) in &state.maps {
        check_ownership(&map.ownership, id)?;
        require(*id == map.id, id, "a map's key is its id")?;

        let is_running = map.is_running();
        require(
            is_running == map.ended_at.is_none(),
            id,
            "maps have an end time exactly when they have ended",
        )?;
        require(
            is_running || (map.driver.is_none() && map.lease.is_none()),
            id,
            "ended maps have no driver and no lease",
        )?;
        require(
            map.driver
                .is_none_or(|node| state.nodes.contains_key(&node)),
            id,
            "a map's driver exists",
        )?;
        require(
            !is_running || state.snapshots.contains_key(&map.snapshot),
            id,
            "the snapshot of a running map exists",
        )?;
        check_results(map)?;
    }

    let held: u64 = state.maps.values().map(|map| map.reserved_bytes()).sum();
    require(held <= MAPS_BYTES, held, "the size of all maps is bounded")
}

fn check_results(map: &Map) -> Result<(), Violation> {
    let id = map.id;
    let is_whole = map.results.len() == map.job.count as usize;
    require(
        map.state != MapState::Finished || is_whole,
        id,
        "a finished map has all results",
    )?;

    let places = map.done.iter().map(|(index, place)| (*place, *index));
    let places: BTreeSet<(u32, u32)> = places.collect();
    let results = map.results.iter();
    let results: BTreeSet<(u32, u32)> = results.map(|(place, one)| (*place, one.index)).collect();
    require(
        places == results && map.done.keys().all(|index| *index < map.job.count),
        id,
        "each item has at most one result",
    )?;

    let outputs = map.results.values().map(|one| one.output_bytes());
    require(
        map.output_bytes == outputs.sum::<u64>() && map.output_bytes <= MAP_OUTPUT,
        id,
        "the size of a map's outputs is correct and bounded",
    )?;
    Ok(())
}

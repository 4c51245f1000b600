//! Validates the request for a map.

use std::sync::Arc;

use crate::{
    apply::{
        egress,
        fields::{check_line, invalid},
        life,
    },
    egress::Policy,
    kind::ObjectKind,
    limits::{MAP_ITEMS, MAP_JOB, MAPS_HELD, MAPS_HELD_OF_OWNER, MAPS_OF_OWNER, most_of},
    model::{Map, MapJob, Millis, Serving, State},
    names,
    owners::Actor,
    problem::Problem,
    response::Rejection,
};

/// Maximum number of items that run at once.
const MAX_PARALLEL: u32 = 1_000;
/// Maximum number of retries for an item.
const MAX_RETRIES: u32 = 100;
/// Permitted retention times after a map's end, in milliseconds: up to ten days.
const KEPT_FOR: std::ops::RangeInclusive<Millis> = 1..=10 * 24 * 3_600_000;

/// Refuses invalid jobs, and jobs that exceed the limits for maps.
pub(super) fn check(
    state: &State,
    by: &Actor,
    name: Option<&str>,
    job: &MapJob,
    kept_for: Millis,
) -> Result<(), Rejection> {
    if let Some(name) = name {
        names::check_name("name", name)?;
        let is_it =
            |map: &Arc<Map>| map.name.as_deref() == Some(name) && map.ownership.owner == by.owner;
        if state.maps.values().any(is_it) {
            return Err(Rejection::NameTaken {
                kind: ObjectKind::Map,
                name: name.to_owned(),
            });
        }
    }
    if !KEPT_FOR.contains(&kept_for) {
        return Err(invalid("keptForMs", Problem::BadRetention));
    }
    check_job(job)?;
    if let Some(change) = &job.egress {
        egress::changed(
            state,
            &by.owner,
            &Policy::default(),
            change,
            &Serving::default(),
        )?;
    }
    let own = state.maps.values();
    let own = own.filter(|map| map.ownership.owner == by.owner);
    let (mut maps, mut held) = (1, most_of(job));
    for map in own {
        maps += 1;
        held += map.held_bytes();
    }
    let all: u64 = state.maps.values().map(|map| map.held_bytes()).sum();
    let mib = |bytes: u64| bytes.div_ceil(1 << 20);

    let mut exceeded = Vec::new();
    if maps > MAPS_OF_OWNER {
        exceeded.push(Problem::TooManyMaps { max: MAPS_OF_OWNER });
    }
    if held > MAPS_HELD_OF_OWNER {
        exceeded.push(Problem::OwnerMapsTooLarge {
            mib: mib(held),
            max_mib: mib(MAPS_HELD_OF_OWNER),
        });
    } else if all.saturating_add(most_of(job)) > MAPS_HELD {
        exceeded.push(Problem::AllMapsTooLarge {
            max_mib: mib(MAPS_HELD),
        });
    }
    match exceeded.is_empty() {
        true => Ok(()),
        false => Err(Rejection::OverQuota {
            owner: by.owner.clone(),
            exceeded,
        }),
    }
}

fn check_job(job: &MapJob) -> Result<(), Rejection> {
    if !(1..=MAP_ITEMS).contains(&job.count) {
        let problem = Problem::BadItemCount { max: MAP_ITEMS };
        return Err(invalid("count", problem));
    }
    if !job.inputs.is_empty() && job.inputs.len() != job.count as usize {
        return Err(invalid("inputs", Problem::InputsMismatch));
    }
    if job.argv.first().is_none_or(Vec::is_empty) {
        return Err(invalid("argv", Problem::NoProgram));
    }
    let holds_nul = |bytes: &[u8]| bytes.contains(&0);
    if job.argv.iter().any(|word| holds_nul(word)) {
        return Err(invalid("argv", Problem::ContainsNul));
    }
    let is_setting = |text: &String| text.contains('=') && !holds_nul(text.as_bytes());
    if !job.env.iter().all(is_setting) {
        return Err(invalid("env", Problem::BadEnvironment));
    }
    if job.parallel > MAX_PARALLEL {
        let problem = Problem::AtMost {
            max: MAX_PARALLEL as usize,
        };
        return Err(invalid("parallel", problem));
    }
    if job.retries > MAX_RETRIES {
        let problem = Problem::AtMost {
            max: MAX_RETRIES as usize,
        };
        return Err(invalid("retries", problem));
    }
    if !life::LEASE_TTL.contains(&job.lease_ttl) {
        return Err(invalid("leaseTtlMs", Problem::BadLeaseTtl));
    }
    if job.spread && !job.node.is_empty() {
        let problem = Problem::SpreadAndNode;
        return Err(invalid("spread", problem));
    }
    check_line("user", &job.user)?;
    check_line("node", &job.node)?;
    if job
        .reduce
        .as_ref()
        .is_some_and(|line| holds_nul(line.as_bytes()))
    {
        return Err(invalid("reduce", Problem::ContainsNul));
    }
    if job.bytes() > MAP_JOB {
        return Err(invalid(
            "inputs",
            Problem::JobTooLarge {
                max: MAP_JOB,
                bytes: job.bytes(),
            },
        ));
    }
    Ok(())
}

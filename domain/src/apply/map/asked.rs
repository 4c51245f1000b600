//! Validates the request for a map.

use crate::{
    apply::{
        egress,
        fields::{check_line, invalid},
        life, volume_mounts,
    },
    egress::Policy,
    kind::ObjectKind,
    limits::{MAP_ITEMS, MAP_JOB, MAPS_BYTES, MAPS_BYTES_OF_OWNER, MAPS_OF_OWNER, most_of},
    model::{MapJob, Millis, Serving, State},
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
        let is_taken = state
            .maps
            .values()
            .any(|map| map.name.as_deref() == Some(name) && map.ownership.owner == by.owner);
        if is_taken {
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
    volume_mounts::resolve(state, by, &by.owner, &job.volumes)?;
    if let Some(change) = &job.egress {
        egress::changed(
            state,
            &by.owner,
            &Policy::default(),
            change,
            &Serving::default(),
        )?;
    }

    check_room(state, by, job)
}

/// Converts bytes to MiB, rounding up.
fn mib(bytes: u64) -> u64 {
    bytes.div_ceil(1 << 20)
}

/// Refuses a job that would exceed the number or the total size of maps, for its owner or for the cluster.
fn check_room(state: &State, by: &Actor, job: &MapJob) -> Result<(), Rejection> {
    let own = state.maps.values();
    let own = own.filter(|map| map.ownership.owner == by.owner);
    let mut maps = 1;
    let mut held = most_of(job);
    for map in own {
        maps += 1;
        held += map.reserved_bytes();
    }
    let all: u64 = state.maps.values().map(|map| map.reserved_bytes()).sum();

    let mut exceeded = Vec::new();
    if maps > MAPS_OF_OWNER {
        exceeded.push(Problem::TooManyMaps { max: MAPS_OF_OWNER });
    }
    if held > MAPS_BYTES_OF_OWNER {
        exceeded.push(Problem::OwnerMapsTooLarge {
            mib: mib(held),
            max_mib: mib(MAPS_BYTES_OF_OWNER),
        });
    } else if all.saturating_add(most_of(job)) > MAPS_BYTES {
        exceeded.push(Problem::AllMapsTooLarge {
            max_mib: mib(MAPS_BYTES),
        });
    }
    if !exceeded.is_empty() {
        return Err(Rejection::OverQuota {
            owner: by.owner.clone(),
            exceeded,
        });
    }
    Ok(())
}

impl MapJob {
    /// Refuses a program that cannot be started. Agents also call this before they encrypt the program.
    pub fn check_program(&self) -> Result<(), Rejection> {
        if self.argv.first().is_none_or(Vec::is_empty) {
            return Err(invalid("argv", Problem::NoProgram));
        }
        if self.argv.iter().any(|word| word.contains(&0)) {
            return Err(invalid("argv", Problem::ContainsNul));
        }
        let is_env_valid = self
            .env
            .iter()
            .all(|text| text.contains('=') && !text.contains('\0'));
        if !is_env_valid {
            return Err(invalid("env", Problem::BadEnvironment));
        }
        if self.reduce.as_ref().is_some_and(|line| line.contains('\0')) {
            return Err(invalid("reduce", Problem::ContainsNul));
        }

        Ok(())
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

    job.check_program()?;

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

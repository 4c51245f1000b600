//! Lists sandboxes and snapshots, in pages.

use std::num::NonZeroUsize;

use domain::{Millis, split_tag};
use hyper::StatusCode;
use percent_encoding::percent_decode_str;
use prost_types::Timestamp;
use serde_json::Value;
use tonic::Status;

use super::{
    snapshots,
    team::{Team, state_name, untagged},
};
use crate::{
    answer::{self, Answer},
    body::{Query, invalid},
    sandbox::{Sandbox, vm_of},
    secret::sha256,
};

/// Default and maximum number of entries in a page.
const PAGE: usize = 100;

pub async fn sandboxes(team: &Team, query: &Query) -> Result<Answer, Status> {
    // The clients encode each key and value, then the list of them, and then the URL.
    let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let pairs = form_urlencoded::parse(query.get("metadata").unwrap_or_default().as_bytes());
    let metadata: Vec<_> = pairs
        .map(|(key, value)| (decode(&key), decode(&value)))
        .collect();
    let states: Vec<_> = query
        .all("state")
        .flat_map(|list| list.split(','))
        .collect();
    let since = query.parse::<Timestamp>("startedAfter")?.map_or(0, |at| {
        i128::from(at.seconds) * 1000 + i128::from(at.nanos / 1_000_000)
    });
    let is_wanted = |one: &Sandbox| {
        team.owns(one)
            && metadata
                .iter()
                .all(|(key, value)| one.settings.metadata.get(key) == Some(value))
            && (states.is_empty() || states.contains(&state_name(one)))
            && query
                .get("template")
                .is_none_or(|name| untagged(name) == one.settings.template)
            && i128::from(one.vm.created_at) >= since
    };
    let state = team.caller.agent.latest().await?;
    let all = state
        .sandboxes()
        .filter_map(|vm| Sandbox::of(&state, vm.id))
        .filter(is_wanted);
    page(query, all.map(|one| (one.vm.id.0, one)).collect(), |one| {
        team.describe(one)
    })
}

pub async fn snapshots(team: &Team, query: &Query) -> Result<Answer, Status> {
    let state = team.caller.agent.latest().await?;
    let all = state.snapshots.values().filter(|one| {
        let is_wanted = |(name, tag): (&str, &str)| {
            !name.starts_with(proto::BUILD_PREFIX)
                && query
                    .get("name")
                    .map(untagged)
                    .is_none_or(|wanted| wanted == name || split_tag(wanted) == (name, tag))
        };
        one.ownership.owner == team.caller.user.owner
            && one.content.is_some()
            && one.template.build.is_none()
            && query
                .get("sandboxID")
                .is_none_or(|id| vm_of(id) == Some(one.vm.vm))
            && one.references().any(is_wanted)
    });
    page(query, all.map(|one| (one.id.0, one)).collect(), |one| {
        snapshots::describe(one.references())
    })
}

/// Stands for the id of an entry that has only a name: a number that is unique and does not change.
pub fn position(created_at: Millis, name: &str) -> u128 {
    let hash = sha256(name.as_bytes());
    hash[..8].iter().fold(created_at.into(), |number, byte| {
        number << 8 | u128::from(*byte)
    })
}

/// Answers with one page of entries, which are sorted by id. A page begins at an id, so deletions do not shift it.
pub fn page<T>(
    query: &Query,
    all: Vec<(u128, T)>,
    describe: impl Fn(&T) -> Value,
) -> Result<Answer, Status> {
    page_within(query, all, describe, |entries| entries)
}

/// Like [`page`], for an answer that `wrap` makes of the entries.
pub fn page_within<T>(
    query: &Query,
    mut all: Vec<(u128, T)>,
    describe: impl Fn(&T) -> Value,
    wrap: impl FnOnce(Value) -> Value,
) -> Result<Answer, Status> {
    let limit = query
        .parse::<NonZeroUsize>("limit")?
        .map_or(PAGE, |limit| limit.get().min(PAGE));
    let ascends = query.get("order") == Some("asc");
    if let Some(first) = query.parse::<u128>("nextToken")? {
        all.retain(|(id, _)| if ascends { *id >= first } else { *id <= first });
    }
    if !ascends {
        all.reverse();
    }

    let entries = all.iter().take(limit).map(|(_, one)| describe(one));
    let mut answer = answer::json(StatusCode::OK, &wrap(entries.collect()));
    if let Some((next, _)) = all.get(limit) {
        answer
            .headers_mut()
            .insert("x-next-token", next.to_string().parse().map_err(invalid)?);
    }
    Ok(answer)
}

//! Lists sandboxes and snapshots, in pages.

use std::num::NonZeroUsize;

use domain::{Millis, Snapshot, split_tag};
use hyper::StatusCode;
use prost_types::Timestamp;
use tonic::Status;

use super::{
    snapshots,
    team::{Team, state_name, untagged},
};
use crate::{
    answer::{self, Answer},
    body::{Query, invalid, percent_decoded},
    sandbox::{Sandbox, vm_of},
    secret::sha256,
};

/// Default and maximum number of entries in a page.
const PAGE: usize = 100;

pub async fn sandboxes(team: &Team, query: &Query, is_versioned: bool) -> Result<Answer, Status> {
    let filter = SandboxFilter::of(query)?;
    let state = team.caller.agent.latest().await?;
    let sandboxes = state
        .sandboxes()
        .filter_map(|vm| Sandbox::of(&state, vm.id))
        .filter(|sandbox| team.owns(sandbox) && filter.matches(sandbox))
        .map(|sandbox| (sandbox.vm.id.0, sandbox));

    let page = Page::of_version(query, is_versioned, sandboxes.collect())?;
    let views: Vec<_> = page
        .entries
        .iter()
        .map(|sandbox| team.describe(sandbox))
        .collect();
    page.link(answer::json(StatusCode::OK, &views))
}

/// The conditions of a request for a list of sandboxes.
struct SandboxFilter<'a> {
    metadata: Vec<(String, String)>,
    states: Vec<&'a str>,
    template: Option<&'a str>,
    /// Milliseconds since 1970.
    started_after: i128,
}

impl<'a> SandboxFilter<'a> {
    fn of(query: &'a Query) -> Result<Self, Status> {
        // The clients encode each key and value, then the list of them, and then the URL.
        let pairs = form_urlencoded::parse(query.get("metadata").unwrap_or_default().as_bytes());
        Ok(Self {
            metadata: pairs
                .map(|(key, value)| (percent_decoded(&key), percent_decoded(&value)))
                .collect(),
            states: query.list("state"),
            template: query.get("template").map(untagged),
            started_after: query.parse::<Timestamp>("startedAfter")?.map_or(0, |at| {
                i128::from(at.seconds) * 1000 + i128::from(at.nanos / 1_000_000)
            }),
        })
    }

    fn matches(&self, sandbox: &Sandbox) -> bool {
        let settings = &sandbox.settings;
        self.metadata
            .iter()
            .all(|(key, value)| settings.metadata.get(key) == Some(value))
            && (self.states.is_empty() || self.states.contains(&state_name(sandbox)))
            && self.template.is_none_or(|name| name == settings.template)
            && i128::from(sandbox.vm.created_at) >= self.started_after
    }
}

pub async fn snapshots(team: &Team, query: &Query) -> Result<Answer, Status> {
    let name = query.get("name").map(untagged);
    let sandbox = query.get("sandboxID");
    let state = team.caller.agent.latest().await?;
    let snapshots = state
        .snapshots
        .values()
        .filter(|snapshot| {
            snapshot.ownership.owner == team.caller.user.owner
                && snapshot.content.is_some()
                && snapshot.template.build.is_none()
                && sandbox.is_none_or(|id| vm_of(id) == Some(snapshot.vm.vm))
                && is_named(snapshot, name)
        })
        .map(|snapshot| (snapshot.id.0, snapshot));

    let page = Page::of(query, snapshots.collect())?;
    let views: Vec<_> = page
        .entries
        .iter()
        .map(|snapshot| snapshots::describe(snapshot.references()))
        .collect();
    page.link(answer::json(StatusCode::OK, &views))
}

/// True if a user has given the snapshot a name that passes `filter`, which is `NAME` or `NAME:TAG`.
fn is_named(snapshot: &Snapshot, filter: Option<&str>) -> bool {
    snapshot.references().any(|(name, tag)| {
        !name.starts_with(proto::BUILD_PREFIX)
            && filter.is_none_or(|filter| filter == name || split_tag(filter) == (name, tag))
    })
}

/// Stands for the id of an entry that has only a name: a number that is unique and does not change.
pub fn position(created_at: Millis, name: &str) -> u128 {
    let hash = sha256(name.as_bytes());
    hash[..8].iter().fold(created_at.into(), |number, byte| {
        number << 8 | u128::from(*byte)
    })
}

/// One page of a list. A page begins at an id, so deletions do not shift it.
pub struct Page<T> {
    pub entries: Vec<T>,
    /// The id at which the next page begins.
    next: Option<u128>,
}

impl<T> Page<T> {
    /// Selects the page that `query` asks for. `all` must be sorted by id.
    pub fn of(query: &Query, all: Vec<(u128, T)>) -> Result<Self, Status> {
        Self::of_version(query, true, all)
    }

    /// Like [`Self::of`], for a list that also has a path without a version. Its clients know no pages.
    pub fn of_version(
        query: &Query,
        is_versioned: bool,
        mut all: Vec<(u128, T)>,
    ) -> Result<Self, Status> {
        let limit = match query.parse::<NonZeroUsize>("limit")? {
            Some(limit) => limit.get().min(PAGE),
            None if is_versioned => PAGE,
            None => all.len(),
        };
        let ascends = query.get("order") == Some("asc");
        if let Some(first) = query.parse::<u128>("nextToken")? {
            all.retain(|(id, _)| if ascends { *id >= first } else { *id <= first });
        }
        if !ascends {
            all.reverse();
        }

        Ok(Self {
            next: all.get(limit).map(|(id, _)| *id),
            entries: all
                .into_iter()
                .take(limit)
                .map(|(_, entry)| entry)
                .collect(),
        })
    }

    /// Adds the header that leads to the next page.
    pub fn link(&self, mut answer: Answer) -> Result<Answer, Status> {
        if let Some(next) = self.next {
            answer
                .headers_mut()
                .insert("x-next-token", next.to_string().parse().map_err(invalid)?);
        }
        Ok(answer)
    }
}

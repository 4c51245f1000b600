//! Describes an owner's templates, with their tags and builds.

use std::{collections::BTreeMap, sync::Arc};

use domain::{Build, BuildState, DEFAULT_TAG, Snapshot, State, split_tag};
use hyper::StatusCode;
use serde_json::{Value, json};
use tonic::Status;

use super::lookup::{self, Template, build_of};
use crate::{
    answer::{self, Answer},
    body::Query,
    e2b::{
        lists::{page, page_within, position},
        team::{GUEST_VERSION, Team, time},
    },
};

/// What the state has of one template. Both lists begin with the oldest.
#[derive(Default)]
struct Entry {
    name: String,
    versions: Vec<Arc<Snapshot>>,
    builds: Vec<Arc<Build>>,
}

/// A template exists while it has a tag or an open build.
fn entries(state: &State, owner: &str) -> BTreeMap<String, Entry> {
    let mut all = BTreeMap::<String, Entry>::new();
    for snapshot in state
        .snapshots
        .values()
        .filter(|one| one.ownership.owner == owner && one.content.is_some())
    {
        for (name, _) in snapshot
            .references()
            .filter(|(name, _)| !name.starts_with(proto::BUILD_PREFIX))
        {
            all.entry(name.to_owned())
                .or_default()
                .versions
                .push(Arc::clone(snapshot));
        }
    }
    for build in state.builds.values().filter(|build| build.owner == owner) {
        all.entry(build.spec.template.clone())
            .or_default()
            .builds
            .push(Arc::clone(build));
    }
    all.retain(|name, entry| {
        entry.name.clone_from(name);
        entry.versions.dedup_by_key(|one| one.id);
        !entry.versions.is_empty() || entry.builds.iter().any(|build| !build.has_ended())
    });
    all
}

async fn find(team: &Team, name: &str) -> Result<Entry, Status> {
    let mut all = entries(&*team.caller.agent.latest().await?, &team.caller.user.owner);
    all.remove(&name.to_ascii_lowercase())
        .ok_or_else(|| lookup::missing(&team.caller.actor(), name))
}

impl Entry {
    fn tags<'a>(&self, version: &'a Snapshot) -> impl Iterator<Item = &'a str> {
        version
            .references()
            .filter(|(name, _)| *name == self.name)
            .map(|(_, tag)| tag)
    }

    /// Describes the builds by their ids, including versions whose build is unknown.
    fn builds(&self) -> BTreeMap<u128, Value> {
        let recorded = self.builds.iter().map(|build| {
            let status = match build.state {
                BuildState::Waiting => "waiting",
                BuildState::Running => "building",
                BuildState::Ready(_) => "ready",
                BuildState::Failed { .. } | BuildState::Cancelled | BuildState::Expired { .. } => {
                    "error"
                }
            };
            let tags = if build.has_ended() {
                json!([])
            } else {
                json!(build.spec.tags)
            };
            (
                build.id,
                status,
                tags,
                build.ended_at,
                (build.spec.cpus, build.spec.memory_bytes, 0),
            )
        });
        let tagged = self.versions.iter().map(|one| {
            let size = (one.spec.cpus, one.spec.memory_bytes, one.spec.disk_bytes);
            (
                build_of(one),
                "ready",
                self.tags(one).collect(),
                Some(one.created_at),
                size,
            )
        });
        let described =
            recorded
                .chain(tagged)
                .map(|(id, status, tags, ended_at, (cpus, memory, disk))| {
                    let created_at = ulid::Ulid(id.0).timestamp_ms();
                    let mut shown = json!({
                        "buildID": id.to_uuid(),
                        "status": status,
                        "tags": tags,
                        "createdAt": time(created_at),
                        "updatedAt": time(ended_at.unwrap_or(created_at)),
                        "cpuCount": cpus,
                        "memoryMB": memory >> 20,
                        "diskSizeMB": disk >> 20,
                        "envdVersion": GUEST_VERSION,
                    });
                    if let Some(at) = ended_at {
                        shown["finishedAt"] = time(at).into();
                    }
                    (id.0, shown)
                });
        described.collect()
    }

    /// Has the fields of all versions of E2B's API. Sandboxes are counted only while they exist.
    fn describe(&self, state: &State) -> Value {
        let builds = self.builds();
        let default = self
            .versions
            .iter()
            .find(|one| self.tags(one).any(|tag| tag == DEFAULT_TAG));
        let default = default.and_then(|one| builds.get(&build_of(one).0));
        let newest = builds.values().last().unwrap_or(&Value::Null);
        let forks = || {
            self.versions
                .iter()
                .flat_map(|one| state.vms.made_from(one.id))
        };
        let mut shown = json!({
            "templateID": self.name,
            "names": [self.name],
            "aliases": [self.name],
            "public": self.versions.iter().any(|one| one.ownership.everyone),
            "isDefault": false,
            "createdAt": builds.values().next().map(|first| &first["createdAt"]),
            "updatedAt": newest["updatedAt"],
            "createdBy": null,
            "lastSpawnedAt": forks().map(|vm| vm.created_at).max().map(time),
            "spawnCount": forks().count(),
            "buildCount": builds.len(),
            "buildStatus": newest["status"],
        });
        for field in [
            "buildID",
            "cpuCount",
            "memoryMB",
            "diskSizeMB",
            "envdVersion",
        ] {
            shown[field] = default.unwrap_or(newest)[field].clone();
        }
        if let Some(default) = default {
            shown["defaultBuild"] = default.clone();
        }
        shown
    }
}

pub async fn list(team: &Team, query: &Query) -> Result<Answer, Status> {
    let state = team.caller.agent.latest().await?;
    let all = entries(&state, &team.caller.user.owner).into_values();
    let all: BTreeMap<_, _> = all.map(|entry| (position(0, &entry.name), entry)).collect();
    page(query, all.into_iter().collect(), |entry| {
        entry.describe(&state)
    })
}

pub async fn show(team: &Team, name: &str, query: &Query) -> Result<Answer, Status> {
    let entry = find(team, name).await?;
    let mut shown = entry.describe(&team.caller.agent.state());
    let builds = entry.builds().into_iter().collect();
    page_within(query, builds, Value::clone, |builds| {
        shown["builds"] = builds;
        shown
    })
}

pub async fn builds(team: &Team, name: &str, query: &Query) -> Result<Answer, Status> {
    let passes = |filter, values: &[Value]| {
        let mut wanted = query
            .all(filter)
            .flat_map(|list| list.split(','))
            .peekable();
        wanted.peek().is_none() || wanted.any(|one| values.contains(&one.into()))
    };
    let mut all = find(team, name).await?.builds();
    all.retain(|_, build| {
        passes("statuses", std::slice::from_ref(&build["status"]))
            && build["tags"]
                .as_array()
                .is_some_and(|tags| passes("tags", tags))
    });
    page(query, all.into_iter().collect(), Value::clone)
}

pub async fn tags(team: &Team, name: &str) -> Result<Answer, Status> {
    let entry = find(team, name).await?;
    let all = entry.versions.iter().flat_map(|one| {
        entry.tags(one).map(|tag| json!({"tag": tag, "buildID": build_of(one).to_uuid(), "createdAt": time(one.created_at)}))
    });
    Ok(answer::json(StatusCode::OK, &all.collect()))
}

/// A template counts only once it has a result: frameworks create a sandbox as soon as it exists.
pub async fn alias(team: &Team, name: &str) -> Result<Answer, Status> {
    let (state, by) = (team.caller.agent.latest().await?, team.caller.actor());
    let is_public = match lookup::template(&state, &by, name) {
        Ok(Template::Snapshot(snapshot)) => snapshot.ownership.everyone,
        Ok(Template::Image(_)) => false,
        Err(missing) => {
            state
                .versions(&by.owner, name)
                .next()
                .ok_or(missing)?
                .ownership
                .everyone
        }
    };
    Ok(answer::json(
        StatusCode::OK,
        &json!({"templateID": split_tag(name).0, "public": is_public}),
    ))
}

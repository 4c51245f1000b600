//! Describes an owner's templates, with their tags and builds.

use std::{collections::BTreeMap, sync::Arc};

use domain::{Build, BuildId, BuildState, DEFAULT_TAG, Millis, Snapshot, State, split_tag};
use hyper::StatusCode;
use serde::Serialize;
use tonic::Status;

use super::lookup::{self, Template, build_of};
use crate::{
    answer::{self, Answer},
    body::Query,
    e2b::{
        lists::{Page, position},
        team::{GUEST_VERSION, Size, Team, time},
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
    let mut templates = BTreeMap::<String, Entry>::new();
    for snapshot in state
        .snapshots
        .values()
        .filter(|snapshot| snapshot.ownership.owner == owner && snapshot.content.is_some())
    {
        for (name, _) in snapshot
            .references()
            .filter(|(name, _)| !name.starts_with(proto::BUILD_PREFIX))
        {
            templates
                .entry(name.to_owned())
                .or_default()
                .versions
                .push(Arc::clone(snapshot));
        }
    }

    for build in state.builds.values().filter(|build| build.owner == owner) {
        templates
            .entry(build.spec.template.clone())
            .or_default()
            .builds
            .push(Arc::clone(build));
    }

    templates.retain(|name, entry| {
        entry.name.clone_from(name);
        entry.versions.dedup_by_key(|snapshot| snapshot.id);
        !entry.versions.is_empty() || entry.builds.iter().any(|build| !build.has_ended())
    });
    templates
}

async fn find(team: &Team, name: &str) -> Result<Entry, Status> {
    let mut templates = entries(&*team.caller.agent.latest().await?, &team.caller.user.owner);
    templates
        .remove(&name.to_ascii_lowercase())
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
    fn builds(&self) -> BTreeMap<u128, BuildView> {
        let mut builds = BTreeMap::new();
        for build in &self.builds {
            builds.insert(build.id.0, BuildView::of_build(build));
        }
        // A version replaces the record of its build, which has neither the current tags nor the disk's size.
        for version in &self.versions {
            let tags = self.tags(version).map(str::to_owned).collect();
            builds.insert(build_of(version).0, BuildView::of_version(version, tags));
        }
        builds
    }

    /// Sandboxes are counted only while they exist.
    fn describe(&self, state: &State) -> TemplateView<'_> {
        let builds = self.builds();
        let default = self
            .versions
            .iter()
            .find(|version| self.tags(version).any(|tag| tag == DEFAULT_TAG))
            .and_then(|version| builds.get(&build_of(version).0));
        let oldest = builds.values().next();
        let newest = builds.values().last();
        let spawn_times: Vec<_> = self
            .versions
            .iter()
            .flat_map(|version| state.vms.made_from(version.id))
            .map(|vm| vm.created_at)
            .collect();

        TemplateView {
            id: &self.name,
            names: [&self.name],
            aliases: [&self.name],
            public: self
                .versions
                .iter()
                .any(|version| version.ownership.everyone),
            is_default: false,
            created_at: oldest.map(|build| build.times.created_at.clone()),
            updated_at: newest.map(|build| build.times.updated_at.clone()),
            created_by: (),
            last_spawned_at: spawn_times.iter().copied().max().map(time),
            spawn_count: spawn_times.len(),
            build_count: builds.len(),
            build_status: newest.map(|build| build.status),
            summary: default.or(newest).map(|build| build.summary.clone()),
            default_build: default.cloned(),
            builds: None,
        }
    }
}

/// Has the fields of all versions of E2B's API.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct TemplateView<'a> {
    #[serde(rename = "templateID")]
    id: &'a str,
    names: [&'a str; 1],
    aliases: [&'a str; 1],
    public: bool,
    is_default: bool,
    created_at: Option<String>,
    updated_at: Option<String>,
    /// Always `null`.
    created_by: (),
    last_spawned_at: Option<String>,
    spawn_count: usize,
    build_count: usize,
    build_status: Option<&'static str>,
    #[serde(flatten)]
    summary: Option<BuildSummary>,
    #[serde(skip_serializing_if = "Option::is_none")]
    default_build: Option<BuildView>,
    /// Left out in lists of templates.
    #[serde(skip_serializing_if = "Option::is_none")]
    builds: Option<&'a [BuildView]>,
}

#[derive(Clone, Serialize)]
struct BuildView {
    #[serde(flatten)]
    summary: BuildSummary,
    status: &'static str,
    tags: Vec<String>,
    #[serde(flatten)]
    times: BuildTimes,
}

impl BuildView {
    fn of_build(build: &Build) -> Self {
        let status = match build.state {
            BuildState::Waiting => "waiting",
            BuildState::Running => "building",
            BuildState::Ready(_) => "ready",
            BuildState::Failed { .. } | BuildState::Cancelled | BuildState::Expired { .. } => {
                "error"
            }
        };
        let tags = if build.has_ended() {
            Vec::new()
        } else {
            build.spec.tags.clone()
        };
        let size = Size {
            cpus: build.spec.cpus,
            memory_mib: build.spec.memory_bytes >> 20,
            disk_mib: 0,
        };

        Self {
            summary: BuildSummary::new(build.id, size, None),
            status,
            tags,
            times: BuildTimes::new(build.id, build.ended_at),
        }
    }

    fn of_version(version: &Snapshot, tags: Vec<String>) -> Self {
        let id = build_of(version);
        Self {
            summary: BuildSummary::new(id, Size::of(&version.spec), version.spec.maxima),
            status: "ready",
            tags,
            times: BuildTimes::new(id, Some(version.created_at)),
        }
    }
}

/// The fields of a build that its template repeats.
#[derive(Clone, Serialize)]
#[serde(rename_all = "camelCase")]
struct BuildSummary {
    #[serde(rename = "buildID")]
    id: String,
    #[serde(flatten)]
    size: Size,
    envd_version: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_cpu_count: Option<u32>,
    #[serde(rename = "maxMemoryMB", skip_serializing_if = "Option::is_none")]
    max_memory_mib: Option<u64>,
}

impl BuildSummary {
    fn new(id: BuildId, size: Size, maxima: Option<domain::Size>) -> Self {
        Self {
            id: id.to_uuid(),
            size,
            envd_version: GUEST_VERSION,
            max_cpu_count: maxima.map(|maxima| maxima.cpus),
            max_memory_mib: maxima.map(|maxima| maxima.memory_bytes >> 20),
        }
    }
}

#[derive(Clone, Serialize)]
#[serde(rename_all = "camelCase")]
struct BuildTimes {
    created_at: String,
    updated_at: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    finished_at: Option<String>,
}

impl BuildTimes {
    fn new(id: BuildId, ended_at: Option<Millis>) -> Self {
        let created_at = ulid::Ulid(id.0).timestamp_ms();
        Self {
            created_at: time(created_at),
            updated_at: time(ended_at.unwrap_or(created_at)),
            finished_at: ended_at.map(time),
        }
    }
}

pub async fn list(team: &Team, query: &Query, is_versioned: bool) -> Result<Answer, Status> {
    let state = team.caller.agent.latest().await?;
    let templates = entries(&state, &team.caller.user.owner).into_values();
    let templates: BTreeMap<_, _> = templates
        .map(|entry| (position(0, &entry.name), entry))
        .collect();

    let page = Page::of_version(query, is_versioned, templates.into_iter().collect())?;
    let views: Vec<_> = page
        .entries
        .iter()
        .map(|entry| entry.describe(&state))
        .collect();
    page.link(answer::json(StatusCode::OK, &views))
}

pub async fn show(team: &Team, name: &str, query: &Query) -> Result<Answer, Status> {
    let entry = find(team, name).await?;
    let page = Page::of(query, entry.builds().into_iter().collect())?;
    let view = TemplateView {
        builds: Some(&page.entries),
        ..entry.describe(&team.caller.agent.state())
    };
    page.link(answer::json(StatusCode::OK, &view))
}

pub async fn builds(team: &Team, name: &str, query: &Query) -> Result<Answer, Status> {
    let statuses = query.list("statuses");
    let tags = query.list("tags");
    let mut builds = find(team, name).await?.builds();
    builds.retain(|_, build| {
        (statuses.is_empty() || statuses.contains(&build.status))
            && (tags.is_empty() || build.tags.iter().any(|tag| tags.contains(&tag.as_str())))
    });

    let page = Page::of(query, builds.into_iter().collect())?;
    page.link(answer::json(StatusCode::OK, &page.entries))
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct TagView<'a> {
    tag: &'a str,
    #[serde(rename = "buildID")]
    build_id: String,
    created_at: String,
}

pub async fn tags(team: &Team, name: &str) -> Result<Answer, Status> {
    let entry = find(team, name).await?;
    let mut views = Vec::new();
    for version in &entry.versions {
        views.extend(entry.tags(version).map(|tag| TagView {
            tag,
            build_id: build_of(version).to_uuid(),
            created_at: time(version.created_at),
        }));
    }
    Ok(answer::json(StatusCode::OK, &views))
}

#[derive(Serialize)]
struct AliasView<'a> {
    #[serde(rename = "templateID")]
    template_id: &'a str,
    public: bool,
}

/// A template counts only once it has a result: frameworks create a sandbox as soon as it exists.
pub async fn alias(team: &Team, name: &str) -> Result<Answer, Status> {
    let state = team.caller.agent.latest().await?;
    let by = team.caller.actor();
    let name = &name.to_ascii_lowercase();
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

    let view = AliasView {
        template_id: split_tag(name).0,
        public: is_public,
    };
    Ok(answer::json(StatusCode::OK, &view))
}

//! Templates and their builds.

use proto::v1;
use serde::Serialize;

use super::{
    TimeView, age, holders,
    resources::{size_text, stated},
    time,
};
use crate::output::{Column, Row, column, wide};

/// One tag of a template.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct TagView {
    pub name: String,
    pub tag: String,
    pub owner: String,
    pub snapshot: String,
    pub build: String,
    pub nodes: Vec<String>,
    pub in_store: bool,
    pub single_copy: bool,
    pub cpus: Option<u32>,
    pub memory_bytes: Option<u64>,
    pub max_cpus: Option<u32>,
    pub max_memory_bytes: Option<u64>,
    pub created_at: Option<TimeView>,
}

impl TagView {
    /// The tags of a snapshot. The snapshots of steps are no templates.
    pub fn all_of(snapshot: &v1::Snapshot) -> impl Iterator<Item = Self> {
        let name = Some(&snapshot.name)
            .filter(|name| !name.is_empty() && !name.starts_with(proto::BUILD_PREFIX));
        name.into_iter()
            .chain(&snapshot.tags)
            .map(|text| domain::split_tag(text))
            .map(|(name, tag)| Self {
                name: name.to_owned(),
                tag: tag.to_owned(),
                owner: snapshot.owner.clone(),
                snapshot: snapshot.id.clone(),
                build: snapshot.build.clone(),
                nodes: snapshot.nodes.clone(),
                in_store: snapshot.in_store,
                single_copy: snapshot.single_copy,
                cpus: stated(snapshot.cpus),
                memory_bytes: stated(snapshot.memory_bytes),
                max_cpus: stated(snapshot.max_cpus),
                max_memory_bytes: stated(snapshot.max_memory_bytes),
                created_at: time(snapshot.created_at),
            })
    }
}

impl Row for TagView {
    const COLUMNS: &'static [Column<Self>] = &[
        column("NAME", |tag| tag.name.clone()),
        column("TAG", |tag| tag.tag.clone()),
        column("SNAPSHOT", |tag| tag.snapshot.clone()),
        column("NODES", |tag| holders(&tag.nodes, tag.in_store).join(",")),
        column("AGE", |tag| age(tag.created_at)),
        wide("SIZE", |tag| size_text(tag.cpus, tag.memory_bytes)),
        wide("MAXIMA", |tag| {
            size_text(tag.max_cpus, tag.max_memory_bytes)
        }),
    ];
    const MINOR: &'static [&'static str] = &["NODES"];

    fn owner(&self) -> Option<&str> {
        Some(&self.owner)
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct BuildView {
    pub id: String,
    pub owner: String,
    pub template: String,
    pub tags: Vec<String>,
    pub node: String,
    pub state: &'static str,
    pub snapshot: String,
    pub error: String,
    pub created_at: Option<TimeView>,
    pub ended_at: Option<TimeView>,
}

impl From<v1::Build> for BuildView {
    fn from(build: v1::Build) -> Self {
        Self {
            state: build.state().word(),
            id: build.id,
            owner: build.owner,
            template: build.template,
            tags: build.tags,
            node: build.node,
            snapshot: build.snapshot,
            error: build.error,
            created_at: time(build.created_at),
            ended_at: time(build.ended_at),
        }
    }
}

impl Row for BuildView {
    const COLUMNS: &'static [Column<Self>] = &[
        column("ID", |build| build.id.clone()),
        column("TEMPLATE", |build| build.template.clone()),
        column("TAGS", |build| build.tags.join(",")),
        column("STATE", |build| build.state.to_owned()),
        column("NODE", |build| build.node.clone()),
        column("AGE", |build| age(build.created_at)),
    ];
    const MINOR: &'static [&'static str] = &["NODE"];

    fn owner(&self) -> Option<&str> {
        Some(&self.owner)
    }
}

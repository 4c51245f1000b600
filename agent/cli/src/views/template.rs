//! Templates and their builds.

use proto::v1;
use serde::Serialize;

use super::{
    TimeView, age, holders,
    resources::{size_text, stated},
    time,
};
use crate::output::Row;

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
    const MINOR: &'static [&'static str] = &["NODES"];

    fn header(wide: bool) -> Vec<&'static str> {
        let mut header = vec!["NAME", "TAG", "SNAPSHOT", "NODES", "AGE"];
        if wide {
            header.extend(["SIZE", "MAXIMA"]);
        }
        header
    }

    fn cells(&self, wide: bool) -> Vec<String> {
        let mut cells = vec![
            self.name.clone(),
            self.tag.clone(),
            self.snapshot.clone(),
            holders(&self.nodes, self.in_store).join(","),
            age(self.created_at),
        ];
        if wide {
            cells.extend([
                size_text(self.cpus, self.memory_bytes),
                size_text(self.max_cpus, self.max_memory_bytes),
            ]);
        }
        cells
    }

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
    const MINOR: &'static [&'static str] = &["NODE"];

    fn header(_wide: bool) -> Vec<&'static str> {
        vec!["ID", "TEMPLATE", "TAGS", "STATE", "NODE", "AGE"]
    }

    fn cells(&self, _wide: bool) -> Vec<String> {
        vec![
            self.id.clone(),
            self.template.clone(),
            self.tags.join(","),
            self.state.to_owned(),
            self.node.clone(),
            age(self.created_at),
        ]
    }

    fn owner(&self) -> Option<&str> {
        Some(&self.owner)
    }
}

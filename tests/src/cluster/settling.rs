//! Waits for the changes that a [`Cluster`] makes by itself after its nodes have started.

use std::path::Path;

use common::host::devices::inventory;
use serde_json::{Value, json};

use super::{Cluster, TIMEOUT};
use crate::wait_for;

impl Cluster {
    /// Waits until every agent knows all voters. A node that has joined is online before it votes.
    pub fn wait_all_voters(&self) -> anyhow::Result<()> {
        let wanted = match self.agents.len() {
            0..=2 => return Ok(()),
            3 | 4 => 3,
            _ => 5,
        };
        for agent in &self.agents {
            wait_for(&format!("{wanted} voters"), TIMEOUT, || {
                let nodes = agent.json(&["node", "ls"])?;
                let voters = count(&nodes["items"], |node| node["role"] == "voter");
                Ok((voters == wanted).then_some(()))
            })?;
        }
        Ok(())
    }

    /// Waits until the cluster has enabled its features, and all nodes have reported their certificates and devices.
    /// After that, only requests change the state of a cluster without VMs.
    pub fn wait_settled(&self) -> anyhow::Result<()> {
        let nodes = self.agents.len();
        let devices = nodes * inventory::list(Path::new(inventory::BUSES))?.len();
        for agent in &self.agents {
            wait_for("the first reports of all nodes", TIMEOUT, || {
                let trust = agent.json(&["authority", "show"])?;
                let is_known = |one: &Value| one["certificate"] == trust["signing"]["fingerprint"];
                let is_settled = count(&trust["nodes"], is_known) == nodes
                    && agent.json(&["status"])?["features"]
                        == json!(**domain::features::supported())
                    && count(&agent.json(&["device", "ls"])?["items"], |_| true) == devices;
                Ok(is_settled.then_some(()))
            })?;
        }
        Ok(())
    }
}

fn count(list: &Value, counts: impl Fn(&Value) -> bool) -> usize {
    let all = list.as_array().into_iter().flatten();
    all.filter(|one| counts(one)).count()
}

impl super::Agent {
    /// Waits until this node's status has a problem or a warning that contains `words`.
    pub fn wait_problem(&self, words: &str) -> anyhow::Result<()> {
        wait_for(words, TIMEOUT, || {
            let status = self.json(&["status"])?;
            let listed = format!("{} {}", status["problems"], status["warnings"]);
            Ok(listed.contains(words).then_some(()))
        })
    }

    /// Waits until this node's status has no problem.
    pub fn wait_no_problem(&self) -> anyhow::Result<()> {
        wait_for("a status without problems", TIMEOUT, || {
            let status = self.json(&["status"])?;
            Ok(status["problems"]
                .as_array()
                .is_some_and(Vec::is_empty)
                .then_some(()))
        })
    }
}

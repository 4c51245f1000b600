//! Requests that run in the background while a test does something else.

use std::{
    collections::BTreeSet,
    thread::{JoinHandle, spawn},
};

use anyhow::anyhow;

use crate::{
    cluster::{Cluster, TIMEOUT},
    fpagent::{self, Answer},
    wait_for,
};

/// A running `fpagent` command.
#[derive(Debug)]
pub struct Request(JoinHandle<anyhow::Result<Answer>>);

impl Request {
    /// Starts the command `args` through the node `through`.
    pub fn begin(cluster: &Cluster, through: usize, args: &[&str]) -> Self {
        let address = cluster.node(through).address();
        let args: Vec<String> = args.iter().map(|arg| (*arg).to_owned()).collect();
        Self(spawn(move || {
            let args: Vec<&str> = args.iter().map(String::as_str).collect();
            fpagent::run(Some(&address), &args)
        }))
    }

    /// Starts a command and waits until its operation exists. Returns the operation's id, too. Nothing else may begin an
    /// operation meanwhile.
    pub fn begun(
        cluster: &Cluster,
        through: usize,
        args: &[&str],
    ) -> anyhow::Result<(Self, String)> {
        let operations = || -> anyhow::Result<BTreeSet<String>> {
            let list = cluster.node(through).json(&["op", "ls"])?;
            let all = list["items"].as_array().into_iter().flatten();
            let ids = all.filter_map(|one| Some(one["id"].as_str()?.to_owned()));
            Ok(ids.collect())
        };
        let before = operations()?;
        let request = Self::begin(cluster, through, args);
        let new = wait_for("the operation to begin", TIMEOUT, || {
            Ok(operations()?.difference(&before).next().cloned())
        })?;
        Ok((request, new))
    }

    /// Waits for the command to end and returns its output.
    pub fn answer(self) -> anyhow::Result<Answer> {
        let joined = self.0.join();
        joined.map_err(|_| anyhow!("the client panicked"))?
    }
}

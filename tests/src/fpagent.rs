//! Runs `fpagent` commands.

use std::{
    path::PathBuf,
    process::{Command, Stdio},
    sync::{
        LazyLock,
        atomic::{AtomicBool, Ordering},
    },
};

use anyhow::Context as _;
use serde_json::Value;

use crate::{network::Namespace, timeouts};

/// Path of the `fpagent` program under test: `FPAGENT`, or the one that `deploy/quickstart.sh` builds.
pub fn binary() -> PathBuf {
    std::env::var_os("FPAGENT").map_or_else(
        || crate::repository().join("target/debug/fpagent"),
        PathBuf::from,
    )
}

/// Path of the `fpagent` that Cargo builds together with the tests. It has failpoints (`os::failpoint`), and can act as
/// the next version (`domain::version`).
pub fn with_failpoints() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| {
        std::env::var("FP_TEST_FAILPOINTS_AGENT")
            .unwrap_or_else(|_| format!("{}/target/debug/fpagent", crate::repository().display()))
    });
    &PATH
}

/// Output and exit code of a command.
#[derive(Debug, Clone)]
pub struct Answer {
    /// Exit code; -1 if a signal ended the command.
    pub code: i32,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

impl From<std::process::Output> for Answer {
    fn from(output: std::process::Output) -> Self {
        Self {
            code: output.status.code().unwrap_or(-1),
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}

impl Answer {
    /// Parses the output as JSON. Fails if the command failed.
    pub fn json(&self) -> anyhow::Result<Value> {
        self.success()?;
        serde_json::from_str(&self.out).with_context(|| format!("not JSON: {}", self.out))
    }

    /// Fails if the command failed.
    pub fn success(&self) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.code == 0,
            "exit code {}: {}",
            self.code,
            self.err.trim()
        );
        Ok(())
    }

    /// Checks that the command was refused: its exit code is 1, and its error is one line that contains all `words`.
    pub fn refused(&self, words: &[&str]) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.code == 1,
            "expected a refusal, got exit code {}: {}{}",
            self.code,
            self.out,
            self.err
        );
        let line = self.err.trim();
        anyhow::ensure!(!line.contains('\n'), "more than one line: {line}");
        for word in words {
            anyhow::ensure!(line.contains(word), "{word:?} is not in: {line}");
        }
        Ok(())
    }
}

/// Commands that get more time than by default: on a slow host, an emulated guest may take longer than a minute to boot.
pub(crate) const PATIENT: [&str; 4] = ["fork", "group", "snapshot", "vm"];

/// Runs `fpagent` with `args` and waits until it ends. `address` is the agent's address.
pub fn run(address: Option<&str>, args: &[&str]) -> anyhow::Result<Answer> {
    run_on(None, address, args)
}

/// Does the same as [`run`], in the network namespace `host`.
pub fn run_on(
    host: Option<&Namespace>,
    address: Option<&str>,
    args: &[&str],
) -> anyhow::Result<Answer> {
    let mut command = command(host, address, args);
    let output = command
        .output()
        .with_context(|| format!("{}: build it with `cargo build`", binary().display()))?;
    Ok(output.into())
}

/// Creates the command that [`run_on`] runs, without starting it.
pub fn command(host: Option<&Namespace>, address: Option<&str>, args: &[&str]) -> Command {
    let mut command = match host {
        Some(host) => host.command(binary()),
        None => Command::new(binary()),
    };
    // With a time, a query would also wait that long for an agent that a test has stopped.
    let is_query = matches!(args, [_, "ls" | "show", ..]);
    if !is_query
        && args.first().is_some_and(|first| PATIENT.contains(first))
        && !args.contains(&"--timeout")
    {
        command.args(["--timeout", timeouts::COMMAND]);
    }
    command
        .args(args)
        .stdin(Stdio::null())
        .env_remove("FPAGENT_ADDR")
        .env_remove("FPAGENT_CERTS");
    if let Some(address) = address {
        command.env("FPAGENT_ADDR", address);
    }
    command
}

/// Changes a label of `node1` and reads it back, again and again until `continues` is false. `addresses` lists the nodes'
/// addresses; any node may answer. Fails if a request fails or a read returns an old value. Returns the number of
/// rounds.
pub fn work(addresses: &str, continues: &AtomicBool) -> anyhow::Result<u32> {
    let mut rounds = 0;
    while continues.load(Ordering::Relaxed) {
        rounds += 1;
        let label = format!("round={rounds}");
        run(Some(addresses), &["node", "label", "node1", &label])?.success()?;
        let node = run(Some(addresses), &["node", "show", "node1", "-o", "json"])?;
        let label = node.json()?["labels"]["round"].clone();
        let is_new = label.as_str() == Some(rounds.to_string().as_str());
        anyhow::ensure!(is_new, "round {rounds}: {label}");
    }
    Ok(rounds)
}

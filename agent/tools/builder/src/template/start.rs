//! The start command of a template, and the wait until the template is ready.

use std::time::{Duration, Instant};

use client::failure::Failure;
use guest::container::Config;
use proto::v1::exec_end::How;
use serde::{Deserialize, Serialize};

use super::script::{as_user, script};
use crate::machine::{RunningVm, show};

/// The file in the guest from which other builds inherit the [`Start`].
pub const FILE: &str = "/etc/forkypig/template-start.json";
const READY_TIMEOUT: Duration = Duration::from_secs(600);
const READY_PAUSE: Duration = Duration::from_secs(1);

/// Both commands may be empty.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Start {
    pub command: String,
    pub ready: String,
    /// The user, variables and folder of both commands.
    pub config: Config,
}

impl Start {
    pub async fn run(&self, machine: &RunningVm<'_>) -> Result<(), Failure> {
        if !self.command.is_empty() {
            eprintln!("    starting: {}", self.command);
            machine
                .run(as_user("start", &self.command, &self.config))
                .await?;
        }
        let ready = match (&*self.command, &*self.ready) {
            ("", "") => return Ok(()),
            // E2B's default.
            (_, "") => "sleep 20",
            (_, ready) => ready,
        };
        eprintln!("    waiting for: {ready}");
        let waited = self.wait(machine, ready).await;
        let shown = machine.run(script(&["start_output"])).await;
        waited.and(shown)
    }

    async fn wait(&self, machine: &RunningVm<'_>, command: &str) -> Result<(), Failure> {
        let begun = Instant::now();
        let mut ready = as_user("run", command, &self.config);
        while let Some(left) = READY_TIMEOUT.checked_sub(begun.elapsed()) {
            ready.timeout_ms = units::millis(left).max(1);
            let how = machine.exec(ready.clone(), None, &mut show).await?;
            if let Ok(code @ 1..) = machine
                .ask(script(&["start_status"]))
                .await?
                .trim()
                .parse::<u8>()
            {
                return Err(Failure::refused(
                    format!("the start command ended with exit code {code}"),
                    "the build's log has its output",
                ));
            }
            if how == How::Code(0) {
                return Ok(());
            }
            tokio::time::sleep(READY_PAUSE).await;
        }
        let problem = format!(
            "the ready command did not succeed within {} s",
            READY_TIMEOUT.as_secs()
        );
        Err(Failure::refused(problem, ""))
    }
}

//! Starts the services, and waits until they are healthy. `docker compose up --wait` would take a service that has done its
//! work and ended for a failure.

use std::time::{Duration, Instant};

use client::failure::{Failure, FailureKind};
use proto::v1::{ExecStart, exec_end::How};
use tokio::time::sleep;

use super::docker::script;
use crate::{
    machine::{RunningVm, check, show},
    work::about,
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for a question to Docker, whose daemon may hang.
const QUERY_TIMEOUT: Duration = Duration::from_secs(300);

fn query(arguments: &[&str]) -> ExecStart {
    ExecStart {
        timeout_ms: units::millis(QUERY_TIMEOUT),
        ..script(arguments)
    }
}

pub(super) async fn start_services(
    machine: &RunningVm<'_>,
    timeout: Duration,
) -> Result<(), Failure> {
    let begun = Instant::now();
    let mut up = script(&["up"]);
    // Compose itself waits for the services that others depend on.
    up.timeout_ms = units::millis(timeout).max(1);
    let ending = machine.exec(up, None, &mut show).await?;

    loop {
        let states = machine.ask(query(&["states"])).await?;
        let containers = Vec::from_iter(states.lines().filter_map(Container::parse));
        let with = |health| containers.iter().filter(move |one| one.health() == health);

        if let Some(failed) = with(Health::Failed).next() {
            failed.show_log(machine).await?;
            return Err(Failure::refused(
                failed.problem(),
                "its last lines are above",
            ));
        }
        if begun.elapsed() >= timeout
            && let Some(late) = with(Health::Starting).next()
        {
            late.show_log(machine).await?;
            let problem = format!(
                "the service {} is not healthy after {} s",
                late.service,
                timeout.as_secs()
            );
            let hint = "its last lines are above; --ready-timeout gives it more time";
            return Err(Failure::new(FailureKind::TimedOut, problem, hint));
        }
        if ending != How::Code(0) {
            return check(ending).map_err(|failure| about("docker compose up", &failure));
        }
        if containers.iter().all(|one| one.health() == Health::Good) {
            return Ok(());
        }
        if begun.elapsed() >= timeout {
            return Err(Failure::new(
                FailureKind::TimedOut,
                "a service was never started",
                "",
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Health {
    NotStarted,
    Starting,
    Good,
    Failed,
}

/// A line of the script's `states`.
struct Container<'a> {
    id: &'a str,
    service: &'a str,
    status: &'a str,
    exit_code: &'a str,
    /// The state of its health check, or `none`.
    check: &'a str,
}

impl<'a> Container<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let mut words = line.split(' ');
        Some(Self {
            id: words.next()?,
            service: words.next()?,
            status: words.next()?,
            exit_code: words.next()?,
            check: words.next()?,
        })
    }

    fn health(&self) -> Health {
        match (self.status, self.check) {
            ("created", _) => Health::NotStarted,
            ("running", "healthy" | "none") => Health::Good,
            ("exited", _) if self.exit_code == "0" => Health::Good,
            ("running", "starting") | ("restarting", _) => Health::Starting,
            _ => Health::Failed,
        }
    }

    fn problem(&self) -> String {
        match self.status {
            "running" => format!("the service {} is unhealthy", self.service),
            _ => format!(
                "the service {} has ended with exit code {}",
                self.service, self.exit_code
            ),
        }
    }

    async fn show_log(&self, machine: &RunningVm<'_>) -> Result<(), Failure> {
        eprintln!("==> the last lines of {}:", self.service.escape_debug());
        machine.run(query(&["last_lines", self.id])).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_that_has_done_its_work_is_no_failure() {
        for (state, health) in [
            ("running 0 none", Health::Good),
            ("exited 0 unhealthy", Health::Good),
            ("running 0 starting", Health::Starting),
            ("restarting 1 none", Health::Starting),
            ("running 0 unhealthy", Health::Failed),
            ("exited 3 none", Health::Failed),
        ] {
            let line = format!("1f db {state}");
            assert_eq!(Container::parse(&line).unwrap().health(), health, "{state}");
        }
    }
}

//! Runs commands of this program as a user would, for `doctor --boot` and `quickstart`.

use std::{
    env,
    ffi::OsStr,
    fs, io,
    path::{Path, PathBuf},
    process::Stdio,
    time::{Duration, Instant},
};

use client::failure::{Failure, FailureKind};
use tokio::{
    process::{Child, Command},
    time::sleep,
};

use cli::context::Context;

/// Time limit for a new agent to answer.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a command of [`Fpagent`] failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum CallError {
    #[error("not done within {} s", .0.as_secs())]
    Timeout(Duration),
    #[error(transparent)]
    Start(#[from] io::Error),
    /// Holds the last line that the command printed.
    #[error("{0}")]
    Failed(String),
    #[error("it failed without a message")]
    Silent,
}

impl CallError {
    pub fn of_step(self, step: &str) -> Failure {
        let problem = self.to_string();
        let problem = problem.trim_start_matches("fpagent: ");
        Failure::refused(format!("{step} has failed: {problem}"), "")
    }
}

/// This program as a subprocess, for one cluster.
pub(super) struct Fpagent {
    /// The options that name the cluster.
    pub destination: [String; 2],
    pub certs: Option<PathBuf>,
    /// Time limit for each command.
    pub timeout: Duration,
}

impl Fpagent {
    /// `timeout` applies unless the user has given one.
    pub fn of(context: &Context, timeout: Duration) -> Result<Self, Failure> {
        let global = &context.global;
        Ok(Self {
            destination: context.destination()?.options(),
            certs: global.certs.clone(),
            timeout: global.timeout.unwrap_or(timeout),
        })
    }

    pub fn command(&self, words: &[impl AsRef<OsStr>]) -> io::Result<Command> {
        let mut command = Command::new(env::current_exe()?);
        command
            .args(&self.destination)
            .args(words)
            .stdin(Stdio::null());
        if let Some(certs) = &self.certs {
            command.env("FPAGENT_CERTS", certs);
        }
        Ok(command)
    }

    /// Runs a command without showing its output, and waits for its end.
    pub async fn call(&self, words: &[impl AsRef<OsStr>]) -> Result<(), CallError> {
        let output = self.command(words)?.kill_on_drop(true).output();
        let output = tokio::time::timeout(self.timeout, output).await;
        let output = output.map_err(|_| CallError::Timeout(self.timeout))??;
        if output.status.success() {
            return Ok(());
        }

        let stderr = String::from_utf8_lossy(&output.stderr);
        Err(match stderr.lines().last() {
            Some(line) => CallError::Failed(line.to_owned()),
            None => CallError::Silent,
        })
    }

    /// Prints a command, and runs it with the user's terminal. The command explains its own failure.
    pub async fn demonstrate(&self, words: &[&str]) -> Result<(), Failure> {
        println!("$ fpagent {}", words.join(" "));
        let timeout = format!("--timeout={}ms", self.timeout.as_millis());
        let status = self.command(words)?.arg(timeout).status().await?;
        if status.success() {
            return Ok(());
        }

        let code = status.code().and_then(|code| u8::try_from(code).ok());
        Err(Failure::new(FailureKind::Guest(code.unwrap_or(1)), "", ""))
    }

    /// Waits for the first answer of an agent that was just started. Fails with the last line of its log.
    pub async fn wait_for_agent(&self, agent: &mut Child, log: &Path) -> Result<(), String> {
        let deadline = Instant::now() + START_TIMEOUT;
        while self.call(&["status"]).await.is_err() {
            if !matches!(agent.try_wait(), Ok(None)) || Instant::now() > deadline {
                let log = fs::read_to_string(log).unwrap_or_default();
                let last_line = log.lines().last().unwrap_or("it does not answer");
                return Err(last_line.to_owned());
            }
            sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }
}

//! Interactive `fpagent` commands, such as a session at a VM's console.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex, PoisonError, mpsc},
    thread::{self, JoinHandle},
    time::Instant,
};

use anyhow::Context as _;

use crate::{
    cluster::{Cluster, TIMEOUT},
    fpagent, wait_for,
};

/// A running command of `fpagent`.
#[derive(Debug)]
pub struct Session {
    child: Child,
    output: mpsc::Receiver<Vec<u8>>,
    seen: String,
    problems: Problems,
    reading: Option<JoinHandle<()>>,
}

/// Text that a command has written to its standard error.
type Problems = Arc<Mutex<String>>;

impl Session {
    /// Opens a VM's console through the node `through`.
    pub fn open(cluster: &Cluster, through: usize, vm: &str) -> anyhow::Result<Self> {
        Self::of(&["console", vm, "--addr", &cluster.node(through).address()])
    }

    /// Starts a command.
    pub fn of(args: &[&str]) -> anyhow::Result<Self> {
        let mut child = Command::new(fpagent::binary())
            .args(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        let mut out = child.stdout.take().context("no output")?;
        let (sender, output) = mpsc::channel();
        thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(count @ 1..) = out.read(&mut buffer) {
                if sender.send(buffer[..count].to_vec()).is_err() {
                    return;
                }
            }
        });
        let errors = child.stderr.take().context("no errors")?;
        let problems = Problems::default();
        let said = Arc::clone(&problems);
        let reading = thread::spawn(move || {
            for line in BufReader::new(errors).lines().map_while(Result::ok) {
                let mut said = said.lock().unwrap_or_else(PoisonError::into_inner);
                said.push_str(&line);
                said.push('\n');
            }
        });
        Ok(Self {
            child,
            output,
            seen: String::new(),
            problems,
            reading: Some(reading),
        })
    }

    /// The command's process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Writes text to the command's standard input.
    pub fn send(&mut self, text: &str) -> anyhow::Result<()> {
        let input = self.child.stdin.as_mut().context("no input")?;
        input.write_all(text.as_bytes())?;
        Ok(input.flush()?)
    }

    /// Waits until the command's output since its start contains `text`.
    pub fn wait_for(&mut self, text: &str) -> anyhow::Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        while !self.seen.contains(text) {
            let left = deadline.saturating_duration_since(Instant::now());
            let chunk = self.output.recv_timeout(left);
            let chunk = chunk.with_context(|| format!("no {text:?} in {:?}", self.seen))?;
            self.seen.push_str(&String::from_utf8_lossy(&chunk));
        }
        Ok(())
    }

    /// True if the command's output until now contains `text`.
    pub fn has_seen(&mut self, text: &str) -> bool {
        for chunk in self.output.try_iter() {
            self.seen.push_str(&String::from_utf8_lossy(&chunk));
        }
        self.seen.contains(text)
    }

    /// Waits until the command's standard error contains `text`.
    pub fn wait_said(&self, text: &str) -> anyhow::Result<()> {
        wait_for(
            &format!("{text:?} on the command's standard error"),
            TIMEOUT,
            || Ok(self.problems().contains(text).then_some(())),
        )
    }

    fn problems(&self) -> String {
        let problems = self.problems.lock();
        problems.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Runs `echo` in the guest's shell and waits for `word` in the output. The typed command contains the word in two
    /// parts, so the terminal's echo of the command does not match.
    pub fn ask(&mut self, word: &str) -> anyhow::Result<()> {
        let (head, tail) = word.split_at(1);
        self.send(&format!("echo {head}''{tail}\n"))?;
        self.wait_for(word)
    }

    /// Output read so far by [`Session::wait_for`].
    pub fn seen(&self) -> &str {
        &self.seen
    }

    /// Closes the command's standard input.
    pub fn close_input(&mut self) {
        drop(self.child.stdin.take());
    }

    /// Waits until the command ends by itself. Returns its exit code and its standard error.
    pub fn end(mut self) -> anyhow::Result<(Option<i32>, String)> {
        let status = wait_for("the command to end", TIMEOUT, || {
            Ok(self.child.try_wait()?)
        })?;
        if let Some(reading) = self.reading.take() {
            reading
                .join()
                .ok()
                .context("the thread that reads the standard error panicked")?;
        }
        Ok((status.code(), self.problems()))
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // The process may have ended by itself.
        let _ended = self.child.kill();
        let _reaped = self.child.wait();
    }
}

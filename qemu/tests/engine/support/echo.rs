//! Measures from outside when a guest is paused. Sends a line through the guest's serial port every millisecond, and a
//! program in the guest (`fp.echo`) sends it back. A pause shows as a gap between two answers.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use futures::FutureExt as _;
use qemu::port::Connection;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    sync::{oneshot, watch},
    task::JoinHandle,
    time::{MissedTickBehavior, interval, timeout},
};

/// Limit for an answer. The guest shares its processor with other tests.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of lines without an answer. A slow guest would otherwise have a backlog, which its forks inherit and
/// must work off before they answer anything new.
const MAX_OPEN: u64 = 16;
/// Number of ticks after which a line is sent in any case, because the first lines may be lost.
const RETRY: u64 = 1000;

/// The time between two answers.
#[derive(Debug, Clone, Copy)]
pub struct Gap {
    pub from: Instant,
    pub to: Instant,
}

impl Gap {
    pub fn length(&self) -> Duration {
        self.to - self.from
    }
}

/// Sends lines and reads the answers until it is ended.
pub struct Witness {
    end: oneshot::Sender<()>,
    last: watch::Receiver<Option<Instant>>,
    task: JoinHandle<anyhow::Result<Vec<Gap>>>,
}

impl Witness {
    /// Talks to the guest over the connection to its port. `tag` must be unique, since a fork still answers lines that
    /// were sent to its parent.
    pub fn start(stream: Connection, tag: &'static str) -> Self {
        let (end, ended) = oneshot::channel();
        let (answered, last) = watch::channel(None);
        let talk = Talk {
            stream,
            tag,
            ticks: 0,
            sent: 0,
            received: None,
            text: Vec::new(),
        };
        let task = tokio::spawn(talk.until(ended, answered));
        Self { end, last, task }
    }

    /// Waits for an answer after the time `since`.
    pub async fn answered(&mut self, since: Instant) -> anyhow::Result<()> {
        let later = self
            .last
            .wait_for(|last| last.is_some_and(|last| last > since));
        if timeout(TIMEOUT, later).await.context("no answer")?.is_ok() {
            return Ok(());
        }

        let failure = (&mut self.task).await?;
        failure.map(drop).context("the measurement has ended")
    }

    /// Stops measuring. Returns the gaps, longest first.
    pub async fn end(self) -> anyhow::Result<Vec<Gap>> {
        // The send fails if the task has failed before. The task then returns the cause.
        let _failed = self.end.send(());
        let mut gaps = self.task.await??;
        gaps.sort_by_key(|gap| std::cmp::Reverse(gap.length()));
        Ok(gaps)
    }
}

struct Talk {
    stream: Connection,
    tag: &'static str,
    ticks: u64,
    sent: u64,
    /// Number of the last answer.
    received: Option<u64>,
    text: Vec<u8>,
}

impl Talk {
    async fn until(
        mut self,
        mut ended: oneshot::Receiver<()>,
        answered: watch::Sender<Option<Instant>>,
    ) -> anyhow::Result<Vec<Gap>> {
        let mut tick = interval(Duration::from_millis(1));
        tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut gaps = Vec::new();
        let mut buffer = [0; 4096];
        loop {
            tokio::select! {
                _ = &mut ended => return Ok(gaps),
                _ = tick.tick() => self.send()?,
                count = self.stream.read(&mut buffer) => {
                    if self.receive(&buffer[..count?])? {
                        let to = Instant::now();
                        if let Some(from) = answered.send_replace(Some(to)) {
                            gaps.push(Gap { from, to });
                        }
                    }
                }
            }
        }
    }

    /// Sends the next number, unless the guest is behind, the socket's buffer is full, or a capture holds the port.
    fn send(&mut self) -> anyhow::Result<()> {
        self.ticks += 1;
        let open = self.sent - self.received.unwrap_or_default();
        if open >= MAX_OPEN && !self.ticks.is_multiple_of(RETRY) {
            return Ok(());
        }
        let line = format!("{}:{}\n", self.tag, self.sent + 1);
        if let Some(count) = self.stream.write(line.as_bytes()).now_or_never() {
            anyhow::ensure!(count? == line.len(), "only a part of a line was sent");
            self.sent += 1;
        }
        Ok(())
    }

    /// Takes answers from `bytes`. Returns whether there were any. Fails if a number is missing, repeated or out of
    /// order.
    fn receive(&mut self, bytes: &[u8]) -> anyhow::Result<bool> {
        anyhow::ensure!(!bytes.is_empty(), "the port is closed");
        self.text.extend_from_slice(bytes);
        let mut heard = false;
        while let Some(end) = self.text.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = self.text.drain(..=end).collect();
            let line = String::from_utf8_lossy(&line).into_owned();
            // The first lines may be for another witness, or incomplete because the guest lost the beginning.
            let own = line
                .strip_prefix(self.tag)
                .and_then(|l| l.strip_prefix(':'));
            let Some(number) = own.and_then(|number| number.trim_end().parse().ok()) else {
                anyhow::ensure!(self.received.is_none(), "{line:?} is not an answer");
                continue;
            };
            if let Some(before) = self.received {
                anyhow::ensure!(number == before + 1, "{number} came after {before}");
            }
            self.received = Some(number);
            heard = true;
        }
        Ok(heard)
    }
}

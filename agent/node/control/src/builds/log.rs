//! The log of a build: a file whose lines begin with their time in milliseconds.

use std::{
    collections::VecDeque,
    fs::File,
    io::{self, BufRead as _, BufReader, Write as _},
    path::Path,
    time::UNIX_EPOCH,
};

use common::cluster::clock::timestamp;
use parking_lot::Mutex;
use proto::v1::BuildLogLine;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _};

/// Size after which only the last lines are kept, bytes.
const MAX_BYTES: usize = 2 << 20;
/// The number of these last lines.
const TAIL: usize = 200;
/// Longer lines are split, bytes.
const MAX_LINE: u64 = 1024;

pub struct BuildLog(Mutex<Writer>);

struct Writer {
    file: File,
    bytes: usize,
    tail: VecDeque<String>,
}

impl BuildLog {
    pub fn create(path: &Path) -> io::Result<Self> {
        Ok(Self(Mutex::new(Writer {
            file: File::create(path)?,
            bytes: 0,
            tail: VecDeque::new(),
        })))
    }

    /// Adds a line.
    pub fn say(&self, text: &str) {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        let line = format!("{now} {}\n", text.trim_end().replace('\n', " "));
        let mut writer = self.0.lock();
        if writer.bytes < MAX_BYTES {
            return writer.write(&line);
        }

        match writer.tail.len() {
            0 => writer.write(&format!(
                "{now} the log is full; its last {TAIL} lines follow when the build has ended\n"
            )),
            TAIL => drop(writer.tail.pop_front()),
            _ => {}
        }
        writer.tail.push_back(line);
    }

    /// Adds the lines of `output` until it ends.
    pub async fn follow(&self, output: impl AsyncRead + Unpin) -> io::Result<()> {
        let mut output = tokio::io::BufReader::new(output);
        let mut line = Vec::new();
        while (&mut output)
            .take(MAX_LINE)
            .read_until(b'\n', &mut line)
            .await?
            > 0
        {
            self.say(&String::from_utf8_lossy(&line));
            line.clear();
            tokio::task::consume_budget().await;
        }
        Ok(())
    }
}

impl Writer {
    fn write(&mut self, line: &str) {
        self.bytes += line.len();
        if let Err(error) = self.file.write_all(line.as_bytes()) {
            tracing::warn!(%error, "cannot write the log of a build");
            self.bytes = MAX_BYTES;
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let tail: String = self.tail.drain(..).collect();
        self.write(&tail);
    }
}

/// Reads up to `limit` lines after the first `offset`. A build that has not started has none.
pub fn read(path: &Path, offset: u32, limit: usize) -> io::Result<Vec<BuildLogLine>> {
    let mut file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        file => BufReader::new(file?),
    };

    let mut skipped = 0;
    while skipped < offset && file.skip_until(b'\n')? > 0 {
        skipped += 1;
    }

    let mut lines = Vec::new();
    let mut line = Vec::new();
    while skipped == offset
        && lines.len() < limit
        && file.read_until(b'\n', &mut line)? > 0
        && line.pop() == Some(b'\n')
    {
        let whole = String::from_utf8_lossy(&line);
        let (time, text) = whole.split_once(' ').unwrap_or_default();
        lines.push(BuildLogLine {
            time: time.parse().ok().map(timestamp),
            text: text.to_owned(),
        });
        line.clear();
    }
    Ok(lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_endless_log_keeps_its_beginning_and_its_end() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let output = [
            &b"first\r\n\xff\n"[..],
            &vec![b'x'; 2 * MAX_BYTES],
            b"\nlast",
        ]
        .concat();
        BuildLog::create(file.path())
            .unwrap()
            .follow(&output[..])
            .await
            .unwrap();
        let texts = |offset, limit| -> Vec<_> {
            read(file.path(), offset, limit)
                .unwrap()
                .into_iter()
                .map(|line| line.text)
                .collect()
        };
        assert_eq!(texts(0, 2), ["first", "\u{fffd}"]);
        assert_eq!(texts(2, usize::MAX).last().unwrap(), "last");
        assert!(texts(u32::MAX, 1).is_empty());
        assert!(file.as_file().metadata().unwrap().len() < MAX_BYTES as u64 * 5 / 4);
    }
}

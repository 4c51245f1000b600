//! Shows the console of a VM that boots while a command waits for it.

use std::{convert::Infallible, time::Duration};

use client::progress::Progress;
use tokio::time::sleep;

use super::logs;
use crate::context::Context;

/// Pause before the console is opened, again if it cannot be read yet.
const PAUSE: Duration = Duration::from_secs(1);
/// Longest part of a line that is shown, characters.
const WIDTH: usize = 60;

/// Shows the last line of a VM's console beside `text`, until this is cancelled.
pub(super) async fn show(
    context: &Context,
    vm: &str,
    text: &str,
    progress: &Progress,
) -> Infallible {
    let mut line = Vec::new();
    loop {
        sleep(PAUSE).await;
        // The VM may not exist yet. A wrong name or a lost connection ends the command that waits.
        let Ok(mut stream) = logs::open(context, vm, true).await else {
            continue;
        };
        while let Ok(Some(part)) = stream.message().await {
            for byte in part.chunk {
                match byte {
                    b'\n' => {
                        let shown = readable(&line);
                        if !shown.is_empty() {
                            progress.say(format!("{text}: {shown}"));
                        }
                        line.clear();
                    }
                    _ => line.push(byte),
                }
            }
        }
    }
}

/// Removes control characters and sequences, such as those for colours, and shortens the line.
fn readable(line: &[u8]) -> String {
    let line = String::from_utf8_lossy(line);
    let mut parts = line.split('\x1b');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        // `[`, numbers and a letter; otherwise a single character.
        let end = match part.strip_prefix('[') {
            Some(rest) => rest
                .find(|c: char| c.is_ascii_alphabetic())
                .map(|at| at + 2),
            None => part.chars().next().map(char::len_utf8),
        };
        text.push_str(end.and_then(|end| part.get(end..)).unwrap_or_default());
    }
    let text = text.trim().chars().filter(|c| !c.is_control());
    text.take(WIDTH).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colours_are_removed_from_lines() {
        let line = b"[\x1b[0;32m  OK  \x1b[0m] Reached \x1b[0;1;39mtarget\x1b[0m.\r";
        assert_eq!(readable(line), "[  OK  ] Reached target.");
        assert_eq!(readable(b"\x1b[2J\x1b"), "");
        assert_eq!(readable(&[b'x'; 500]).len(), WIDTH);
    }
}

//! Standard input, and the terminal's size and raw mode.

use std::{
    io::{self, Read as _, Write as _},
    thread,
};

use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use tokio::sync::mpsc;

/// Pieces of input that are read ahead of the guest.
const INPUTS_AHEAD: usize = 4;
/// Bytes of input to read at once.
const INPUT: usize = 16 << 10;

/// Reads standard input in a thread of its own, until its end.
pub fn input() -> mpsc::Receiver<io::Result<Vec<u8>>> {
    let (typed, keys) = mpsc::channel(INPUTS_AHEAD);
    // The thread is not joined: a blocked read of a terminal ends only when a key is pressed.
    thread::spawn(move || read_input(&typed));
    keys
}

/// Reads standard input until its end, or until the receiver is dropped.
fn read_input(typed: &mpsc::Sender<io::Result<Vec<u8>>>) {
    let mut buffer = vec![0; INPUT];
    loop {
        let read = match io::stdin().lock().read(&mut buffer) {
            Ok(0) => return,
            Ok(count) => Ok(buffer[..count].to_vec()),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => Err(error),
        };
        let failed = read.is_err();
        if typed.blocking_send(read).is_err() || failed {
            return;
        }
    }
}

/// Returns the terminal's size as rows and columns; 24 and 80 if it is unknown.
pub fn size() -> (u32, u32) {
    match tcgetwinsize(io::stdin()) {
        Ok(size) if size.ws_row > 0 && size.ws_col > 0 => {
            (u32::from(size.ws_row), u32::from(size.ws_col))
        }
        _ => (24, 80),
    }
}

/// Asks for a line, and does not show what is typed. Ctrl-C is read as a key, so that the terminal is always restored.
pub fn ask_secretly(prompt: &str, line: &mut Vec<u8>) -> io::Result<()> {
    const INTERRUPT: u8 = 0x03;
    const END: u8 = 0x04;
    const BACKSPACE: u8 = 0x08;
    const KILL_LINE: u8 = 0x15;
    const DELETE: u8 = 0x7f;

    let _raw = Raw::enter()?;
    eprint!("{prompt}");
    let mut outcome = Ok(());
    for key in io::stdin().lock().bytes() {
        match key? {
            b'\r' | b'\n' | END => break,
            INTERRUPT => {
                outcome = Err(io::Error::other("interrupted"));
                break;
            }
            BACKSPACE | DELETE => drop(line.pop()),
            KILL_LINE => line.clear(),
            key => line.push(key),
        }
    }
    eprint!("\r\n");
    outcome
}

/// Raw mode of the terminal: every key is passed on. Ends when this is dropped.
pub struct Raw(Termios);

impl Raw {
    /// Switches the terminal to raw mode.
    pub fn enter() -> io::Result<Self> {
        let found = tcgetattr(io::stdin())?;
        let mut raw = found.clone();
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Now, &raw)?;
        Ok(Self(found))
    }
}

impl Drop for Raw {
    fn drop(&mut self) {
        if let Err(error) = tcsetattr(io::stdin(), OptionalActions::Now, &self.0) {
            eprintln!("cannot restore the terminal's settings ({error}): run `stty sane`");
        }
    }
}

/// The terminal's second screen, in raw mode and without a cursor. Ends when this is dropped.
pub struct FullScreen {
    _raw: Raw,
}

impl FullScreen {
    pub fn enter() -> io::Result<Self> {
        let screen = Self {
            _raw: Raw::enter()?,
        };
        io::stdout()
            .write_all(b"\x1b[?1049h\x1b[?25l")
            .map(|()| screen)
    }
}

impl Drop for FullScreen {
    fn drop(&mut self) {
        let _terminal_is_gone = io::stdout()
            .write_all(b"\x1b[?25h\x1b[?1049l")
            .and_then(|()| io::stdout().flush());
    }
}

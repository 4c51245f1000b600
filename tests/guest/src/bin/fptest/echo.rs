//! `fptest echo`: sends everything that arrives at a virtio-serial port back immediately. An
//! observer outside of the guest can measure from the answers how long the guest was paused.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::Path;
use std::thread;
use std::time::Duration;

use guest::ports;

/// Pause between two reads while no host is connected. Reads then return immediately without data.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Echoes until an error occurs.
///
/// # Errors
/// Fails if the port does not exist or cannot be used.
pub fn run(name: &str) -> io::Result<()> {
    let path = ports::find(Path::new(ports::FOLDER), name)?;
    let mut port = OpenOptions::new().read(true).write(true).open(path)?;
    loop {
        echo(&mut port)?;
        thread::sleep(RETRY_PAUSE);
    }
}

/// Echoes until the host disconnects.
fn echo(port: &mut File) -> io::Result<()> {
    let mut buffer = [0; 4096];
    loop {
        let count = port.read(&mut buffer)?;
        if count == 0 {
            return Ok(());
        }
        port.write_all(&buffer[..count])?;
    }
}

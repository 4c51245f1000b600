//! Starts and stops processors.

use std::{fs, io};

/// Lets the first `count` processors run, and stops the others.
pub fn resize(count: u32) -> io::Result<()> {
    // Processor 0 always runs.
    for number in 1.. {
        let file = format!("/sys/devices/system/cpu/cpu{number}/online");
        let (state, verb) = if number < count {
            ("1", "start")
        } else {
            ("0", "stop")
        };

        match fs::read_to_string(&file) {
            Ok(current) if current.trim() == state => {}
            Ok(_) => fs::write(&file, state).map_err(|error| {
                io::Error::other(format!("its kernel cannot {verb} CPU {number}: {error}"))
            })?,
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Err(_) if number >= count => break,
            Err(_) => {
                return Err(io::Error::other(format!(
                    "its kernel does not know CPU {number}; it needs CONFIG_HOTPLUG_CPU, and no nr_cpus= or nosmp"
                )));
            }
        }
    }
    Ok(())
}

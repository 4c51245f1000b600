//! What differs between the systems whose first process this is.

use std::path::Path;

use fp_guest::container;

/// The paths of a system.
pub struct System {
    /// This program.
    pub program: &'static str,
    /// The start script.
    pub rc: &'static str,
    /// The optional script that runs before the machine is shut down.
    pub stop: &'static str,
    /// The folder that is kept in memory. It contains the agent's socket and secrets.
    pub run: &'static str,
    /// Whether a shell runs on the console, after the start script.
    pub has_shell: bool,
}

const TINY: System = System {
    program: "/bin/fpguest",
    rc: "/etc/init.d/rc",
    stop: "/etc/init.d/stop",
    run: "/run",
    has_shell: true,
};

/// A container image has files of its own in `/run`, and its entry point gets the console.
const CONTAINER: System = System {
    program: container::PROGRAM,
    rc: "/dev/.forkypig/rc",
    stop: "/dev/.forkypig/stop",
    run: "/run/forkypig",
    has_shell: false,
};

impl System {
    /// Returns the system that is booting.
    pub fn find() -> Self {
        match Path::new(CONTAINER.program).exists() {
            true => CONTAINER,
            false => TINY,
        }
    }
}

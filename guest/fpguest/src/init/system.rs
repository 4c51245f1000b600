//! What differs between the systems whose first process this is.

use std::path::Path;

use fp_guest::container;

/// The paths of a system.
pub struct System {
    pub program: &'static str,
    /// The start script.
    pub rc: &'static str,
    /// Whether the console belongs to an entry point. Otherwise a shell runs on it, after the start script.
    pub is_container: bool,
}

const TINY: System = System {
    program: "/bin/fpguest",
    rc: "/etc/init.d/rc",
    is_container: false,
};

const CONTAINER: System = System {
    program: container::PROGRAM,
    rc: "/dev/.forkypig/rc",
    is_container: true,
};

impl System {
    /// Returns the system that is booting.
    pub fn find() -> Self {
        if Path::new(CONTAINER.program).exists() {
            CONTAINER
        } else {
            TINY
        }
    }
}

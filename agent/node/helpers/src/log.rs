//! Output to standard error instead of the log: from the agent's helper processes, and from the agent when it cannot
//! start.

use std::{
    fmt::Arguments,
    io::{Write as _, stderr},
};

/// Writes a line to standard error. Ignores write errors, for example when the disk with the log is full: `eprintln!`
/// would panic.
pub fn say(line: Arguments<'_>) {
    let _lost = writeln!(stderr(), "{line}");
}

//! Lists the mounts of a guest. A mount that only one side of an apply has hides files without deleting them.

use std::{fs, io};

use crate::message::Mounts;

pub(crate) fn read() -> io::Result<Mounts> {
    Ok(parse(&fs::read("/proc/self/mountinfo")?))
}

/// Parses proc_pid_mountinfo(5). The description has nothing that a reboot changes, such as device numbers.
pub fn parse(table: &[u8]) -> Mounts {
    let mut mounts = Mounts::new();
    for line in table.split(|byte| *byte == b'\n') {
        let fields = Vec::from_iter(line.split(|byte| *byte == b' '));
        if let [_, _, _, directory, point, .., kind, source, _] = fields[..] {
            let stack = mounts.entry(unescape(point)).or_default();
            stack.extend([directory, kind, source].join(&b' '));
        }
    }
    mounts
}

/// The kernel writes white space and backslashes as a backslash and three octal digits.
fn unescape(field: &[u8]) -> Vec<u8> {
    let mut parts = field.split(|byte| *byte == b'\\');
    let mut path = parts.next().unwrap_or_default().to_vec();
    for (digits, rest) in parts.filter_map(|part| part.split_at_checked(3)) {
        path.push(digits.iter().fold(0, |byte, digit| byte << 3 | digit & 7));
        path.extend(rest);
    }
    path
}

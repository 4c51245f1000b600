//! The programs that the build of a template runs in its guest.

use guest::container::{BUSYBOX, Config};
use proto::v1::ExecStart;

use crate::machine::tool;

/// The script is sent with each call, so that it also works in guests with an older initrd.
pub const SCRIPT: &str = include_str!("guest.sh");

/// Describes a function of the script, which runs as root.
pub fn script(words: &[&str]) -> ExecStart {
    tool(&[&[BUSYBOX, "sh", "-c", SCRIPT, "template"], words].concat())
}

/// Describes a function of the script that runs `command` with the user, variables and folder of `config`.
pub fn as_user(function: &str, command: &str, config: &Config) -> ExecStart {
    ExecStart {
        user: config.user.clone(),
        env: config.env.iter().cloned().map(Into::into).collect(),
        ..script(&[function, &config.working_dir, command])
    }
}

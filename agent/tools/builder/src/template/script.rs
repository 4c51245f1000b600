//! The programs that the build of a template runs in its guest.

use guest::container::{BUSYBOX, Config, PATH};
use proto::v1::ExecStart;

use crate::machine::tool;

/// The script is sent with each call, so that it also works in guests with an older initrd.
pub const SCRIPT: &str = include_str!("guest.sh");

/// Describes a function of the script, which runs as root.
pub fn script(words: &[&str]) -> ExecStart {
    tool(&script_words(words))
}

/// Returns the command line that calls a function of the script.
pub fn script_words<'a>(words: &[&'a str]) -> Vec<&'a str> {
    [&[BUSYBOX, "sh", "-c", SCRIPT, "template"], words].concat()
}

/// Describes a function of the script that runs `command` with the user, variables and folder of `config`.
pub fn as_user(function: &str, command: &str, config: &Config) -> ExecStart {
    let mut config = config.clone();
    config.set_variable("PATH", &complete_path(&config));
    config.set_variable("E2B_SANDBOX", "true");

    ExecStart {
        user: config.user,
        env: config.env.into_iter().map(Into::into).collect(),
        ..script(&[function, &config.working_dir, command])
    }
}

/// Returns the template's `PATH`, followed by the usual folders that it lacks. E2B adds them for the steps, too.
fn complete_path(config: &Config) -> String {
    let own = config.variables().find(|(name, _)| *name == "PATH");
    let mut folders: Vec<_> = own.map_or(PATH, |(_, path)| path).split(':').collect();
    for usual in PATH.split(':') {
        if !folders.contains(&usual) {
            folders.push(usual);
        }
    }
    folders.join(":")
}

//! Describes requests to a guest as steps in its VM's history.

use crate::sandbox::{Selector, Start, What};

/// A command with this variable is described by its value. If that is empty, the command is not a step.
pub const LABEL: &str = "FORKYPIG_STEP";

/// Describes a program, whose `env` has the form `NAME=VALUE`. Empty if it is not a step.
pub fn of_program(argv: &[impl AsRef<[u8]>], env: &[impl AsRef<[u8]>]) -> String {
    let label = env.iter().find_map(|variable| {
        variable
            .as_ref()
            .strip_prefix(LABEL.as_bytes())?
            .strip_prefix(b"=")
    });
    label.map_or_else(
        || command_line(argv),
        |label| String::from_utf8_lossy(label).into_owned(),
    )
}

/// Returns a command as its user has probably written it: without a shell that only wraps it.
fn command_line(argv: &[impl AsRef<[u8]>]) -> String {
    let words: Vec<_> = argv
        .iter()
        .map(|word| String::from_utf8_lossy(word.as_ref()))
        .collect();
    let words: Vec<&str> = words.iter().map(AsRef::as_ref).collect();

    match words[..] {
        [shell, "-c" | "-lc", script] | [shell, "-l", "-c", script] if is_shell(shell) => {
            script.to_owned()
        }
        _ => Vec::from_iter(words.into_iter().map(quoted)).join(" "),
    }
}

fn is_shell(program: &str) -> bool {
    matches!(program.rsplit('/').next(), Some("sh" | "bash"))
}

/// Shows where an argument begins and ends. The result is for people, and not for a shell.
fn quoted(word: &str) -> String {
    if word.is_empty() || word.contains(char::is_whitespace) {
        return format!("'{word}'");
    }
    word.to_owned()
}

/// Describes a call of the sandbox service. Empty if the call is not a step.
pub fn of_sandbox_call(what: &What) -> String {
    match what {
        What::Start(Start { process, .. }) => {
            let argv: Vec<_> = [&process.cmd].into_iter().chain(&process.args).collect();
            process
                .envs
                .get(LABEL)
                .cloned()
                .unwrap_or_else(|| command_line(&argv))
        }
        What::Write { path, .. }
        | What::Compose {
            destination: path, ..
        } => format!("(upload) {path}"),
        What::MakeDir(place) => format!("(mkdir) {}", place.path),
        What::Remove(place) => format!("(remove) {}", place.path),
        What::Move {
            source,
            destination,
        } => format!("(rename) {source} {destination}"),
        What::SetEnvironment(_) => "(environment)".to_owned(),
        What::SendSignal { process, signal } => {
            format!(
                "(kill) {} {}",
                signal.trim_start_matches("SIGNAL_"),
                process_name(process)
            )
        }
        What::Input { process } | What::CloseStdin { process } => {
            format!("(input) {}", process_name(process))
        }
        _ => String::new(),
    }
}

/// The command that a call feeds. The call belongs to that command's step, while it is running.
pub fn fed_command(what: &What) -> Option<&Selector> {
    match what {
        What::Input { process } | What::CloseStdin { process } => Some(process),
        _ => None,
    }
}

fn process_name(process: &Selector) -> String {
    match process {
        Selector::Pid(pid) => format!("process {pid}"),
        Selector::Tag(tag) => format!("process {tag:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrapping_shell_is_left_out() {
        assert_eq!(
            command_line(&["/bin/bash", "-l", "-c", "ls | wc"]),
            "ls | wc"
        );
        assert_eq!(
            command_line(&["python3", "-c", "import os", ""]),
            "python3 -c 'import os' ''"
        );
    }
}

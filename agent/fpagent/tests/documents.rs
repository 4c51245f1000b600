//! Checks that `fpagent` accepts every command that the documentation shows.

#![allow(
    clippy::unwrap_used,
    reason = "a panic in a test is a failure with a place"
)]

use std::{env, fs, path::Path, process::Command};

/// Words that end a command in a shell.
const ENDS: [&str; 7] = ["&&", "||", "|", ";", "<", ">", ">>"];

/// Returns the commands of `fpagent` in the code blocks of a page, with their line numbers.
fn commands(page: &str) -> Vec<(usize, String)> {
    let mut found = Vec::new();
    let mut is_code = false;
    let mut continued = None::<(usize, String)>;
    for (number, line) in (1..).zip(page.lines()) {
        if line.trim_start().starts_with("```") {
            is_code = !is_code;
            continue;
        }
        let (first, begun) = continued.take().unwrap_or((number, String::new()));
        let command = begun + line.trim().trim_start_matches("$ ");
        match command.strip_suffix('\\') {
            Some(part) => continued = Some((first, part.to_owned())),
            None if is_code && command.starts_with("fpagent ") => found.push((first, command)),
            None => {}
        }
    }
    found
}

#[test]
fn every_documented_command_is_accepted() {
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut pages = vec![repository.join("README.md")];
    for folder in ["docs", "docs/guides", "docs/internals"] {
        let entries = fs::read_dir(repository.join(folder)).unwrap();
        pages.extend(entries.map(|entry| entry.unwrap().path()));
    }
    pages.retain(|page| page.extension().is_some_and(|ending| ending == "md"));
    // `.` names a VM only in a project.
    let project = tempfile::tempdir().unwrap();
    env::set_current_dir(&project).unwrap();
    fs::write("forkypig.toml", "").unwrap();
    assert!(
        Command::new("git")
            .args(["init", "-q"])
            .status()
            .unwrap()
            .success()
    );

    let mut count = 0;
    let mut wrong = Vec::new();
    let mut program = setup::program();
    for page in pages {
        for (line, command) in commands(&fs::read_to_string(&page).unwrap()) {
            count += 1;
            let words = shlex::split(&command.replace("; ", " ; ")).unwrap_or_default();
            let words = words
                .iter()
                .take_while(|word| !ENDS.contains(&word.as_str()));
            let Err(error) = program.try_get_matches_from_mut(words) else {
                continue;
            };
            // --help and --version are errors for clap.
            if error.exit_code() != 0 {
                let reason = error.to_string();
                let reason = reason.lines().next().unwrap_or_default();
                wrong.push(format!("{}:{line}: {command}: {reason}", page.display()));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(count > 200, "only {count} commands were found");
}

//! Keeps docs/cli.md up to date: it contains the help texts of all commands. `FP_WRITE_DOCS=1` writes it anew.

#![allow(
    clippy::unwrap_used,
    reason = "a panic in a test is a failure with a place"
)]

use std::{env, fmt::Write as _, fs, path::Path};

use clap::Command;

/// Columns of the page.
const WIDTH: usize = 100;

const INTRODUCTION: &str = "\
# Commands of `fpagent`

The text of `fpagent COMMAND --help` for each command. The options under `fpagent` are accepted by every command. This
page is generated: correct the texts in `agent/tools/cli/src/args/`, then run
`FP_WRITE_DOCS=1 cargo test -p fpagent --test reference`.
";

/// Adds the help texts of a command and of its subcommands. `path` is the command as it is typed.
fn describe(command: &Command, path: &str, page: &mut String) {
    let has_details = command.get_long_about().is_some()
        || command
            .get_arguments()
            .any(|arg| arg.get_long_help().is_some());
    let mut shown = command
        .clone()
        .bin_name(path)
        .term_width(WIDTH)
        // The environment of this test must not change the page.
        .mut_args(|arg| arg.hide_env_values(true));
    let help = if has_details {
        shown.render_long_help()
    } else {
        shown.render_help()
    };
    let lines: Vec<_> = help
        .to_string()
        .lines()
        .map(|line| line.trim_end().to_owned())
        .collect();
    let text = lines.join("\n");
    write!(page, "\n## {path}\n\n```text\n{}\n```\n", text.trim_end()).unwrap();
    let visible = command
        .get_subcommands()
        .filter(|one| !one.is_hide_set() && one.get_name() != "help");
    for one in visible {
        describe(one, &format!("{path} {}", one.get_name()), page);
    }
}

#[test]
fn the_reference_of_commands_is_up_to_date() {
    let mut page = INTRODUCTION.to_owned();
    // Not built: a built command repeats the global options under every subcommand.
    let program = cli::help::with_groups(setup::program(), Some(WIDTH));
    describe(&program, "fpagent", &mut page);
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/cli.md");
    if env::var_os("FP_WRITE_DOCS").is_some() {
        fs::write(&file, &page).unwrap();
    }
    assert!(
        fs::read_to_string(&file).unwrap_or_default() == page,
        "docs/cli.md is out of date: run FP_WRITE_DOCS=1 cargo test -p fpagent --test reference"
    );
}

//! Reads the command line, and lays out the help and the version. The main help groups the commands by task. On a
//! terminal, help has a command's own options and examples before the global options.

use std::io::{self, IsTerminal as _};

use clap::{Args as _, Command, FromArgMatches as _, Parser as _, error::ErrorKind};

use crate::args::{Cli, Global, frequent::FrequentCli};

/// The widest help text, in columns.
const MAX_WIDTH: usize = 110;

/// The titles and commands of the main help, in their order there.
const GROUPS: [(&str, &[&str]); 11] = [
    (
        "daily work",
        &[
            "fork", "dev", "vm", "exec", "cp", "snapshot", "image", "volume", "tree",
        ],
    ),
    (
        "reach and watch VMs",
        &[
            "ssh",
            "ssh-config",
            "logs",
            "console",
            "forward",
            "open",
            "top",
            "events",
            "op",
        ],
    ),
    ("screens", &["screenshot", "input", "vnc"]),
    (
        "many VMs, and their lifetimes",
        &["map", "maps", "group", "keep", "lease"],
    ),
    (
        "go back and compare",
        &["checkpoints", "log", "diff", "undo", "bisect", "apply"],
    ),
    ("ship", &["push", "pull", "layer", "template"]),
    (
        "access and limits",
        &[
            "login", "logout", "share", "unshare", "secret", "key", "cert", "quota", "limit",
        ],
    ),
    (
        "set up a cluster",
        &["quickstart", "init", "run", "token", "join"],
    ),
    (
        "operate a cluster",
        &[
            "status",
            "doctor",
            "bench",
            "node",
            "df",
            "prune",
            "device",
            "authority",
        ],
    ),
    (
        "backup and recovery",
        &["store", "backup", "restore", "recover"],
    ),
    ("tools", &["mcp", "completion", "help"]),
];

/// Reads the command line that `program` describes. `commit` is what the program was built from.
///
/// # Errors
/// What to print instead of running a command: a mistake, help or the version.
pub fn parse(program: fn() -> Command, commit: Option<&str>) -> Result<Cli, clap::Error> {
    if let Ok(frequent) = FrequentCli::try_parse() {
        return Ok(frequent.into());
    }

    let typed = program().try_get_matches();
    typed
        .and_then(|typed| Cli::from_arg_matches(&typed))
        .map_err(|error| {
            // The texts are laid out only now, so that ordinary commands do not pay for them.
            let version: &str = version(commit).leak();
            let mut program = with_groups(program(), None).version(version);
            if error.kind() == ErrorKind::DisplayHelp && io::stdout().is_terminal() {
                program = for_terminal(program);
            }

            program.try_get_matches().err().unwrap_or(error)
        })
}

/// Returns what `--version` prints after the program's name. Scripts take the first word.
fn version(commit: Option<&str>) -> String {
    format!(
        "{} (commit {}, stored format {}, archive format {})",
        env!("CARGO_PKG_VERSION"),
        commit
            .filter(|commit| !commit.is_empty())
            .unwrap_or("unknown"),
        domain::version::NEWEST,
        archive::record::VERSION
    )
}

/// Groups the commands in the help of `program`, for `width` columns or else the terminal's. clap has no headings for
/// subcommands, so the lists become a part of the template.
pub fn with_groups(program: Command, width: Option<usize>) -> Command {
    let heading = *program.get_styles().get_header();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();

    // Scripts find the commands between a line that begins with `Commands:` and the next empty line.
    for (title, names) in GROUPS {
        let list = list_commands(&program, names, width);
        template += &format!("{heading}Commands: {title}{heading:#}\n{list}\n");
    }

    template += &format!("{heading}Options:{heading:#}\n{{options}}{{after-help}}");
    program.help_template(template)
}

fn list_commands(program: &Command, names: &[&str], width: Option<usize>) -> String {
    let commands = names
        .iter()
        .filter_map(|name| program.find_subcommand(name))
        .enumerate()
        .map(|(place, command)| command.clone().display_order(place));
    let mut list = Command::new("fpagent")
        .subcommands(commands)
        .disable_help_subcommand(!names.contains(&"help"))
        .max_term_width(MAX_WIDTH)
        .help_template("{subcommands}");
    if let Some(width) = width {
        list = list.term_width(width);
    }

    list.render_help().ansi().to_string()
}

fn for_terminal(program: Command) -> Command {
    let list = Command::new("fpagent")
        .disable_help_flag(true)
        .max_term_width(MAX_WIDTH)
        .next_help_heading("Global options")
        .help_template("{all-args}");
    let globals = Global::augment_args(list).render_help().ansi().to_string();
    append(program.mut_args(|global| global.hide(true)), &globals)
}

fn append(command: Command, globals: &str) -> Command {
    let examples = command
        .get_after_help()
        .map(ToString::to_string)
        .unwrap_or_default();
    command
        .after_help(format!("{examples}\n\n{globals}"))
        .mut_subcommands(|below| append(below, globals))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let mut program = Cli::command();
        program.build();
        let mut visible: Vec<_> = program
            .get_subcommands()
            .filter(|command| !command.is_hide_set())
            .map(Command::get_name)
            .collect();
        let mut grouped = GROUPS.map(|(_, names)| names).concat();

        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn commands_with_similar_names_point_to_each_other() {
        let program = Cli::command();
        for (one, other) in [
            ("log", "logs"),
            ("map", "maps"),
            ("limit", "quota"),
            ("console", "open"),
        ] {
            for (from, to) in [(one, other), (other, one)] {
                let about = program.find_subcommand(from).unwrap().get_about().unwrap();
                assert!(about.to_string().contains(&format!("`{to}`")), "{about}");
            }
        }
    }

    #[test]
    fn help_lists_the_options_of_a_command_before_the_global_ones() {
        let help = Cli::try_parse_from(["fpagent", "fork", "--help"]).unwrap_err();
        let help = help.to_string();
        let options = help.split("\n      --").skip(1);
        let names = Vec::from_iter(options.filter_map(|text| text.split_whitespace().next()));
        assert!(
            names.ends_with(&["addr", "certs", "gateway", "timeout"]),
            "{names:?}"
        );
    }

    #[test]
    fn the_version_names_the_commit_if_it_is_known() {
        assert!(version(Some("abc1234")).contains(" (commit abc1234, stored format "));
        assert!(version(None).contains(" (commit unknown, stored format "));
        assert_eq!(version(Some("")), version(None));
    }
}

//! Tests of what the program says about itself: help, version, completions and manual pages.

use crate::program::fpagent;

/// None of these commands calls an agent.
const NO_AGENT: &str = "unix:///nonexistent";

fn visible_commands() -> Vec<String> {
    setup::program()
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
        .map(|command| command.get_name().to_owned())
        .collect()
}

/// Finds the commands in a help text as scripts do: between `Commands:` and the next empty line.
fn listed_commands(help: &str) -> Vec<&str> {
    help.split("\n\n")
        .filter(|section| section.starts_with("Commands:"))
        .flat_map(str::lines)
        .filter_map(|line| line.strip_prefix("  ")?.split(' ').next())
        .filter(|name| !name.is_empty())
        .collect()
}

#[tokio::test]
async fn every_form_of_help_lists_all_commands_with_fork_first() {
    let mut expected = visible_commands();
    expected.push("help".to_owned());
    expected.sort();

    for form in ["--help", "-h", "help"] {
        let ran = fpagent(NO_AGENT, &[form]).await;
        assert_eq!(ran.code, 0, "{}", ran.err);
        assert!(
            ran.out.contains("--addr") && !ran.out.contains('\x1b'),
            "{}",
            ran.out
        );

        let mut listed = listed_commands(&ran.out);
        assert_eq!(listed[0], "fork");
        listed.sort_unstable();
        assert_eq!(listed, expected);
    }
}

#[tokio::test]
async fn all_commands_have_completions_and_manual_pages() {
    let pages = tempfile::tempdir().unwrap();
    let ran = fpagent(NO_AGENT, &["man", pages.path().to_str().unwrap()]).await;
    assert_eq!(ran.code, 0, "{}", ran.err);
    let script = fpagent(NO_AGENT, &["completion", "bash"]).await.out;

    for name in visible_commands() {
        assert!(
            pages.path().join(format!("fpagent-{name}.1")).exists(),
            "{name}"
        );
        assert!(script.contains(&format!("fpagent,{name})")), "{name}");
    }
}

#[tokio::test]
async fn the_version_is_the_second_word_and_the_formats_follow() {
    let line = fpagent(NO_AGENT, &["--version"]).await.out;
    let formats = format!(
        ", stored format {}, archive format {})\n",
        domain::version::NEWEST,
        archive::record::VERSION
    );

    assert_eq!(line.split(' ').nth(1), Some(env!("CARGO_PKG_VERSION")));
    assert!(line.ends_with(&formats), "{line}");
}

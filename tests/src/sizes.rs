//! Checks that the filters in `.config/nextest.toml` name existing tests. The runner ignores a name that matches nothing,
//! so a renamed test would silently leave the default set.

use std::{fs, path::PathBuf};

use crate::repository;

/// Folders of the tests whose modules the filters name.
const PROGRAMS: [&str; 13] = [
    "agent/node/control/src",
    "agent/tools/apply/tests/like_git",
    "domain/src",
    "guest/fpguest/src",
    "qemu/src",
    "qemu/tests/engine",
    "raft/tests/consensus",
    "tests/simulation/tests/seeds",
    "tests/tests/access",
    "tests/tests/cluster",
    "tests/tests/durability",
    "tests/tests/forking",
    "tests/tests/guests",
];

/// Returns the source files of a module such as `kills::forks`, in all test programs.
fn sources(module: &str) -> impl Iterator<Item = PathBuf> {
    let file = format!("{}.rs", module.replace("::", "/"));
    let all = PROGRAMS.map(|program| repository().join(program).join(&file));
    all.into_iter().filter(|path| path.exists())
}

/// True if a filter's argument matches a test. It must be `=MODULE::TEST` or `/^MODULE::/`.
fn is_matched(argument: &str) -> bool {
    if let Some((module, test)) = argument
        .strip_prefix('=')
        .and_then(|path| path.rsplit_once("::"))
    {
        let function = format!("fn {test}(");
        return sources(module).any(|path| fs::read_to_string(path).unwrap().contains(&function));
    }
    let module = argument
        .strip_prefix("/^")
        .and_then(|rest| rest.strip_suffix("::/"));
    module.is_some_and(|module| sources(module).next().is_some())
}

#[test]
fn every_filter_of_the_runner_names_a_test() {
    let settings = fs::read_to_string(repository().join(".config/nextest.toml")).unwrap();
    let code = settings.lines().filter(|line| !line.starts_with('#'));
    let filters = code.flat_map(|line| line.split("test(").skip(1));
    let arguments: Vec<&str> = filters
        .map(|rest| rest.split_once(')').unwrap().0)
        .collect();
    assert!(!arguments.is_empty());
    for argument in arguments {
        assert!(
            is_matched(argument),
            "test({argument}) matches no test, or is neither =MODULE::TEST nor /^MODULE::/"
        );
    }
}

#[test]
fn ci_runs_every_test_of_the_default_set() {
    let settings = fs::read_to_string(repository().join(".config/nextest.toml")).unwrap();
    let filter_of = |profile: &str| {
        let (_, section) = settings
            .split_once(&format!("[profile.{profile}]"))
            .unwrap();
        section.split(r#"""""#).nth(1).unwrap()
    };
    let ci = filter_of("ci");

    for line in filter_of("default")
        .lines()
        .filter(|line| line.starts_with("or "))
    {
        let filter = line.trim_start_matches("or ");
        let module = filter
            .strip_prefix("test(=")
            .and_then(|name| name.split("::").next());
        let has_module = module.is_some_and(|module| ci.contains(&format!("test(/^{module}::/)")));
        assert!(
            has_module || ci.contains(filter),
            "the profile `ci` lacks {filter}"
        );
    }
}

#[test]
fn wrong_names_are_noticed() {
    assert!(is_matched("=kills::every_failpoint_is_tested") && is_matched("/^kills::forks::/"));
    for wrong in [
        "=kills::every_failpoint",
        "=none::tutorial",
        "/^none::/",
        "tutorial",
    ] {
        assert!(!is_matched(wrong), "{wrong}");
    }
}

//! Checks what Cargo compiles for the README's two commands.

use std::{
    collections::BTreeSet, fs, os::unix::fs::PermissionsExt as _, path::PathBuf, process::Command,
};

use crate::repository;

const COUNT_FILE: &str = ".config/package-count";

/// Returns each package of a build with its version, and its features.
fn packages(options: &str) -> BTreeSet<(String, String)> {
    let output = Command::new(env!("CARGO"))
        .args([
            "tree", "--locked", "--prefix", "none", "--format", "{p}|{f}",
        ])
        .args(options.split(' '))
        .current_dir(repository())
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );

    let tree = String::from_utf8(output.stdout).unwrap();
    tree.lines()
        .filter_map(|line| line.trim_end_matches(" (*)").split_once('|'))
        .map(|(package, features)| (package.to_owned(), features.to_owned()))
        .collect()
}

#[test]
fn the_number_of_compiled_packages_is_the_stated_one() {
    let compiled =
        packages("--edges no-dev --package fpagent --package fpguest --package fp-test-guest");
    let count = BTreeSet::from_iter(compiled.iter().map(|(package, _)| package)).len();

    let stated = fs::read_to_string(repository().join(COUNT_FILE)).unwrap();
    assert_eq!(
        stated.lines().last().unwrap(),
        count.to_string(),
        "the quickstart now compiles {count} packages; if that is worth the time, change {COUNT_FILE}"
    );
}

#[test]
fn the_tests_enable_no_further_features_in_the_agent() {
    let of_agent = packages("--edges no-dev");
    let of_tests = packages("--workspace");

    let rebuilt = Vec::from_iter(of_agent.difference(&of_tests));
    assert!(
        rebuilt.is_empty(),
        "tests enable more features in {rebuilt:#?}; add them to `test-features` in agent/fpagent/Cargo.toml"
    );
}

/// Returns the units of a build, each with the hash of its settings. Cargo creates a directory for each before it compiles
/// the first, so the compiler here answers only Cargo's questions about itself.
fn units(options: &[&str]) -> BTreeSet<PathBuf> {
    let target = tempfile::tempdir().unwrap();
    let compiler = target.path().join("compiler");
    fs::write(
        &compiler,
        "#!/bin/sh\n[ -z \"$CARGO_CRATE_NAME\" ] && exec \"$@\"\n",
    )
    .unwrap();
    fs::set_permissions(&compiler, fs::Permissions::from_mode(0o755)).unwrap();

    Command::new(env!("CARGO"))
        .args(["build", "--locked"])
        .args(options)
        .env("CARGO_TARGET_DIR", target.path())
        .env("RUSTC_WRAPPER", compiler)
        .current_dir(repository())
        .output()
        .unwrap();

    let build = target.path().join("debug/build");
    let entries = |directory: PathBuf| {
        fs::read_dir(directory)
            .unwrap()
            .map(|entry| entry.unwrap().path())
    };
    entries(build.clone())
        .flat_map(entries)
        .map(|unit| unit.strip_prefix(&build).unwrap().to_owned())
        .collect()
}

#[test]
fn the_tests_reuse_the_whole_build_of_the_agent() {
    let of_agent = units(&[]);
    let of_tests = units(&["--workspace", "--exclude", "fp-bench", "--tests"]);
    assert!(!of_agent.is_empty());

    let rebuilt = Vec::from_iter(of_agent.difference(&of_tests));
    assert!(
        rebuilt.is_empty(),
        "the tests compile these again: {rebuilt:?}"
    );
}

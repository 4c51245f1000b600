//! The client-only program without a cluster. These tests also run on macOS.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::process::Command;

/// Returns the exit code and all output of a command whose user has no logins.
fn fpagent(line: &str) -> (i32, String) {
    let home = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_fpagent-client"));
    // An empty variable makes the program start itself again.
    command
        .env_clear()
        .env("HOME", home.path())
        .env("FPAGENT_ADDR", "");

    let output = command.args(line.split(' ')).output().unwrap();
    (
        output.status.code().unwrap(),
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
    )
}

#[test]
fn commands_that_need_a_host_say_so() {
    for line in [
        "quickstart",
        "init",
        "join --token T",
        "run --data-dir D --http 127.0.0.1:1",
        "-o json backup F",
        "store set s3://bucket --key-file K",
        "doctor --boot",
        "doctor --qemu /bin/true",
    ] {
        let (code, output) = fpagent(line);
        assert!(
            code == 2 && output.contains("needs a host"),
            "{line}: {output}"
        );
    }
    assert!(fpagent("--help").1.contains("only on a host"));
    assert_eq!(fpagent("init --help").0, 0);
}

#[test]
fn without_a_login_it_says_how_to_get_one() {
    assert!(fpagent("login").1.contains("fpagent login https://"));
    assert!(
        fpagent("login vms.example.net")
            .1
            .contains("begins with https://")
    );
    assert!(fpagent("mcp").1.contains("fpagent login"));
}

#[test]
fn it_depends_on_nothing_of_the_host() {
    let page = include_str!("../../../../ARCHITECTURE.md");
    let (_, of_host) = page.split_once("The rest runs only on Linux.").unwrap();
    let (of_host, _) = of_host.split_once("\n## ").unwrap();
    let folders = Vec::from_iter(
        of_host
            .lines()
            .filter_map(|line| line.strip_prefix("| `")?.split('`').next()),
    );
    assert!(folders.contains(&"raft"));

    let arguments = "tree --locked --edges normal --package fpagent-client".split(' ');
    let tree = String::from_utf8(
        Command::new(env!("CARGO"))
            .args(arguments)
            .output()
            .unwrap()
            .stdout,
    )
    .unwrap();
    assert!(tree.contains("/agent/tools/cli)"));
    for folder in folders {
        assert!(
            !tree.contains(&format!("/{folder})")),
            "the client depends on {folder}"
        );
    }
}

//! Checks which tests a run skips, with the functions of `deploy/results.sh` in a small repository.

use std::{fs, process::Command};

use crate::repository;

/// `attempt NAME COMMAND...` runs a test, and `states` prints those of the tests a, b and c.
const PRELUDE: &str = r#"
set -euo pipefail
repo=$PWD FP_BEGUN=0
die() { echo "$*"; exit 1; }
say() { :; }
has_kvm() { false; }
. "$deploy/results.sh"
attempt() { FP_RESULTS_KEY=$(results_key) FP_RESULTS_TEST=$1 "$deploy/record" "${@:2}" || true; }
states() { printf '%s\n' a b c | describe_tests | cut -f 1 | paste -sd ' '; }
open() { printf '%s\n' a b c | own_share | open_tests | paste -sd ' '; }
begin_results
"#;

#[test]
fn a_run_repeats_only_what_has_not_passed_with_its_code() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join(".gitignore"), "/.local").unwrap();
    let run = |before: &str, script: &str| {
        let output = Command::new("bash")
            .args(["-c", &format!("git init -q\n{before}\n{PRELUDE}\n{script}")])
            .env_clear()
            .env("PATH", "/usr/bin:/bin")
            .env("deploy", repository().join("deploy"))
            .current_dir(folder.path())
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    };

    let interrupted = "attempt a true; attempt b false; attempt c sh -c 'kill -9 $PPID'; states";
    assert_eq!(run("", interrupted), "passed failed open");
    assert_eq!(run("", "open"), "b c");
    assert_eq!(run("FP_SHARE=1/2", "open"), "b");
    assert_eq!(run("FP_SHARE=2/2", "open"), "c");
    assert_eq!(run("FP_SEED=2", "states"), "never never never");
    assert_eq!(run("tested_profile=checked", "open"), "a b c");
    assert_eq!(run("FP_TEST_FAILPOINTS_AGENT=/bin/true", "open"), "a b c");
    assert_eq!(run("FP_TEST_ACCELERATOR=kvm", "open"), "a b c");

    assert_eq!(run("", "attempt b true; attempt a false; open"), "a c");
    assert_eq!(run("echo new >source", "states"), "earlier earlier never");
    assert_eq!(run("", "open"), "a b c");
    assert_eq!(run("rm source", "open"), "a c");

    // A pass does not count after a later attempt was killed, or if the sources changed during its run.
    assert_eq!(run("", "attempt b sh -c 'kill -9 $PPID'; open"), "a b c");
    assert_eq!(
        run(
            "",
            "attempt a true; touch source; end_results; rm source; open"
        ),
        "a b c"
    );
    assert_eq!(run("", "attempt a true; end_results; open"), "b c");

    // A case of pytest follows its test, and is not run by its name.
    assert_eq!(
        run("", "attempt 'c > one' true; states"),
        "passed open open passed"
    );
    assert_eq!(run("", "open"), "b c");

    // Saving the durations changes no result. A new clone knows them, but skips no test.
    assert_eq!(
        run(
            "mkdir .config",
            "record_tests passed 90 <<<b; save_durations; open"
        ),
        "c"
    );
    assert_eq!(run("", "open"), "c");
    assert_eq!(run("rm -r .local", "states"), "never earlier never");
    assert_eq!(run("FP_SEED=2", "describe_tests <<<b | cut -f 3"), "90");
    assert_eq!(
        run("FP_TEST_ACCELERATOR=kvm", "states"),
        "never never never"
    );
}

//! Finds the commit that `fpagent --version` shows. Only this crate reads it, so a new commit recompiles nothing else.

use std::{env, path::Path, process::Command};

fn main() {
    // Whoever builds sources without a clone can name their commit.
    println!("cargo:rerun-if-env-changed=FP_COMMIT");
    if env::var("FP_COMMIT").is_ok_and(|commit| !commit.is_empty()) {
        return;
    }
    // Such sources may lie inside another repository.
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    let workspace = package
        .ancestors()
        .find(|folder| folder.join("Cargo.lock").exists());
    if !workspace.is_some_and(|folder| folder.join(".git").exists()) {
        return;
    }

    let Some(commit) = git(&["rev-parse", "--short=7", "HEAD"]) else {
        println!(
            "cargo:warning=git does not tell the commit; set FP_COMMIT for `fpagent --version`"
        );
        return;
    };
    println!("cargo:rustc-env=FP_COMMIT={commit}");

    // A commit changes the branch or its log, and a checkout changes HEAD.
    let branch = git(&["symbolic-ref", "HEAD"]).unwrap_or_else(|| "HEAD".to_owned());
    for name in ["HEAD", "logs/HEAD", &branch] {
        let path = git(&["rev-parse", "--path-format=absolute", "--git-path", name]);
        if let Some(path) = path.filter(|path| Path::new(path).exists()) {
            println!("cargo:rerun-if-changed={path}");
        }
    }
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

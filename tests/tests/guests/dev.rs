//! `fpagent dev`, and the fixtures that give each test a stack. The tests are in tests/clients/dev.

use anyhow::Context as _;
use harness::{
    containers::{layer, save, save_on_top},
    gateway::Gateways,
    image::Image,
};
use serde_json::json;

/// Copies this computer's Python, with the libraries that it and SQLite need.
const PYTHON: &str = r"
library=$(/usr/bin/python3 -c 'import os; print(os.path.dirname(os.__file__))')
tar -c --exclude test --exclude 'config-*' $library | tar -x
cp -L --parents /usr/bin/python3 $(ldd /usr/bin/python3 $library/lib-dynload/_sqlite3* | grep -o '=> /[^ ]*' | cut -c4-) .
mkdir -p var";

fn pytest(file: &str) -> anyhow::Result<()> {
    let gateways = Gateways::start(1, &[])?;
    let folder = gateways.cluster.folder();
    save(folder, "base.tar", "amd64", &json!({}))?;
    layer(folder, "python", PYTHON)?;
    save_on_top(folder, "python", &["python"])?;

    let status = gateways
        .python(&["-m", "pytest", file])
        .env("FP_IMAGES", folder)
        .env("FPAGENT_GUEST", Image::Tiny.folder())
        .status();
    anyhow::ensure!(
        status.context("run deploy/deps.sh --test")?.success(),
        "pytest failed"
    );
    Ok(())
}

#[test]
fn each_worktree_has_a_machine_and_is_never_harmed() -> anyhow::Result<()> {
    pytest("dev/test_worktrees.py")
}

#[test]
fn a_replacement_keeps_what_the_user_has_declared() -> anyhow::Result<()> {
    pytest("dev/test_replacements.py")
}

#[test]
fn both_trees_equal_a_model_after_random_steps() -> anyhow::Result<()> {
    pytest("dev/test_model.py")
}

#[test]
fn each_test_of_the_example_gets_its_own_stack() -> anyhow::Result<()> {
    pytest("dev/test_stacks.py")
}

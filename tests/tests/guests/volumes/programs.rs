//! git, pip and SQLite in one volume, from Debian guests on two nodes.

use std::process::Command;

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    fixtures::Fixture,
    guests::ready,
    wait_for,
};

use super::support::*;

/// Prints the path of the host's wheel of pip.
const FIND_PIP: &str = "
import ensurepip, glob
print(max(glob.glob('/usr/share/python-wheels/pip-*.whl') or glob.glob(ensurepip.__path__[0] + '/_bundled/pip-*.whl')))
";

const CLONE: &str =
    "git config --system user.name Test; git config --system user.email test@example.com
    mkdir /tmp/origin; cd /tmp/origin; cp -r /usr/lib/python3.*/email .; ln -s email link
    git init -q; git add .; git commit -qm first
    git clone -q file:///tmp/origin /work/repo";

/// From its wheel, pip compiles itself at each start, which is slow in an emulated guest beside a busy writer.
const COMPILE_PIP: &str = "mkdir /tmp/tools; cd /tmp/tools; busybox unzip -q /work/pip-*.whl
    python3 pip install --help >/dev/null";

#[test]
fn git_pip_and_sqlite_lose_nothing_through_a_fork_a_pause_and_killed_agents() -> anyhow::Result<()>
{
    let mut cluster = Cluster::start(2)?;
    run(&cluster, "volume create work --node node2")?;
    upload(&cluster, "ledger.py", include_str!("ledger.py"))?.success()?;
    upload_pip(&cluster)?;
    cluster.fork_fixture(Fixture::Debian, "--name a --volume /work=work")?;
    ready(&cluster, 1, "a")?;

    sh(&cluster, "a", COMPILE_PIP)?;
    sh(&cluster, "a", CLONE)?;
    fork_within_a_transaction(&cluster)?;
    commit(&cluster, "b", "forked")?;

    let install = "cd /work; mkdir tmp; TMPDIR=/work/tmp python3 /tmp/tools/pip install --no-index --no-compile --target site pip-*.whl";
    start_script(
        &cluster,
        "a",
        "install",
        &format!("{install}; echo status $?"),
    )?;
    wait_output(
        &cluster,
        "a",
        "cat /tmp/install.log",
        "Installing collected",
    )?;
    run(&cluster, "vm suspend a")?;
    run(&cluster, "vm resume a")?;
    wait_transactions(&cluster)?;
    for node in [2, 1] {
        restart(&mut cluster, node)?;
        wait_transactions(&cluster)?;
    }
    check_ledger(&cluster)?;

    wait_output(&cluster, "a", "cat /tmp/install.log", "status 0")?;
    sh(
        &cluster,
        "b",
        "cd /tmp; busybox unzip -q /work/pip-*.whl; diff -r pip /work/site/pip; cd /work/site; python3 -c 'import pip'",
    )?;

    commit(&cluster, "a", "resumed")?;
    let history = sh(
        &cluster,
        "b",
        "cd /work/repo; git fsck --strict; git status --short; git log --format=%s",
    )?;
    assert_eq!(history, "resumed\nforked\nfirst");
    Ok(())
}

fn upload_pip(cluster: &Cluster) -> anyhow::Result<()> {
    let found = Command::new("python3").args(["-c", FIND_PIP]).output()?;
    anyhow::ensure!(found.status.success(), "{found:?}");
    cluster
        .node(1)
        .fp(&[
            "cp",
            String::from_utf8(found.stdout)?.trim(),
            "volume@work:/",
        ])?
        .success()
}

fn commit(cluster: &Cluster, vm: &str, word: &str) -> anyhow::Result<()> {
    sh(
        cluster,
        vm,
        &format!("cd /work/repo; echo {word} >>notes; git add notes; git commit -qm {word}"),
    )
    .map(drop)
}

/// Leaves a writer in `a` and one in its fork `b`.
fn fork_within_a_transaction(cluster: &Cluster) -> anyhow::Result<()> {
    sh(
        cluster,
        "a",
        "python3 /work/ledger.py create; touch /tmp/hold",
    )?;
    start_script(cluster, "a", "writer", "exec python3 /work/ledger.py write")?;
    wait_output(cluster, "a", "ls /tmp; cat /tmp/writer.log", "holding")?;
    run(cluster, "fork a --name b --node node2")?;

    // The fork has no lock. It must neither commit, nor roll back its parent's transaction.
    sh(cluster, "b", "rm /tmp/hold")?;
    wait_output(cluster, "b", "cat /tmp/writer.log", "disk I/O error")?;
    sh(
        cluster,
        "a",
        "cat /work/ledger.db-journal >/dev/null; rm /tmp/hold",
    )?;
    wait_transactions(cluster)
}

fn wait_transactions(cluster: &Cluster) -> anyhow::Result<()> {
    for vm in ["a", "b"] {
        let count = || anyhow::Ok(sh(cluster, vm, "cat /tmp/committed")?.lines().count());
        let before = count()?;
        let waited = wait_for(&format!("transactions of {vm}"), TIMEOUT, || {
            Ok((count()? > before + 2).then_some(()))
        });
        waited.with_context(|| format!("{:?}", sh(cluster, vm, "tail /tmp/writer.log")))?;
    }
    Ok(())
}

fn check_ledger(cluster: &Cluster) -> anyhow::Result<()> {
    for vm in ["a", "b"] {
        wait_output(
            cluster,
            vm,
            "touch /tmp/stop; cat /tmp/writer.log",
            "stopped",
        )?;
    }
    for (vm, log) in [("a", "stopped"), ("b", "b disk I/O error\nstopped")] {
        assert_eq!(
            sh(
                cluster,
                vm,
                "python3 /work/ledger.py check; cat /tmp/writer.log"
            )?,
            log
        );
    }
    Ok(())
}

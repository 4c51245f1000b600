//! `fpagent apply` with real guests. `agent/tools/apply/tests` compares the merge itself with Git's.

use std::{fs, path::Path, process::Command, thread};

use harness::{
    cluster::Cluster,
    fpagent::{self, Answer},
    soundness::items,
    users::Users,
};

use crate::checkpoints::{fp, log, ok, peek, start};

const PROJECT: &str =
    "mkdir -p src/lib; cd src; seq 9 >parser; echo old >old; echo 1 >lib/kind; echo 1 >run";
const ATTEMPT: &str = r#"cd /src; sed -i s/^1$/one/ parser; rm old lib/kind; mkdir lib/kind; chmod +x run; ln -s run link
    head -c 3000000 /dev/urandom >lib/kind/large; printf 'a\r\nb' >"$(printf 'odd \033[2J\377')""#;
/// Prints the names, types, permissions and contents below the current directory.
const LISTING: &str = "find . -exec stat -c '%a %F' {} ';' -exec md5sum {} ';' 2>/dev/null | cut -c -32 | LC_ALL=C sort | md5sum";

fn shell(directory: &Path, script: &str) -> anyhow::Result<String> {
    let mut shell = Command::new("sh");
    let answer = Answer::from(
        shell
            .args(["-c", &format!("umask 22; {script}")])
            .current_dir(directory)
            .output()?,
    );
    answer.success()?;
    Ok(Vec::from_iter(answer.out.split_whitespace()).join(" "))
}

/// Runs `fpagent` through the last node, in the cluster's directory, which also gets the records of applies.
fn local(cluster: &Cluster, line: &str) -> anyhow::Result<Answer> {
    let address = cluster.node(cluster.agents.len()).address();
    let mut command = fpagent::command(None, Some(&address), &Vec::from_iter(line.split(' ')));
    command
        .current_dir(cluster.folder())
        .env("XDG_STATE_HOME", cluster.folder());
    Ok(command.output()?.into())
}

#[test]
fn the_changes_of_a_fork_arrive_here_and_in_its_parent() -> anyhow::Result<()> {
    let cluster = start(2)?;
    let project = cluster.folder().join("src");
    shell(cluster.folder(), &format!("{PROJECT}; cp -a . ../patched"))?;
    ok(&cluster, &format!("exec work -- cd /; {PROJECT}"))?;
    ok(&cluster, "fork work --name try")?;
    ok(&cluster, &format!("exec try -- {ATTEMPT}"))?;
    let attempted = ok(&cluster, &format!("exec try -- cd /src; {LISTING}"))?;

    let patch = local(&cluster, "diff try /src --git")?;
    fs::write(cluster.folder().join("patch"), patch.out + "\n")?;
    assert_eq!(
        shell(
            cluster.folder(),
            &format!("cd patched; git apply ../patch; {LISTING}")
        )?,
        attempted
    );

    // A conflict changes nothing.
    shell(&project, "sed -i s/^1$/mine/ parser")?;
    let before = shell(&project, LISTING)?;
    let refused = local(&cluster, "apply try:/src src")?;
    assert!(
        refused.code == 1 && refused.out.contains("conflict  parser"),
        "{}{}",
        refused.out,
        refused.err
    );
    assert!(!refused.out.contains('\x1b'));
    assert_eq!(shell(&project, LISTING)?, before);

    shell(&project, "seq 10 >parser")?;
    let before = shell(&project, LISTING)?;
    local(&cluster, "apply try:/src src")?.success()?;
    local(&cluster, "apply --undo src")?.success()?;
    assert_eq!(shell(&project, LISTING)?, before);
    local(&cluster, "apply try:/src src")?.success()?;
    assert_eq!(
        shell(&project, &format!("sed -i /^10$/d parser && {LISTING}"))?,
        attempted
    );

    // In a VM, it is one step. The undo also takes back the memory of what was applied.
    let before = peek(&cluster, &format!("cd /src; {LISTING}"))?;
    let steps = log(&cluster, "command")?.len();
    for _ in 0..2 {
        ok(&cluster, "apply try:/src work:/src --dry-run")?;
        assert!(ok(&cluster, "apply try:/src/ work:/src")?.contains("deleted old"));
        assert_eq!(ok(&cluster, "apply try:/src work:/src")?, "");
        assert_eq!(peek(&cluster, &format!("cd /src; {LISTING}"))?, attempted);
        assert_eq!(log(&cluster, "command")?.len(), steps + 1);

        ok(&cluster, "undo work")?;
        assert_eq!(peek(&cluster, &format!("cd /src; {LISTING}"))?, before);
    }
    assert_eq!(items(&cluster, "vm")?.len(), 2);
    Ok(())
}

#[test]
fn the_base_is_where_two_forks_have_parted() -> anyhow::Result<()> {
    let cluster = start(1)?;
    ok(&cluster, "checkpoints off work")?;
    ok(
        &cluster,
        "exec work -- mkdir /src; cd /src; touch dropped; echo 1 >version",
    )?;
    ok(&cluster, "fork work --name early --checkpoints")?;
    ok(
        &cluster,
        "exec work -- cd /src; rm dropped; echo 2 >version",
    )?;
    ok(&cluster, "fork work --name late")?;
    for script in ["touch /src/first", "touch /src/second", "touch /src/third"] {
        ok(&cluster, &format!("exec early -- {script}"))?;
    }

    assert_eq!(
        ok(&cluster, "apply early~1:/src late:/src --step")?,
        "added second"
    );
    assert_eq!(
        ok(&cluster, "apply early:/src/third late:/src")?,
        "added third"
    );
    assert_eq!(ok(&cluster, "apply early:/src late:/src")?, "added first");
    assert_eq!(
        ok(&cluster, "apply work:/src early:/src")?,
        "deleted dropped changed version"
    );

    // A VM without checkpoints gets a snapshot for the undo.
    ok(&cluster, "apply early:/src work:/src")?;
    assert_eq!(
        peek(&cluster, "cd /src; ls; cat version")?,
        "first second third version 2"
    );
    ok(&cluster, "undo work")?;
    assert_eq!(peek(&cluster, "ls /src")?, "version");

    // `after` has never had what its parent did before the undo.
    ok(&cluster, "exec work -- touch /src/undone")?;
    ok(&cluster, "fork work --name before")?;
    ok(&cluster, "undo work")?;
    ok(&cluster, "fork work --name after")?;
    ok(
        &cluster,
        "exec after -- mkdir /src/out; cd /src/out; touch x y; ln -s ../version link",
    )?;
    assert_eq!(
        ok(&cluster, "apply after:/src before:/src")?,
        "added out/link added out/x added out/y"
    );

    ok(&cluster, "fork after --name child")?;
    ok(&cluster, "exec child -- rm /src/out/x")?;
    assert_eq!(
        ok(&cluster, "apply child:/src before:/src")?,
        "deleted out/x"
    );

    // One record serves a new directory, a snapshot, and the directory above.
    fs::create_dir(cluster.folder().join("here"))?;
    local(&cluster, "apply after:/src/out here/out")?.success()?;
    assert_eq!(shell(cluster.folder(), "ls here/out")?, "x y");
    ok(&cluster, "exec after -- rm /src/out/y")?;
    ok(&cluster, "snapshot create after done")?;
    local(&cluster, "apply @done:/src here")?.success()?;
    assert_eq!(shell(cluster.folder(), "ls here/out")?, "link x");

    fp(&cluster, "apply early:/missing work:/src")?.refused(&["/missing"])?;
    fp(&cluster, "apply early:/src work:/other")?.refused(&["no directory /other"])?;
    Ok(())
}

#[test]
fn mounts_owners_and_steps_are_not_mistaken() -> anyhow::Result<()> {
    let cluster = start(1)?;
    ok(
        &cluster,
        "exec work -- mkdir -p '/src/up loads'; cd /src; echo 1 | tee key 'up loads/one'; chmod 600 key",
    )?;
    ok(&cluster, "fork work --name try")?;
    // The last checkpoint in the fork's history is its parent's.
    fp(&cluster, "apply try:/src work:/src --step")?.refused(&["no checkpoint"])?;

    ok(
        &cluster,
        "exec try -- cd /src; mount -t tmpfs scratch 'up loads'; chgrp 101 key; chmod 640 key",
    )?;
    let refused = fp(&cluster, "apply try:/src work:/src --theirs")?;
    assert!(
        refused.code == 1 && refused.out.contains("a mount hides"),
        "{}{}",
        refused.out,
        refused.err
    );
    assert_eq!(
        peek(&cluster, "cd /src; cat */one; stat -c '%a %g' key")?,
        "1 640 101"
    );

    ok(&cluster, "exec try -- mount -t tmpfs scratch /src")?;
    fp(&cluster, "apply try:/src work:/src")?.refused(&["different mounts"])?;
    Ok(())
}

#[test]
fn an_undo_takes_back_one_of_two_applies_at_once() -> anyhow::Result<()> {
    let cluster = start(1)?;
    ok(&cluster, "checkpoints off work")?;
    ok(&cluster, "exec work -- mkdir -p /src/a /src/b")?;
    for fork in ["a", "b"] {
        ok(&cluster, &format!("fork work --name {fork}"))?;
        ok(
            &cluster,
            &format!("exec {fork} -- cd /src/{fork}; touch $(seq 200)"),
        )?;
    }
    let apply = |fork| {
        ok(
            &cluster,
            &format!("apply {fork}:/src/{fork} work:/src/{fork}"),
        )
    };
    let applied = || peek(&cluster, "cd /src; echo */200");

    thread::scope(|scope| {
        let other = scope.spawn(|| apply("a"));
        apply("b").and(other.join().unwrap())
    })?;
    ok(&cluster, "undo work")?;
    let undone = match applied()?.as_str() {
        "a/200" => "b",
        "b/200" => "a",
        other => anyhow::bail!("the undo has left {other:?}"),
    };

    // The snapshot was taken while an apply had the lock.
    apply(undone)?;
    assert_eq!(applied()?, "a/200 b/200");
    Ok(())
}

#[test]
fn a_base_of_another_owner_is_not_replaced_by_an_older_one() -> anyhow::Result<()> {
    let cluster = start(1)?;
    let users = Users::of(
        &cluster,
        &[("ann", "operator", "ann"), ("bob", "operator", "bob")],
    )?;
    let run = |user, line: &str| users.run(cluster.node(1), user, &Vec::from_iter(line.split(' ')));
    ok(&cluster, "share snapshot dev --with ann")?;
    for (user, line) in [
        ("ann", "fork @admin/dev --name main"),
        ("ann", "exec main -- mkdir -p /src/junk"),
        ("ann", "share vm main --with bob"),
        ("bob", "fork ann/main --name fix"),
        ("bob", "exec fix -- touch /src/fix"),
        ("bob", "share vm fix --with ann"),
        ("ann", "exec main -- rmdir /src/junk"),
    ] {
        run(user, line)?.success()?;
    }

    run("ann", "apply bob/fix:/src main:/src")?.refused(&["not shared with you"])?;
    run("ann", "diff bob/fix /src")?.refused(&["not shared with you"])?;
    run("bob", "apply fix:/src ann/main:/src")?.success()?;

    // The snapshot before the apply is Bob's. The one before that would take Ann's own work back.
    run("ann", "undo main")?.refused(&["not shared"])?;
    assert_eq!(run("ann", "exec main -- ls /src")?.out, "fix\n");
    Ok(())
}

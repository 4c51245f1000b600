//! `fpagent log` and `fpagent diff`.

use harness::{
    archives::run,
    cluster::{Cluster, TIMEOUT},
    guests::{boot, shell},
    soundness::items,
    wait_for,
};

#[test]
fn a_diff_names_exactly_what_changed_and_leaves_nothing() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    let fp = |words| run(&cluster, cluster.folder(), words);
    let lines = |words| -> anyhow::Result<Vec<String>> {
        let answer = fp(words)?;
        answer.success()?;
        Ok(answer
            .out
            .lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect())
    };
    boot(&cluster, 1, &[("web", &[])])?;
    shell(
        &cluster,
        1,
        "web",
        "mkdir /w; cd /w; echo old | tee gone mode text touched",
    )?;
    fp("diff web")?.refused(&["name both sides"])?;
    fp("snapshot create web warm -m why")?.success()?;
    fp("fork @warm --name try")?.success()?;
    let work = r#"cd /w; rm gone; chmod 600 mode; echo new >text; touch touched "$(printf 'x\033y')"; ln -s text link
        httpd -p 81 >/dev/null 2>&1"#;
    shell(&cluster, 1, "try", work)?;
    // The snapshot of a suspension is not the fork's origin.
    fp("vm suspend try")?.success()?;
    fp("vm resume try")?.success()?;

    let mut found = lines("diff try")?;
    let escaped = found.remove(4);
    assert!(
        escaped.starts_with("added file /w/x") && !escaped.contains('\x1b'),
        "{escaped} {found:?}"
    );
    assert_eq!(
        found,
        [
            "removed file /w/gone",
            "added link /w/link",
            "changed file /w/mode (mode 644 -> 600)",
            "changed file /w/text",
            "added program httpd -p 81",
            "added port 81/tcp",
        ]
    );
    assert_eq!(
        lines("diff web try /w/text -p")?,
        ["changed file /w/text", "@@ -1 +1 @@", "-old", "+new"]
    );
    let log = lines("log try")?;
    assert!(
        log.iter()
            .any(|line| line.contains(" warm web ") && line.ends_with(" why")),
        "{log:?}"
    );
    assert_eq!(log[log.len() - 1], "from the image guest");
    wait_for("the temporary forks to go", TIMEOUT, || {
        Ok((items(&cluster, "vm")?.len() == 2).then_some(()))
    })
}

#[test]
fn the_inode_tables_give_the_same_differences_as_a_walk_of_all_files() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    let fp = |words| run(&cluster, cluster.folder(), words);
    boot(&cluster, 1, &[("web", &[])])?;
    let files = "mkdir -p /w/a/deep /w/b /w/c /w/gone/deep /w/many /w/memory /w/quiet; ln -s w /link; cd /w
        mount -t tmpfs none memory; echo other >b/file; seq 3000 | (cd many; xargs touch)
        echo old | tee a/deep/file c/file gone/deep/file memory/file quiet/disguised quiet/forgotten quiet/linked reused
        ln quiet/linked c/second; touch -t 200001010000 quiet/disguised; sync; echo 2 >/proc/sys/vm/drop_caches; sleep 2";
    shell(&cluster, 1, "web", files)?;
    fp("snapshot create web before")?.success()?;

    let changes = "cd /w; echo new >quiet/forgotten; sync; echo 2 >/proc/sys/vm/drop_caches
        date -s 2001-01-01; rm reused; echo new | tee reused memory/file quiet/disguised quiet/linked
        touch -t 200001010000 quiet/disguised; mv a x; mv b a; mv x b; rm -r gone; ln -s c gone; mv many moved";
    shell(&cluster, 1, "web", changes)?;

    // A path through a link makes the guests list all files.
    let quick = fp("diff @before web")?;
    let walked = fp("diff @before web /link/")?;
    quick.success()?;
    assert_eq!(quick.out, walked.out.replace("/link/", "/w/"));
    for name in [
        "quiet/disguised",
        "quiet/forgotten",
        "c/second",
        "memory/file",
        "reused",
        "moved/3000",
    ] {
        assert!(
            quick.out.contains(&format!("file     /w/{name}\n")),
            "{name}"
        );
    }
    Ok(())
}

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

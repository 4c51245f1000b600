//! What commands print on a terminal of 80 by 24 characters, and in pipes.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    process::{Child, Command, Stdio},
};

use anyhow::Context as _;
use harness::{archives::run, cluster::Cluster, fpagent};

fn on_terminal(cluster: &Cluster, words: &str) -> anyhow::Result<Child> {
    let line = format!(
        "stty rows 24 cols 80; {} {words}",
        fpagent::binary().display()
    );
    Ok(Command::new("timeout")
        .args(["60", "script", "-qec", &line, "/dev/null"])
        .env("FPAGENT_ADDR", cluster.node(1).address())
        .env("NO_COLOR", "1")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?)
}

#[test]
fn a_terminal_gets_summaries_and_a_live_tree() -> anyhow::Result<()> {
    let cluster = Cluster::with_minimal(1)?;
    let piped = |words: &str| {
        run(&cluster, cluster.folder(), words)
            .and_then(|answer| answer.success().map(|()| answer.out))
    };
    let shown = |words| {
        anyhow::Ok(String::from_utf8(
            on_terminal(&cluster, words)?.wait_with_output()?.stdout,
        )?)
    };
    piped("vm create web --image minimal --wait")?;
    let summary = shown("vm show web")?;
    assert!(
        summary.contains("VM web: running on node1") && summary.lines().count() < 24,
        "{summary}"
    );
    assert!(
        piped("vm show web")?.contains("\nparentName ")
            && shown("vm show web -o wide")?.contains("\nparentName ")
    );
    for (help, are_examples_first) in [
        (shown("vm create --help")?, true),
        (piped("vm create --help")?, false),
    ] {
        assert_eq!(
            help.find("Examples:").context("no examples")?
                < help.find("--addr").context("no option")?,
            are_examples_first,
            "{help}"
        );
    }

    let mut top = on_terminal(&cluster, "top")?;
    let (mut keys, output) = top
        .stdin
        .take()
        .zip(top.stdout.take())
        .context("no pipes")?;
    let mut pieces = BufReader::new(output)
        .split(0x1b)
        .map_while(Result::ok)
        .flat_map(String::from_utf8);
    let mut screen_with = |text| {
        pieces
            .find(|piece| piece.starts_with("[H") && piece.contains(text))
            .context(text)
    };
    screen_with("web  running")?;
    piped(&format!("fork web --paused --name {}", "long".repeat(15)))?;
    for number in 1..=22 {
        piped(&format!("snapshot create web s{number}"))?;
    }
    let full = screen_with("@s17 ")?;
    assert!(
        full[2..]
            .lines()
            .map(|line| line.chars().count())
            .eq([80; 23]),
        "{full}"
    );
    while screen_with("node1")?.contains("web  running") {
        keys.write_all(b"G")?;
    }
    keys.write_all(b"q")?;
    assert!(pieces.any(|piece| piece.starts_with("[?1049l")) && top.wait()?.success());

    assert!(piped("tree --format dot")?.contains("n1 -> n2\n"));
    assert!(
        piped("tree --format mermaid")?
            .starts_with("flowchart LR\n  n0[\"web  running  node1\"]\n")
    );
    run(&cluster, cluster.folder(), "open")?.refused(&["--http"])
}

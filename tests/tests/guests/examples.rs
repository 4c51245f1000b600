//! Runs the programs in `examples/`, with the variables that their README sets.

use harness::{fpagent::Answer, gateway::Gateways, image::Image, repository, soundness::items};

/// A cluster of one node, and an API key for it.
struct Examples {
    gateways: Gateways,
    key: String,
}

impl Examples {
    fn start(name: &str, image: Image) -> anyhow::Result<Self> {
        let gateways = Gateways::start(1, &[])?;
        gateways.cluster.import_image(name, image, "")?;
        let create = [
            "key", "create", "examples", "--role", "operator", "--owner", "admin",
        ];
        let answer = gateways.cluster.node(1).fp(&create)?;
        answer.success()?;
        Ok(Self {
            gateways,
            key: answer.out,
        })
    }

    /// Runs Python in `examples/`, and returns its output.
    fn run(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let node = self.gateways.cluster.node(1);
        let output = self
            .gateways
            .python(arguments)
            .current_dir(repository().join("examples"))
            .env(
                "FORKYPIG_URL",
                format!("http://{}", self.gateways.addresses[0]),
            )
            .env("FORKYPIG_KEY", self.key.trim())
            .env("FPAGENT_NODES", format!("https://{}", node.listen))
            .env("FPAGENT_CERTS", node.data.join("certs/admin"))
            .output()?;
        let answer = Answer::from(output);
        anyhow::ensure!(answer.code == 0, "{}{}", answer.out, answer.err);
        Ok(answer.out)
    }
}

#[test]
fn the_best_attempt_wins() -> anyhow::Result<()> {
    let examples = Examples::start("tiny", Image::Tiny)?;
    let printed = examples.run(&["best_of_n.py"])?;
    let records = examples.gateways.cluster.folder().join("state/forkypig");
    assert!(records.exists(), "the apply has its record elsewhere");
    assert!(
        printed.ends_with("merged largest\n#!/bin/sh -e\n\nsort -n | tail -n 1\n"),
        "{printed}"
    );
    assert!(items(&examples.gateways.cluster, "vm")?.is_empty());
    Ok(())
}

#[test]
fn the_search_backtracks_to_the_only_order() -> anyhow::Result<()> {
    let printed = Examples::start("tiny", Image::Tiny)?.run(&["backtrack.py"])?;
    assert!(printed.starts_with("compress: ok\n"), "{printed}");
    assert!(
        printed.ends_with("convert, extract, compress: pig\n"),
        "{printed}"
    );
    Ok(())
}

#[test]
fn each_test_has_its_own_database() -> anyhow::Result<()> {
    let pytest = ["-m", "pytest", "-p", "no:cacheprovider", "test_database.py"];
    let printed = Examples::start("debian", Image::Debian)?.run(&pytest)?;
    assert!(printed.contains("3 passed"), "{printed}");
    Ok(())
}

#[test]
fn plain_grpc_forks() -> anyhow::Result<()> {
    let examples = Examples::start("tiny", Image::Tiny)?;
    let create = ["vm", "create", "web", "--image", "tiny", "--wait"];
    examples.gateways.cluster.node(1).fp(&create)?.success()?;
    let printed = examples.run(&["grpc_fork.py", "web"])?;
    assert!(printed.ends_with("web-1: runs\nweb-2: runs\n"), "{printed}");
    Ok(())
}

#[test]
fn an_agent_continues_its_conversation_after_an_undo() -> anyhow::Result<()> {
    let printed = Examples::start("debian", Image::Debian)?
        .run(&["undo_agent.py", "../.local/undo-agent"])?;
    let runs: Vec<Vec<_>> = printed
        .lines()
        .map(|line| line.split_whitespace().skip(2).collect())
        .collect();

    let are_equal: Vec<_> = runs[0]
        .iter()
        .zip(&runs[1])
        .map(|(first, second)| first == second)
        .collect();
    assert_eq!(are_equal, [true, false, false], "{printed}");
    Ok(())
}

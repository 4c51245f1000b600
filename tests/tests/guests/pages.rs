//! Runs the commands of the tutorial and of the guides, with fewer forks and with small stand-ins for users' programs.

use std::fs;

use harness::{
    cluster::Cluster,
    containers::save,
    gateway::Gateways,
    pages::Page,
    repository,
    screens::{installer_cd, painter_disk},
};
use serde_json::json;

const WEB: &str = "fpagent vm create web --image tiny --node node1 --wait";

#[test]
fn every_guide_has_a_test() -> anyhow::Result<()> {
    let tests = concat!(
        include_str!("pages.rs"),
        include_str!("../../clients/dev/test_worktrees.py"),
        include_str!("../../clients/frameworks/test_guide.py"),
        include_str!("../../clients/laptop/conftest.py"),
        include_str!("../cluster/kills/devices.rs")
    );
    for entry in fs::read_dir(repository().join("docs/guides"))? {
        let page = format!("guides/{}", entry?.file_name().display());
        assert!(tests.contains(&page), "no test runs {page}");
    }
    Ok(())
}

#[test]
fn tutorial() -> anyhow::Result<()> {
    // The harness starts and ends the cluster.
    let (_, page) = Page::read("tutorial.md")?.split("fpagent node ls")?;
    let (page, _) = page.split("deploy/local-cluster.sh down")?;
    let printed = page
        .replace(&[
            (
                "fpagent exec try-1 -it",
                r"on_terminal 'exit\n' fpagent exec try-1 -it",
            ),
            ("fpagent console", r"on_terminal '\035' fpagent console"),
        ])?
        .run(&Cluster::with_image(3)?)?;
    assert!(printed.contains("first bad step: try-2~1  killall httpd\n"));
    assert_eq!(
        printed.lines().filter(|line| *line == "about us").count(),
        2
    );
    Ok(())
}

#[test]
fn forking() -> anyhow::Result<()> {
    let unnamed = r#"tag $(fpagent snapshot ls -o json | jq -r '[.items[] | select((.name // "") == "")][0].id')"#;
    Page::read("guides/forking.md")?
        .before("fpagent fork", WEB)?
        .before("fpagent node label", "fpagent fork far --name db")?
        .before(
            "fpagent snapshot ready",
            "clear_vms web; fpagent snapshot create web warm",
        )?
        .replace(&[
            ("-n 30", "-n 2"),
            ("-n 20", "-n 1"),
            ("-n 10", "-n 1"),
            ("-n 6", "-n 1"),
            ("-n 5", "-n 1"),
            ("-n 3", "-n 2"),
            (
                "show 01J9ZK3A",
                "show $(fpagent op ls -o json | jq -r .items[0].id)",
            ),
            ("tag 01J9ZK3A", unnamed),
        ])?
        .run(&Cluster::with_image(2)?)
        .map(drop)
}

#[test]
fn network() -> anyhow::Result<()> {
    let printed = Page::read("guides/network.md")?
        .before("fpagent secret create", "echo sesame >token.txt")?
        .replace(&[("-n 10", "-n 1")])?
        .run(&Cluster::with_image(1)?)?;
    assert!(
        printed.contains("BEGIN CERTIFICATE") && !printed.contains("sesame"),
        "{printed}"
    );
    Ok(())
}

#[test]
fn rates() -> anyhow::Result<()> {
    let (_, page) = Page::read("guides/sizes.md")?.split("fpagent vm create web")?;
    page.run(&Cluster::with_image(1)?).map(drop)
}

#[test]
fn history() -> anyhow::Result<()> {
    let cluster = Cluster::with_image(1)?;
    let registry = harness::containers::Registry::start(cluster.folder())?;
    let printed = Page::read("guides/history.md")?
        .before("fpagent push", "export DOCKER_CONFIG=$PWD")?
        .replace(&[
            ("registry.example.com", &registry.address),
            ("-n 10", "-n 1"),
        ])?
        .run(&cluster)?;
    assert!(printed.contains("\n+hello\n"), "{printed}");
    Ok(())
}

#[test]
fn console() -> anyhow::Result<()> {
    let Gateways { cluster, addresses } = Gateways::start(1, &[])?;
    let printed = Page::read("guides/console.md")?.run(&cluster)?;
    assert!(
        printed.starts_with(&format!("http://{}/#/?link=fp_", addresses[0])),
        "{printed}"
    );
    Ok(())
}

#[test]
fn screens() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let printed = Page::read("guides/screens.md")?
        .replace(&[
            ("system.vdi", &painter_disk(&cluster)?),
            ("installer.iso", &installer_cd(&cluster)?),
            ("--memory 4G", "--memory 64M"),
            ("640,400", "320,200"),
            (
                "--wait\n",
                "--wait; until fpagent logs desk | grep -q '>'; do sleep 0.1; done\n",
            ),
            ("-n 10", "-n 1"),
            ("fpagent vnc desk", "endless fpagent vnc desk --port 0"),
        ])?
        .run(&cluster)?;
    assert!(printed.contains("desk-1.png: "), "{printed}");
    assert!(printed.contains("vnc://127.0.0.1:"), "{printed}");
    Ok(())
}

#[test]
fn disk_space() -> anyhow::Result<()> {
    let printed = Page::read("guides/disk-space.md")?.run(&Cluster::with_minimal(1)?)?;
    assert!(printed.contains("last copy"), "{printed}");
    Ok(())
}

#[test]
fn groups() -> anyhow::Result<()> {
    let printed = Page::read("guides/groups.md")?
        .replace(&[("-n 3", "-n 1")])?
        .run(&Cluster::with_image(1)?)?;
    assert!(printed.contains("db-1"), "{printed}");
    Ok(())
}

#[test]
fn high_availability_and_moving() -> anyhow::Result<()> {
    let cluster = Cluster::with_image(3)?;
    Page::read("guides/high-availability.md")?
        .before("fpagent", WEB)?
        .run(&cluster)?;
    let back = "fpagent vm move web --node node1";
    let through = format!("export FPAGENT_ADDR={}", cluster.node(2).address());
    Page::read("guides/moving.md")?
        .before("fpagent vm move web --node", back)?
        .before("fpagent node drain", back)?
        .before("fpagent node rm", &through)?
        .replace(&[
            (" && systemctl reboot", ""),
            ("rm node1 --force", "rm node3 --force"),
        ])?
        .run(&cluster)
        .map(drop)
}

#[test]
fn identities_map_and_owners() -> anyhow::Result<()> {
    let cluster = Cluster::with_image(1)?;
    let printed = Page::read("guides/identities.md")?
        .before("fpagent", &format!("{WEB}; echo sesame >token.txt"))?
        .replace(&[("-n 3", "-n 1")])?
        .run(&cluster)?;
    assert!(
        printed.contains("worker") && printed.contains("sesame"),
        "{printed}"
    );

    let programs = "clear_vms web; echo address >urls.txt
        program web /bin/run-shard 'echo shard $1 of $2'; program web fetch cat
        program web test.sh 'echo passed >report.xml'; program web summary.py 'wc -l'
        fpagent snapshot create web warm";
    let printed = Page::read("guides/map.md")?
        .before("fpagent", programs)?
        .before("fpagent maps show", "grep passed out/0/report.xml")?
        .replace(&[("-n 1000", "-n 1"), ("-n 100", "-n 1")])?
        .run(&cluster)?;
    assert!(printed.contains("shard 0 of 1"), "{printed}");

    Page::read("guides/owners.md")?
        .before("fpagent share", "fpagent snapshot create web golden")?
        .replace(&[("10.0.0.1:7400", &cluster.node(1).listen)])?
        .run(&cluster)
        .map(drop)
}

#[test]
fn layers() -> anyhow::Result<()> {
    let printed = Page::read("guides/layers.md")?
        .before("fpagent", "mkdir app app-next; touch app/old app-next/new")?
        .run(&Cluster::with_image(1)?)?;
    assert!(printed.contains("\nnew\n"), "{printed}");
    Ok(())
}

#[test]
fn vms() -> anyhow::Result<()> {
    let programs =
        "program web check true; program web server 'exec httpd -f'; mkdir site; touch site/page";
    Page::read("guides/vms.md")?
        .before("fpagent exec", programs)?
        .replace(&[
            (
                "fpagent exec web -it",
                r"on_terminal 'exit\n' fpagent exec web -it",
            ),
            ("fpagent console", r"on_terminal '\035' fpagent console"),
            ("fpagent logs", "endless fpagent logs"),
            // OpenSSH ignores `$HOME`.
            ("scp -r", "scp -F ~/.ssh/config -r"),
        ])?
        .run(&Cluster::with_image(1)?)
        .map(drop)
}

#[test]
fn volumes() -> anyhow::Result<()> {
    let copied = "grep -x sample results/result-1";
    let mounts = "fpagent exec reader -- sh -c 'test -f /work/note && ! touch /work/note'
        fpagent exec other -- test -d /work/corpus
        fpagent exec bare -- test ! -e /work/note";

    let printed = Page::read("guides/volumes.md")?
        .before("fpagent cp", "mkdir corpus models; touch corpus/sample")?
        .before("fpagent fork web --name reader", copied)?
        .before("fpagent volume create models", mounts)?
        .replace(&[("-n 100", "-n 2"), ("/srv/models", "$PWD/models")])?
        .run(&Cluster::with_image(2)?)?;

    assert!(printed.contains("\nhello\n"), "{printed}");
    assert!(printed.contains("writable for ann"), "{printed}");
    Ok(())
}

/// `cloud.rs` runs the first section, and deploy/test.sh has built the image.
#[test]
fn images() -> anyhow::Result<()> {
    let (_, page) = Page::read("guides/images.md")?.split("fpagent image import web")?;
    page.before("fpagent", "cd $FPAGENT_GUEST")?
        .replace(&[("ubuntu", "web")])?
        .run(&Cluster::start(3)?)
        .map(drop)
}

#[test]
fn containers() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let server = json!({"Cmd": ["sh", "-c", "httpd -f"]});
    save(cluster.folder(), "web.tar", "amd64", &server)?;
    let context =
        r"mkdir db; cd db; printf 'FROM docker-archive:../web.tar\nREADY true\n' >Dockerfile";
    Page::read("guides/containers.md")?
        .before(
            "fpagent image build",
            "fpagent layer build --from web:/etc etc; fpagent layer mount web-1 /copy=etc",
        )?
        .before("fpagent image build", context)?
        .replace(&[
            ("docker://nginx:stable", "docker-archive:web.tar"),
            ("-n 10", "-n 2"),
            ("postgres -- psql", "web -- busybox echo"),
        ])?
        .run(&cluster)
        .map(drop)
}

#[test]
fn http() -> anyhow::Result<()> {
    let Gateways { cluster, addresses } = Gateways::start(1, &[])?;
    cluster.import("tiny", "")?;
    let printed = Page::read("guides/http.md")?
        .replace(&[(":7480", addresses[0].trim_start_matches("127.0.0.1"))])?
        .before(
            "fpagent key ls",
            "declare -p FORKYPIG_URL FORKYPIG_KEY >variables",
        )?
        .run(&cluster)?;
    assert_eq!(printed.lines().filter(|line| *line == "hello").count(), 3);
    let printed = Page::read("api.md")?
        .before("call VmService/Fork", ". ./variables")?
        .run(&cluster)?;
    assert_eq!(
        printed,
        "web-1\nweb-2\nweb\nweb-1\nweb-2\nLinux\nnot_found\n"
    );
    Ok(())
}

#[test]
fn store() -> anyhow::Result<()> {
    let printed = Page::read("guides/store.md")?
        .before("fpagent store set", &format!("mkdir store; {WEB}"))?
        .replace(&[("s3://acme/forkypig --region eu-west-1", "$PWD/store")])?
        .run(&Cluster::with_image(1)?)?;

    assert!(printed.contains("suspended"), "{printed}");
    Ok(())
}

#[test]
fn suspending() -> anyhow::Result<()> {
    let cluster = Cluster::with_image(2)?;
    Page::read("guides/suspending.md")?
        .before("fpagent vm suspend", WEB)?
        .before("fpagent vm resume", "fpagent node cordon node1")?
        .run(&cluster)?;

    assert_eq!(cluster.vm(1, "web")?["node"], "node2");
    Ok(())
}

#[test]
fn sizes() -> anyhow::Result<()> {
    let (page, _) = Page::read("guides/sizes.md")?.split("fpagent vm create web")?;
    let printed = page.run(&Cluster::with_image(1)?)?;
    assert!(printed.lines().any(|line| line == "2"), "{printed}");
    Ok(())
}

#[test]
fn checkpoints() -> anyhow::Result<()> {
    let printed = Page::read("guides/checkpoints.md")?.run(&Cluster::with_image(1)?)?;
    assert!(
        printed.contains("first bad step: work~1  killall httpd"),
        "{printed}"
    );
    Ok(())
}

//! Compares the network of a guest with Linux's NAT. Each step of `like_nat/scenarios.txt` must have the same result for a
//! client in a guest and for one in a namespace that the same host masquerades. The servers are in a further namespace.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    process::{Child, Stdio},
};

use anyhow::{Context as _, bail, ensure};
use harness::{
    fixtures::Fixture, guests::Program, internet::Internet, network::Namespace, repository,
};

const SCENARIOS: &str = include_str!("like_nat/scenarios.txt");
const PEER: &str = include_str!("like_nat/peer.py");

/// The options of `vm egress`, by name. A NAT also reaches private networks.
const POLICIES: [(&str, &[&str]); 3] = [
    ("default", &["--egress=all"]),
    (
        "addresses",
        &["--allow=192.0.2.0/24,10.0.2.50,*.wild.example"],
    ),
    (
        "names",
        &[
            "--allow=a.example,api.example,*.wild.example,192.0.2.64/26,10.0.2.50",
            "--inject=api.example:1024-65535=X-Injected: yes",
        ],
    ),
];

/// Gives the servers' host the addresses that fail in each way, and one in the guest's own subnet.
const SERVERS: &str = "
for address in 10.0.2.50 192.0.2.64 192.0.2.65 192.0.2.66 192.0.2.67; do ip address add $address dev eth0; done
echo 0 >/proc/sys/net/ipv4/icmp_ratemask
nft 'add table ip faults
    add chain ip faults input { type filter hook input priority 0; }
    add rule ip faults input ip daddr 192.0.2.65 reject with icmp type host-unreachable
    add rule ip faults input ip daddr 192.0.2.66 reject with icmp type net-unreachable
    add rule ip faults input ip daddr 192.0.2.67 reject with icmp type admin-prohibited'
";

/// Links the host to the namespace of the process `$CLIENT`. Queries go to the host's first name server.
const NAT: &str = "
ip link add inside type veth peer name eth0 netns $CLIENT
ip address add 192.168.9.1/24 dev inside
ip link set inside up
nsenter -n -t $CLIENT sh -ec 'ip address add 192.168.9.2/24 dev eth0; ip link set eth0 up; ip route add default via 192.168.9.1'
ip route add unreachable 192.0.2.68
echo 1 >/proc/sys/net/ipv4/ip_forward
echo 0 >/proc/sys/net/ipv4/icmp_ratemask
nft 'add table ip nat
    add chain ip nat before { type nat hook prerouting priority -100; }
    add chain ip nat after { type nat hook postrouting priority 100; }
    add rule ip nat before ip daddr 10.0.2.3 dnat to 192.0.2.9
    add rule ip nat after ip saddr 192.168.9.2 masquerade'
";

struct Scenario {
    title: &'static str,
    steps: Vec<Step>,
}

struct Step {
    is_of_client: bool,
    expression: &'static str,
    difference: Option<Difference>,
}

struct Difference {
    /// The name of a policy, or `always`.
    policy: &'static str,
    result: &'static str,
}

fn parse_scenarios() -> anyhow::Result<Vec<Scenario>> {
    let guide = fs::read_to_string(repository().join("docs/guides/network.md"))?;
    let paragraphs = SCENARIOS
        .split("\n\n")
        .filter(|text| !text.starts_with('#'));
    paragraphs
        .map(|text| parse_scenario(text, &guide))
        .collect()
}

fn parse_scenario(text: &'static str, guide: &str) -> anyhow::Result<Scenario> {
    let (title, lines) = text.split_once('\n').context(text)?;
    let mut steps = Vec::new();

    for line in lines.lines() {
        match line.trim().split_once(": ") {
            Some((side @ ("client" | "server"), expression)) => steps.push(Step {
                is_of_client: side == "client",
                expression,
                difference: None,
            }),
            Some((policy @ ("always" | "names"), rest)) => {
                let (result, row) = rest.split_once("  # ").context(line)?;
                ensure!(
                    guide.contains(&format!("| {row} |")),
                    "the guide lacks {row}"
                );
                steps.last_mut().context(line)?.difference = Some(Difference { policy, result });
            }
            _ => bail!("{title}: {line}"),
        }
    }
    Ok(Scenario { title, steps })
}

/// A process of `peer.py`.
enum Peer {
    Local(Child),
    Guest(Program),
}

impl Peer {
    fn start(namespace: &Namespace, internet: &Internet) -> anyhow::Result<Self> {
        let mut command = namespace.command("python3");
        command.args(["-c", PEER]).arg(internet.file("server.pem"));
        Ok(Self::Local(
            command
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()?,
        ))
    }

    fn evaluate(&mut self, expression: &str) -> anyhow::Result<String> {
        match self {
            Self::Local(child) => {
                writeln!(child.stdin.as_mut().context("no input")?, "{expression}")?;
                let output = BufReader::new(child.stdout.as_mut().context("no output")?);
                Ok(output.lines().next().context("the peer has ended")??)
            }
            Self::Guest(program) => {
                program.say(expression)?;
                program.line()
            }
        }
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        if let Self::Local(child) = self {
            // Closes its input first.
            let _has_ended = child.wait();
        }
    }
}

struct Server {
    peer: Peer,
    /// Each run has a port of its own, so that late packets of one cannot reach the next.
    port: u16,
}

impl Server {
    /// Returns the results of the steps, up to the first one that hangs.
    fn run(&mut self, scenario: &Scenario, client: &mut Peer) -> anyhow::Result<Vec<String>> {
        self.port += 1;
        ensure!(client.evaluate(&format!("begin({})", self.port))? == "None");
        ensure!(
            self.peer
                .evaluate(&format!("begin({}) or listen()", self.port))?
                == "None"
        );

        let mut results = Vec::new();
        for step in &scenario.steps {
            let peer = if step.is_of_client {
                &mut *client
            } else {
                &mut self.peer
            };
            let result = peer.evaluate(step.expression).context(scenario.title)?;
            if results.push_mut(result) == "hangs" {
                break;
            }
        }
        Ok(results)
    }
}

fn configure(namespace: &Namespace, script: &str) -> anyhow::Result<()> {
    let status = namespace.command("sh").args(["-ec", script]).status()?;
    ensure!(status.success(), "{script}");
    Ok(())
}

fn start_guest(internet: &Internet) -> anyhow::Result<Peer> {
    let cluster = &internet.cluster;
    cluster.fork_fixture(Fixture::Clients, "--name v")?;
    Program::start(cluster, 1, "v", &[], &["python3", "-c", PEER]).map(Peer::Guest)
}

/// Describes the first step whose result is neither that of Linux nor a stated difference.
fn compare(scenario: &Scenario, policy: &str, linux: &[String], ours: &[String]) -> Option<String> {
    for ((step, linux), ours) in scenario.steps.iter().zip(linux).zip(ours) {
        let is_right = match &step.difference {
            Some(stated) if [policy, "always"].contains(&stated.policy) => {
                ours == stated.result && ours != linux
            }
            _ => ours == linux,
        };
        if !is_right {
            let Scenario { title, .. } = scenario;
            return Some(format!(
                "{title} ({policy}): {}\n  Linux: {linux}\n  guest: {ours}",
                step.expression
            ));
        }
    }
    None
}

#[test]
fn the_guide_states_each_difference() -> anyhow::Result<()> {
    ensure!(!parse_scenarios()?.is_empty());
    Ok(())
}

#[test]
fn a_guest_sees_what_a_client_behind_the_nat_of_linux_sees() -> anyhow::Result<()> {
    let scenarios = parse_scenarios()?;
    let internet = Internet::start(1, &[])?;
    let network = internet.cluster.network()?;
    configure(network.clients(), SERVERS)?;
    let mut server = Server {
        peer: Peer::start(network.clients(), &internet)?,
        port: 10_000,
    };

    let behind_nat = Namespace::new()?;
    let mut client = Peer::start(&behind_nat, &internet)?;
    let pid = client.evaluate("os.getpid()")?;
    configure(network.host(1), &format!("CLIENT={pid}{NAT}"))?;

    let mut expected = Vec::new();
    for scenario in &scenarios {
        let results = server.run(scenario, &mut client)?;
        println!("{}: {}", scenario.title, results.join("; "));
        ensure!(results.iter().all(|result| result != "hangs"));
        expected.push(results);
    }

    let mut guest = start_guest(&internet)?;
    let mut failures = 0;
    for (policy, options) in POLICIES {
        let words = [&["vm", "egress", "v"], options].concat();
        internet.cluster.node(1).fp(&words)?.success()?;
        for (scenario, linux) in scenarios.iter().zip(&expected) {
            let ours = server.run(scenario, &mut guest)?;
            if let Some(failure) = compare(scenario, policy, linux, &ours) {
                eprintln!("DIFFERENT: {failure}");
                failures += 1;
            }
        }
    }
    ensure!(failures == 0, "{failures} scenarios differ: see above");
    Ok(())
}

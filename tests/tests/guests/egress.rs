//! Egress policies, in hosts that reach only the test's own servers.

use std::fs;

use anyhow::{Context as _, ensure};
use harness::{
    cluster::{Cluster, TIMEOUT, signal},
    fixtures::Fixture,
    fpagent::Answer,
    guests::{Program, boot, shell},
    image::Image,
    internet::{Internet, LAN, LINK_LOCAL, OWN},
    processes, secrecy,
    squid::Squid,
    users::Users,
    wait_for,
};
use rustix::process::Signal;

const TOKEN: &str = "token-7c1e9b";

/// Starts a cluster with the VM `v` on node1.
fn with_vm(nodes: usize, options: &[&str]) -> anyhow::Result<Internet> {
    let internet = Internet::start(nodes, &[])?;
    internet
        .cluster
        .import_image("guest", Image::of_guests()?, "")?;
    boot(
        &internet.cluster,
        1,
        &[("v", &[&["--node", "node1"], options].concat())],
    )?;
    Ok(internet)
}

/// Runs `fpagent WORDS` through the last node.
fn fp(cluster: &Cluster, words: &str) -> anyhow::Result<Answer> {
    cluster
        .node(cluster.agents.len())
        .fp(&words.split(' ').collect::<Vec<_>>())
}

fn run(cluster: &Cluster, words: &str) -> anyhow::Result<()> {
    fp(cluster, words)?.success()
}

/// Checks which echo servers a guest reaches. A refusal must be that of the connection, not a later reset.
fn check_reach(cluster: &Cluster, vm: &str, open: &[&str], closed: &[&str]) -> anyhow::Result<()> {
    let script = format!(
        r#"for to in {}; do echo "$to $(echo word | busybox nc $to 7 2>&1 | tr '\n' ' ')"; done"#,
        [open, closed].concat().join(" ")
    );
    let said = shell(cluster, 1, vm, &script)?;
    for (line, to) in said.lines().zip(open.iter().chain(closed)) {
        let is_expected = match open.contains(to) {
            true => line.ends_with("hello word goodbye "),
            false => line.contains("Connection refused") || line.contains("bad address"),
        };
        ensure!(is_expected, "{vm}: {line}");
    }
    Ok(())
}

/// Sends HTTP requests for `hosts` over one connection, and returns the statuses of the answers.
fn statuses(cluster: &Cluster, address: &str, hosts: &[&str]) -> anyhow::Result<Vec<String>> {
    let requests: String = hosts
        .iter()
        .map(|host| format!(r"GET /{address} HTTP/1.1\r\nHost: {host}\r\n\r\n"))
        .collect();
    let said = shell(
        cluster,
        1,
        "v",
        &format!("printf '{requests}' | busybox nc {address} 80 2>&1; :"),
    )?;
    Ok(said
        .split("HTTP/1.1 ")
        .skip(1)
        .map(|answer| answer[..3].to_owned())
        .collect())
}

fn check_journal(cluster: &Cluster, vm: &str, words: &[&str]) -> anyhow::Result<()> {
    let journal = fp(cluster, &format!("vm connections {vm}"))?.out;
    ensure!(
        journal
            .lines()
            .any(|line| words.iter().all(|word| line.contains(word))),
        "{words:?} is not in:\n{journal}"
    );
    Ok(())
}

/// Opens a connection from a guest to an echo server.
fn talk(cluster: &Cluster, through: usize, to: &str) -> anyhow::Result<Program> {
    let program = Program::start(cluster, through, "v", &[], &["busybox", "nc", to, "7"])?;
    ensure!(program.line()? == "hello");
    Ok(program)
}

fn proxy_of(cluster: &Cluster) -> anyhow::Result<u32> {
    let is_proxy = |pid: &u32| {
        fs::read_to_string(format!("/proc/{pid}/cmdline"))
            .is_ok_and(|line| line.contains("egress-proxy"))
    };
    processes::of_folder(&cluster.node(1).data)?
        .into_iter()
        .find(is_proxy)
        .context("there is no proxy")
}

fn wait_until_doctor_finds(cluster: &Cluster, finding: &str) -> anyhow::Result<()> {
    wait_for(finding, TIMEOUT, || {
        let report = cluster.node(1).fp(&["doctor"])?;
        Ok(report.out.contains(finding).then_some(()))
    })
}

#[test]
fn doctor_says_why_a_guest_has_no_link() -> anyhow::Result<()> {
    let mut internet = with_vm(3, &[])?;
    let cluster = &mut internet.cluster;
    let vm = cluster.vm(1, "v")?;
    let id = vm["id"].as_str().context("no id")?;
    let socket = cluster.node(1).data.join(format!("vms/{id}/network.sock"));
    let hidden = socket.with_extension("hidden");

    fs::rename(&socket, &hidden)?;
    signal(proxy_of(cluster)?, Signal::KILL)?;
    wait_until_doctor_finds(cluster, &format!("VM {id} has no link"))?;

    fs::rename(&hidden, &socket)?;
    wait_until_doctor_finds(cluster, "no network but the egress proxy")?;
    check_reach(cluster, "v", &["a.example"], &[LINK_LOCAL])?;

    for number in 1..=3 {
        cluster.node_mut(number).kill()?;
    }
    cluster.node_mut(1).start()?;
    wait_until_doctor_finds(cluster, "has not reached a leader")
}

#[test]
fn a_guest_reaches_only_what_its_policy_allows() -> anyhow::Result<()> {
    let internet = with_vm(2, &["--egress", "all"])?;
    let cluster = &internet.cluster;
    // `short` needs the search domain, and every name needs the second name server.
    check_reach(cluster, "v", &["a.example", "short", LAN], &[LINK_LOCAL])?;
    shell(
        cluster,
        1,
        "v",
        "! busybox nc 192.0.2.7 9 && busybox ping -c 1 192.0.2.7",
    )?;
    check_journal(cluster, "v", &[":9 (192.0.2.7)", "failed", "refused"])?;

    let (mut kept, ended) = (talk(cluster, 1, "a.example")?, talk(cluster, 1, LAN)?);
    run(cluster, "vm egress v --egress public --deny 192.0.2.9")?;
    assert_eq!(ended.next_line()?, None);
    check_journal(cluster, "v", &[LAN, "ended by a new policy"])?;
    check_reach(
        cluster,
        "v",
        &["192.0.2.7"],
        &["evil.example", "inner.example", LINK_LOCAL, "10.0.2.2", OWN],
    )?;
    check_journal(cluster, "v", &[OWN, "refused", "egress public"])?;

    run(
        cluster,
        &format!("vm egress v --allow a.example,*.wild.example:80,inner.example,{LINK_LOCAL}:7"),
    )?;
    kept.say("still")?;
    assert_eq!(kept.line()?, "still");
    check_reach(
        cluster,
        "v",
        &["a.example", LINK_LOCAL],
        &[
            "hidden.example",
            "192.0.2.9",
            "x.wild.example",
            "inner.example",
        ],
    )?;
    ensure!(
        !internet.has_seen("hidden.example"),
        "a query for a name that is not allowed has left the host"
    );
    check_journal(cluster, "v", &["inner.example:7", "private address"])?;
    shell(
        cluster,
        1,
        "v",
        "[ $(busybox wget -qO- http://a.example/large | wc -c) = 1048576 ] && ! busybox ping -c 1 -W 1 192.0.2.9",
    )?;

    // An allowed name leads only to its own address, and an allowed address does not open another name.
    assert_eq!(
        statuses(cluster, "192.0.2.8", &["x.wild.example"])?,
        ["200"]
    );
    assert_eq!(
        statuses(cluster, "192.0.2.11", &["x.wild.example"])?,
        ["200"]
    );
    assert_eq!(
        statuses(cluster, "192.0.2.7", &["shared.example"])?,
        [""; 0]
    );
    assert_eq!(
        statuses(cluster, "192.0.2.7", &["a.example", "shared.example"])?,
        ["200", "421"]
    );
    ensure!(!internet.has_seen("http shared.example") && !internet.has_seen("at 192.0.2.11"));
    ensure!(internet.has_seen("at 192.0.2.8 /192.0.2.11"));

    run(cluster, "fork v --name heir --node node2")?;
    run(cluster, "fork v --name other --egress none")?;
    // The fork has not resolved this address itself.
    check_reach(cluster, "heir", &["192.0.2.7"], &["192.0.2.9"])?;
    check_reach(cluster, "other", &[], &["192.0.2.7", "a.example"])?;
    let metrics = cluster
        .node(1)
        .metrics(&cluster.node(1).data.join("certs/admin"))?;
    ensure!(
        metrics.contains(r#"fpagent_egress_decisions_total{outcome="refused",protocol="tcp"}"#),
        "{metrics}"
    );
    Ok(())
}

/// Asks the guest's name server for `a.example` over TCP, and prints the last four bytes of the answer.
const ASK_OVER_TCP: &str = r"printf '\0\33\0\1\1\0\0\1\0\0\0\0\0\0\1a\7example\0\0\1\0\1' | busybox nc 10.0.2.3 53 | tail -c 4 | od -An -tu1";

/// Asks for a lease, and prints it.
const ASK_FOR_LEASE: &str = r#"printf '#!/bin/sh\necho $ip $subnet $router $dns $search\n' >/print; chmod +x /print
    busybox udhcpc -i eth0 -n -q -O search -s /print 2>/dev/null"#;

#[test]
fn the_gateway_speaks_dhcp_dns_and_icmp_also_to_a_fork() -> anyhow::Result<()> {
    let internet = with_vm(1, &["--deny", "192.0.2.9"])?;
    let cluster = &internet.cluster;
    run(cluster, "fork v --name child")?;

    for vm in ["v", "child"] {
        let check = |script: &str, words: &str| {
            let said = shell(cluster, 1, vm, &format!("({script}) 2>&1; :"))?;
            let said = said.split_whitespace().collect::<Vec<_>>().join(" ");
            ensure!(said.contains(words), "{vm}: {script}: {said}");
            Ok(())
        };

        check(
            ASK_FOR_LEASE,
            "10.0.2.15 255.255.255.0 10.0.2.2 10.0.2.3 corp.example",
        )?;
        check(ASK_OVER_TCP, "192 0 2 7")?;
        check("busybox nc 10.0.2.3 7", "Connection refused")?;
        for to in ["10.0.2.2", "10.0.2.3", "192.0.2.7"] {
            let ping = format!("busybox ping -c 1 -s 20000 {to}");
            check(&ping, &format!("20008 bytes from {to}"))?;
        }

        // The last hop is the answer to a refused datagram.
        check(
            "busybox traceroute -n -q 1 -m 5 192.0.2.9 | tail -n 1",
            "2 10.0.2.2",
        )?;
        let other = "ip addr add 10.0.2.77/24 dev eth0; busybox ping -c 1 -I 10.0.2.77 192.0.2.7";
        check(other, "64 bytes from 192.0.2.7")?;
    }
    Ok(())
}

#[test]
fn a_policy_holds_without_the_agent_and_closes_without_the_proxy() -> anyhow::Result<()> {
    let mut internet = with_vm(1, &["--allow", "a.example"])?;
    // The guest works on by itself while no agent can run programs in it.
    let script = r#"while [ ! -e /stop ]; do echo tick; sleep 0.2; done | busybox nc a.example 7 >/talk &
        while [ ! -e /stop ]; do for to in a.example 192.0.2.9; do busybox wget -qO- "http://$to/$to-$((n += 1))"; done; done"#;
    shell(
        &internet.cluster,
        1,
        "v",
        &format!("setsid sh -c '{script}' >/dev/null 2>&1 </dev/null &"),
    )?;
    let requests = |internet: &Internet| {
        fs::read_to_string(internet.file("seen"))
            .unwrap_or_default()
            .matches("http a.example")
            .count()
    };
    let wait_for_more = |internet: &Internet| {
        let before = requests(internet);
        wait_for("further requests", TIMEOUT, || {
            Ok((requests(internet) > before + 2).then_some(()))
        })
    };
    let restart = |internet: &mut Internet| {
        internet.cluster.node_mut(1).start()?;
        internet.cluster.node_mut(1).wait_answers()
    };
    wait_for_more(&internet)?;
    let proxy = proxy_of(&internet.cluster)?;
    internet.cluster.node_mut(1).kill()?;
    wait_for_more(&internet)?;
    restart(&mut internet)?;
    shell(
        &internet.cluster,
        1,
        "v",
        "lines=$(wc -l </talk); until [ $(wc -l </talk) -gt $lines ]; do sleep 0.1; done",
    )?;
    assert_eq!(proxy_of(&internet.cluster)?, proxy);

    // An agent starts a new proxy. Without either, QEMU has no link at all.
    signal(proxy, Signal::KILL)?;
    wait_for_more(&internet)?;
    let qemu = internet.cluster.vm(1, "v")?["pid"].to_string();
    internet.cluster.node_mut(1).kill()?;
    signal(proxy_of(&internet.cluster)?, Signal::KILL)?;
    assert_eq!(
        fs::read_to_string(format!("/proc/{qemu}/net/route"))?
            .lines()
            .skip(1)
            .count(),
        0
    );
    restart(&mut internet)?;
    wait_for_more(&internet)?;
    ensure!(!internet.has_seen("192.0.2.9"));
    Ok(())
}

#[test]
fn a_policy_stays_with_its_vm_and_within_its_owners_limit() -> anyhow::Result<()> {
    let internet = with_vm(2, &["--allow-self-fork", "1", "--egress", "all"])?;
    let cluster = &internet.cluster;
    let check = |vm| check_reach(cluster, vm, &["a.example"], &["192.0.2.9"]);
    run(cluster, "snapshot create v open")?;
    run(cluster, "vm egress v --allow a.example")?;
    for step in [
        "vm reset v --to open",
        "vm suspend v",
        "vm move v --node node2",
    ] {
        run(cluster, step)?;
        if step.contains("suspend") {
            run(cluster, "vm resume v")?;
        }
        check("v")?;
    }
    shell(cluster, 1, "v", "fpguest fork >/dev/null; :")?;
    check("v-1")?;
    let mapped = fp(
        cluster,
        "map @open -n 1 --egress none -- busybox nc 192.0.2.7 7",
    )?;
    ensure!(
        format!("{mapped:?}").contains("Connection refused"),
        "{mapped:?}"
    );

    Users::of(cluster, &[("ann", "operator", "ann")])?;
    run(cluster, "limit rm everyone")?;
    ensure!(
        fp(cluster, "status")?
            .out
            .contains("fpagent limit set everyone --egress public")
    );
    ensure!(
        fp(cluster, "doctor")?
            .out
            .contains("fpagent limit set everyone")
    );
    run(cluster, "fork @open --name hers --owner ann")?;
    check_reach(cluster, "hers", &["192.0.2.9"], &[LAN])?;
    run(cluster, "vm egress ann/hers --egress all")?;
    check_reach(cluster, "hers", &[LAN], &[])?;
    run(cluster, "limit set everyone --egress public")?;
    ensure!(!fp(cluster, "status")?.out.contains("limit set"));
    check_reach(cluster, "hers", &["192.0.2.9"], &[LAN])?;
    check_journal(cluster, "hers", &["limit of the owner"])?;
    for wider in ["--egress=all", "--allow=10.0.2.2"] {
        fp(cluster, &format!("vm egress ann/hers {wider}"))?
            .refused(&["limit of owner ann", "--egress public"])?;
    }
    Ok(())
}

#[test]
fn connections_are_bounded_and_use_the_upstream_proxy() -> anyhow::Result<()> {
    let mut internet = with_vm(1, &["--allow", "a.example", "--allow", LAN])?;
    for (scheme, seen) in [
        ("http", "connect a.example:7"),
        ("socks5", "socks a.example:7"),
    ] {
        let proxy = format!("--egress-proxy={scheme}://ann:sesame@{LAN}:3128");
        internet.restart_agents(&[&proxy, "--egress-connections=2"])?;
        run(&internet.cluster, "vm connections v")?;
        check_reach(&internet.cluster, "v", &["a.example", LAN], &["192.0.2.9"])?;
        ensure!(internet.has_seen(seen) && !internet.has_seen(&format!("{LAN}:7")));
    }
    let cluster = &internet.cluster;
    let _open = (talk(cluster, 1, LAN)?, talk(cluster, 1, LAN)?);
    check_reach(cluster, "v", &[], &[LAN])?;
    check_journal(cluster, "v", &["more than 2 at once"])
}

#[test]
fn real_clients_install_packages_and_get_secrets_that_stay_outside() -> anyhow::Result<()> {
    let internet = Internet::start(2, &[])?;
    let cluster = &internet.cluster;
    cluster.fork_fixture(Fixture::Clients, "--name v --allow index.example:443")?;
    run(
        cluster,
        &format!(
            "cp {} v:/trusted.pem",
            internet.file("trusted.pem").display()
        ),
    )?;
    let in_vm = |vm: &str, script: &str| {
        cluster
            .node(1)
            .fp(&["exec", vm, "--timeout", "5m", "--", "sh", "-ec", script])
    };
    let curl = "curl -sSf --cacert /trusted.pem";
    in_vm("v", "pip install -q --break-system-packages --cert /trusted.pem -i https://index.example/simple piglet")?.success()?;
    for other in [
        "https://a.example",
        "http://index.example",
        "--resolve evil.example:443:192.0.2.11 https://evil.example",
        "-k https://192.0.2.11/elsewhere",
    ] {
        ensure!(in_vm("v", &format!("{curl} {other}"))?.code != 0, "{other}");
    }
    ensure!(!internet.has_seen("evil.example") && !internet.has_seen("elsewhere"));

    in_vm(
        "v",
        &format!("{curl} --resolve index.example:443:192.0.2.9 https://index.example/moved"),
    )?
    .success()?;
    ensure!(internet.has_seen("at 192.0.2.11 /moved"));

    run(cluster, "vm egress v --egress none")?;
    run(cluster, "fork v -n 10 --name f")?;
    run(cluster, "vm egress f-3 --egress public")?;
    for number in 1..=10 {
        let answer = in_vm(
            &format!("f-{number}"),
            &format!(
                "test -e /usr/local/lib/*/dist-packages/piglet.py && {curl} https://a.example"
            ),
        )?;
        // 6 is curl's code for a name that does not resolve.
        assert_eq!(answer.code, if number == 3 { 0 } else { 6 }, "{answer:?}");
    }
    let udp = "import socket; s = socket.socket(type=socket.SOCK_DGRAM); s.connect(('192.0.2.7', 7)); s.send(b'oink' * 300); print(len(s.recv(2000)))";
    assert_eq!(
        in_vm("f-3", &format!("python3 -c \"{udp}\""))?.out,
        "1200\n"
    );
    ensure!(
        in_vm("f-4", &format!("python3 -c \"{udp}\""))?
            .err
            .contains("ConnectionRefusedError")
    );

    // As Windows saves a file.
    fs::write(internet.file("token"), format!("\u{feff}{TOKEN}\r\n"))?;
    run(
        cluster,
        &format!(
            "secret create api --file {}",
            internet.file("token").display()
        ),
    )?;
    let inject = |host| format!("--inject={host}.example=Authorization: Bearer {{{{api}}}}");
    cluster
        .node(2)
        .fp(&[
            "vm",
            "egress",
            "v",
            "--egress=public",
            &inject("api"),
            &inject("forged"),
        ])?
        .success()?;
    for (path, client) in [
        ("curl", "curl -sSf URL"),
        ("repository", "git ls-remote URL"),
        (
            "python",
            r#"python3 -c "import urllib.request; urllib.request.urlopen('URL')""#,
        ),
        (
            "requests",
            r#"python3 -c "from pip._vendor import requests; requests.get('URL')""#,
        ),
        (
            "node",
            r#"node -e "require('https').get('URL', (answer) => answer.resume())""#,
        ),
    ] {
        in_vm(
            "v",
            &client.replace("URL", &format!("https://api.example/{path}")),
        )?
        .success()?;
        let seen = fs::read_to_string(internet.file("seen"))?;
        ensure!(
            seen.lines()
                .any(|line| line.contains(path) && line.ends_with(&format!("Bearer {TOKEN}"))),
            "{path}: {seen}"
        );
    }
    // No token goes to a server with a wrong certificate, to another host at the same address, or over plain HTTP. Other
    // hosts keep their own certificates.
    let script = "curl -s https://forged.example; curl -s -H Host:a.example https://api.example; curl -s http://api.example";
    let said = in_vm("v", &format!("{script}; ! curl -s https://a.example"))?;
    said.success()?;
    for word in [
        "TLS with forged.example",
        "another host",
        r#""authorized": false"#,
    ] {
        ensure!(said.out.contains(word), "{said:?}");
    }

    // The secret outlives the authority whose key encrypted it.
    run(cluster, "authority replace")?;
    wait_for("the replacement to end", TIMEOUT, || {
        Ok((fp(cluster, "authority finish --yes")?.code == 0).then_some(()))
    })?;
    run(cluster, "fork v --name heir --node node2 --timeout 5m")?;
    ensure!(
        in_vm("heir", "curl -sSf https://api.example")?
            .out
            .contains("true")
    );
    // A snapshot puts all of the guest's memory into files.
    run(cluster, "snapshot create v after")?;
    for agent in &cluster.agents {
        assert_eq!(secrecy::files_with(&agent.data, TOKEN)?, [""; 0]);
        ensure!(!agent.log_text().contains(TOKEN));
    }
    run(cluster, "secret rm api")?;
    ensure!(
        in_vm("v", "curl -s https://api.example")?
            .out
            .contains("needs the secret api")
    );
    Ok(())
}

#[test]
fn a_cached_address_of_an_allowed_name_connects_after_a_resume_and_a_move() -> anyhow::Result<()> {
    let internet = with_vm(2, &["--allow", "a.example"])?;
    let cluster = &internet.cluster;
    check_reach(cluster, "v", &["a.example"], &[])?;
    fs::write(internet.file("moved"), "")?;

    run(cluster, "vm suspend v")?;
    run(cluster, "vm resume v")?;
    check_reach(cluster, "v", &["192.0.2.7"], &["192.0.2.9"])?;

    // The other node has never seen the old address.
    run(cluster, "vm move v --node node2")?;
    assert_eq!(statuses(cluster, "192.0.2.7", &["a.example"])?, ["200"]);
    ensure!(internet.has_seen("at 192.0.2.8 /192.0.2.7"));
    Ok(())
}

/// Makes a repository for apt with the package `piglet`.
const DEBIAN_REPOSITORY: &str = r#"
mkdir -p debian piglet/DEBIAN
printf 'Package: piglet\nVersion: 1\nArchitecture: all\nMaintainer: none\nDescription: none\n' >piglet/DEBIAN/control
dpkg-deb -b piglet debian/piglet.deb
cd debian
cp ../piglet/DEBIAN/control Packages
printf 'Filename: piglet.deb\nSize: %s\nSHA256: %.64s\n' $(wc -c <piglet.deb) "$(sha256sum piglet.deb)" >>Packages
"#;

/// Asks for the record in which browsers find the keys for ECH, and expects an answer without error and without records.
const ASK_FOR_ECH: &str = r#"python3 -c "
import socket
server = socket.socket(type=socket.SOCK_DGRAM)
server.sendto(b'\0\1\1\0\0\1' + bytes(6) + b'\3ech\7example\0\0\x41\0\1', ('10.0.2.3', 53))
assert server.recv(512)[3:8] == b'\x80\0\1\0\0'"
"#;

#[test]
fn apt_pip_and_git_work_through_squid() -> anyhow::Result<()> {
    let mut internet = Internet::start(1, &[])?;
    let squid = Squid::start(&internet, "a.example index.example")?;
    internet.restart_agents(&["--egress-proxy", &squid.url])?;
    let cluster = &internet.cluster;
    harness::containers::script(cluster.folder(), DEBIAN_REPOSITORY)?;

    cluster.fork_fixture(Fixture::Clients, "--name v --egress public")?;
    let trusted = internet.file("trusted.pem");
    run(cluster, &format!("cp {} v:/trusted.pem", trusted.display()))?;

    for script in [
        "echo 'deb [trusted=yes] http://a.example/debian ./' >/etc/apt/sources.list",
        "apt-get update && apt-get install -y piglet",
        "pip install --break-system-packages --cert /trusted.pem -i https://index.example/simple piglet",
        "git -c http.sslCAInfo=/trusted.pem ls-remote https://a.example/repository",
        "! curl -f http://shared.example/unlisted && ! curl -k https://shared.example/unlisted",
        // The address was last resolved for shared.example.
        "curl -fk --resolve a.example:443:192.0.2.7 https://a.example/",
        // Nothing listens there, but the request must reach Squid without a tunnel.
        "curl http://a.example:8080/other-port",
        ASK_FOR_ECH,
    ] {
        let words = ["exec", "v", "--timeout", "5m", "--", "sh", "-c", script];
        cluster.node(1).fp(&words)?.success()?;
    }

    for request in [
        "GET http://a.example/debian/piglet.deb",
        "CONNECT index.example:443",
        "CONNECT shared.example:443",
        "GET http://a.example:8080/other-port",
    ] {
        squid.wait_logged("access.log", request)?;
    }
    ensure!(!internet.has_seen("unlisted") && !internet.has_seen("ech.example"));
    Ok(())
}

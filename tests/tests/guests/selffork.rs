//! Guests that fork their own VMs, over several levels, and receive the exit codes of their children. Forks beyond the
//! limit are refused. A program that waits for its fork gets exactly one answer, even if the host's agent is restarted
//! or the VM is forked by others.
//!
//! `FP_SELF_FORKS` sets the number of children of each machine (default 2).

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, BufRead as _, BufReader},
    net::TcpListener,
    thread,
    time::Duration,
};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT, free_port},
    fpagent,
    guests::{amount, boot, exec_with, put_script, shell},
    soundness::items,
    wait_for,
};
use serde_json::Value;

/// Forks `$2` machines and repeats this in each child, down to `$1` levels. A child exits with the number of machines
/// below it plus one. The first machine prints the number of machines below it.
const GROW: &str = "
depth=$1; child=
while [ $depth -gt 0 ]; do
    if ! said=$(fpguest fork -n $2 2>&1); then
        echo \"$said\" >&2
        # A child that does not end is waited for without an end.
        [ -z \"$child\" ] || exec fpguest exit 99
        exit 1
    fi
    case \"$said\" in
        '0 '*) child=yes; depth=$((depth - 1)) ;;
        *) break ;;
    esac
done
below=0
if [ $depth -gt 0 ]; then
    fpguest wait $said >/run/ended 2>&1
    while read -r name code rest; do
        case $code in
            *[!0-9]* | '') ;;
            *) below=$((below + code)) ;;
        esac
    done </run/ended
fi
[ -z \"$child\" ] || exec fpguest exit $((below + 1))
echo $below
";

/// Requests `$2` forks, sends the word `$3` to port `$1` of the host while waiting for them, and writes down the
/// answer. The request is waiting once its process is in system call 45, recvfrom(2). The script does not wait for
/// `nc`, because in a child nobody answers it.
const ASKER: &str = "
rm -f /run/answer
fpguest fork -n $2 >/run/answer.new 2>&1 &
asks=$!
until grep -q '^45 ' /proc/$asks/syscall || ! kill -0 $asks; do :; done
echo $3 | busybox nc 10.0.2.2 $1 >/dev/null &
wait $asks
echo code $? >>/run/answer.new
mv /run/answer.new /run/answer
";

/// Number of levels.
const LEVELS: u32 = 3;

/// Returns all VMs by name.
fn vms(cluster: &Cluster) -> anyhow::Result<BTreeMap<String, Value>> {
    let name = |vm: &Value| Some((vm["name"].as_str()?.to_owned(), vm.clone()));
    Ok(items(cluster, "vm")?.iter().filter_map(name).collect())
}

#[test]
fn guests_fork_themselves_over_three_levels_within_their_limit() -> anyhow::Result<()> {
    let count = u32::try_from(amount("FP_SELF_FORKS", 2))?;
    let all: u32 = (1..=LEVELS).map(|level| count.pow(level)).sum();
    let cluster = Cluster::with_guests(3)?;
    let most = all.to_string();
    let may = [
        "--node",
        "node2",
        "--allow-self-fork",
        &most,
        "--egress=all",
    ];
    boot(&cluster, 1, &[("p", &may), ("plain", &["--node", "node3"])])?;
    put_script(&cluster, 1, "p", "/root/grow", GROW)?;

    let asked = ["/root/grow", &LEVELS.to_string(), &count.to_string()];
    let output = exec_with(&cluster, 3, "p", &[], &asked, b"")?;
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    let problem = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(said.trim(), most, "{problem} {:?}", vms(&cluster)?.keys());

    // The cluster shows the parent of each VM.
    let found = vms(&cluster)?;
    assert_eq!(found.len(), 2 + all as usize);
    let tree = cluster.node(1).fp(&["tree", "p"])?;
    tree.success()?;
    let mut generation: BTreeSet<String> = BTreeSet::from(["p".to_owned()]);
    for level in 1..=LEVELS {
        let mut next = BTreeSet::new();
        for (name, vm) in &found {
            let parent = vm["parentName"].as_str().unwrap_or_default();
            if !generation.contains(parent) {
                continue;
            }
            anyhow::ensure!(vm["byGuest"] == true, "{vm}");
            anyhow::ensure!(tree.out.contains(name), "{name} is not in {}", tree.out);
            // The exit code is the number of machines below this one, plus one.
            let below: u32 = (0..=LEVELS - level).map(|level| count.pow(level)).sum();
            assert_eq!(vm["ending"]["exitCode"], below, "{vm}");
            let answer = cluster.node(1).fp(&["vm", "wait", name, "--for", "exit"])?;
            assert_eq!(answer.code, i32::try_from(below)?);
            next.insert(name.clone());
        }
        assert_eq!(next.len(), count.pow(level) as usize, "{next:?}");
        generation = next;
    }

    // Forks beyond the limit are refused, and all forks of a VM without `--allow-self-fork`.
    let wanted = format!("{} more", all + 1);
    for (vm, number, words) in [
        ("p", all + 1, [most.as_str(), wanted.as_str()]),
        ("plain", 1, ["plain", "--allow-self-fork"]),
    ] {
        let argv = ["fpguest", "fork", "-n", &number.to_string()];
        let output = exec_with(&cluster, 1, vm, &[], &argv, b"")?;
        let problem = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{problem}");
        assert_eq!(output.stdout, b"");
        for word in words {
            anyhow::ensure!(problem.contains(word), "{word:?} is not in {problem}");
        }
    }
    assert_eq!(vms(&cluster)?.len(), 2 + all as usize);
    Ok(())
}

/// A server that guests call when they wait for their forks.
struct Ear(TcpListener);

impl Ear {
    fn new() -> anyhow::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        listener.set_nonblocking(true)?;
        Ok(Self(listener))
    }

    fn port(&self) -> anyhow::Result<u16> {
        Ok(self.0.local_addr()?.port())
    }

    /// Waits until a guest sends the word `wanted`. Ignores other words: children repeat the words of their parent.
    fn hear(&self, wanted: &str) -> anyhow::Result<()> {
        wait_for(&format!("a guest to send {wanted:?}"), TIMEOUT, || {
            let mut connection = match self.0.accept() {
                Ok((connection, _)) => connection,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(None),
                Err(error) => return Err(error.into()),
            };
            connection.set_nonblocking(false)?;
            connection.set_read_timeout(Some(TIMEOUT))?;
            let mut word = String::new();
            match BufReader::new(&mut connection).read_line(&mut word) {
                Ok(_) => Ok((word.trim() == wanted).then_some(())),
                // A child has connected, and was deleted before it could send its word.
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => Ok(None),
                Err(error) => Err(error.into()),
            }
        })
    }
}

/// Returns the lines that a guest's program was answered. The last line is its exit code.
fn answer(cluster: &Cluster, vm: &str) -> anyhow::Result<Vec<String>> {
    let read = "until [ -s /run/answer ]; do sleep 0.1; done; cat /run/answer";
    let limit = ["--timeout", "60s"];
    let output = exec_with(cluster, 1, vm, &limit, &["sh", "-c", read], b"")?;
    anyhow::ensure!(output.status.success(), "no answer in {vm}: {output:?}");
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(text.lines().map(str::to_owned).collect())
}

/// Checks that the program got one answer in the parent, which lists all children that the guest made, and one in each
/// child. Then deletes the children.
fn one_set(cluster: &Cluster, count: usize) -> anyhow::Result<()> {
    let mut reported = answer(cluster, "p")?;
    assert_eq!(reported.pop().as_deref(), Some("code 0"), "{reported:?}");
    let reported: BTreeSet<String> = reported.into_iter().collect();
    let made: BTreeMap<String, Value> = vms(cluster)?
        .into_iter()
        .filter(|(_, vm)| vm["byGuest"] == true)
        .collect();
    let names: BTreeSet<String> = made.keys().cloned().collect();
    assert_eq!((&reported, reported.len()), (&names, count));
    for (name, vm) in &made {
        assert_eq!(
            answer(cluster, name)?,
            [format!("0 {}", vm["index"]), "code 0".to_owned()]
        );
    }
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let remove = [&["vm", "rm", "--force"], &names[..]].concat();
    cluster.node(1).fp(&remove)?.success()
}

#[test]
fn a_program_waiting_for_its_fork_gets_one_answer() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_guests(3)?;
    boot(
        &cluster,
        1,
        &[(
            "p",
            &["--node", "node2", "--allow-self-fork", "3", "--egress=all"],
        )],
    )?;
    put_script(&cluster, 1, "p", "/root/asker", ASKER)?;
    let ear = Ear::new()?;
    let port = ear.port()?;
    let ask = |word: &str| format!("/root/asker {port} 2 {word} >/dev/null 2>&1 </dev/null");

    // Kill the host's agent at various moments of the request. The guest repeats the request, which must not fork
    // again.
    for delay in [0, 40, 120, 300] {
        let word = format!("after-{delay}");
        let asks = format!("rm -f /run/answer; setsid {} &", ask(&word));
        shell(&cluster, 1, "p", &asks)?;
        ear.hear(&word)?;
        // This does not wait for an event: the delays cover different moments of the request.
        thread::sleep(Duration::from_millis(delay));
        restart(&mut cluster)?;
        one_set(&cluster, 2)
            .with_context(|| format!("agent killed {delay} ms after the request"))?;
    }

    // The guest sends its request while no agent runs. Before the agent is back, a user forks the same VM. The user's
    // fork does not belong to the guest's request, so the program in it must get an error. The guest begins when it can
    // connect to a port of the host.
    let begin = free_port()?;
    let asks = format!(
        "until echo | busybox nc 10.0.2.2 {begin}; do sleep 0.1; done; exec {}",
        ask("alone")
    );
    let script = format!("rm -f /run/answer; setsid sh -c '{asks}' >/dev/null 2>&1 </dev/null &");
    shell(&cluster, 1, "p", &script)?;
    cluster.node_mut(2).kill()?;
    let listener = TcpListener::bind(("127.0.0.1", begin))?;
    listener.set_nonblocking(true)?;
    wait_for("the guest to connect", TIMEOUT, || {
        match listener.accept() {
            Ok(_) => Ok(Some(())),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            Err(error) => Err(error.into()),
        }
    })?;
    ear.hear("alone")?;
    let address = cluster.node(1).address();
    let other =
        thread::spawn(move || fpagent::run(Some(&address), &["fork", "p", "--name", "other"]));
    wait_for("the user's fork to be requested", TIMEOUT, || {
        let open = items(&cluster, "op")?
            .iter()
            .any(|one| one["state"] == "open");
        Ok(open.then_some(()))
    })?;
    restart(&mut cluster)?;
    let other = other
        .join()
        .map_err(|_| anyhow::anyhow!("the client panicked"))?;
    other?.success()?;
    one_set(&cluster, 2)?;
    let reported = answer(&cluster, "other")?;
    assert_eq!(
        reported.last().map(String::as_str),
        Some("code 1"),
        "{reported:?}"
    );
    anyhow::ensure!(reported[0].contains("forked"), "{reported:?}");
    assert_eq!(vms(&cluster)?.len(), 2);
    Ok(())
}

fn restart(cluster: &mut Cluster) -> anyhow::Result<()> {
    let agent = cluster.node_mut(2);
    agent.kill()?;
    agent.start()?;
    agent.wait_answers()
}

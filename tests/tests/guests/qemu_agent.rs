//! Images with QEMU's guest agent instead of this project's: programs, files and the clock in a real Debian.

use std::{
    fs,
    io::{BufRead as _, BufReader, ErrorKind, Write as _},
    net::{Shutdown, TcpListener},
    os::unix::fs::PermissionsExt as _,
    path::Path,
    thread,
    time::Duration,
};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    guests::{clock_within, exec, exec_with, ready, shell},
    image::Image,
    wait_for,
};

/// Maximum difference between the clocks of guest and host, in seconds.
const CLOCK: f64 = 0.05;
/// Size of the copied file.
const BYTES: usize = 3 << 20;

/// Sets up the network card, which this project's agent would do, then runs the program in its arguments.
const WITH_NETWORK: &str = "
card=$(basename /sys/class/net/e*)
ip link set \"$card\" up
ip address replace 10.0.2.15/24 dev \"$card\"
exec \"$@\"
";

/// Connects to a port on the host's loopback address, and answers each line with the guest's time.
const CLOCK_SERVICE: &str = "
import socket, sys, time
host = socket.create_connection(('10.0.2.2', int(sys.argv[1]))).makefile('rw')
for line in host:
    print(time.time(), file=host, flush=True)
";

/// Compares the guest's clock with the host's over a connection of the guest. QEMU's agent only answers after a program
/// has ended, which is too slow to measure a clock.
fn clock_is_right(cluster: &Cluster, vm: &str) -> anyhow::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    listener.set_nonblocking(true)?;
    let port = listener.local_addr()?.port().to_string();
    thread::scope(|scope| {
        let program = ["python3", "-c", CLOCK_SERVICE, &port];
        let program = [&["sh", "-c", WITH_NETWORK, "sh"], &program[..]].concat();
        let service = scope.spawn(move || exec(cluster, 1, vm, &program));
        let accepted = wait_for("the guest to connect", TIMEOUT, || {
            match listener.accept() {
                Ok((guest, _)) => Ok(Some(guest)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    anyhow::ensure!(!service.is_finished(), "the program in the guest ended");
                    Ok(None)
                }
                Err(error) => Err(error.into()),
            }
        });
        let guest = match accepted {
            Ok(guest) => guest,
            // The program's own error says more.
            Err(error) => {
                let ended = service.join();
                return Err(error.context(format!("{ended:?}")));
            }
        };
        guest.set_nonblocking(false)?;
        guest.set_read_timeout(Some(TIMEOUT))?;
        let mut answers = BufReader::new(&guest);
        let measured = clock_within(vm, CLOCK, || {
            (&guest).write_all(b"\n")?;
            let mut time = String::new();
            answers.read_line(&mut time)?;
            Ok(time.trim().parse()?)
        });
        // Ends the program in the guest.
        guest.shutdown(Shutdown::Both)?;
        let ended = service.join();
        measured?;
        ended
            .map_err(|_| anyhow::anyhow!("the client panicked"))?
            .map(drop)
    })
}

#[test]
fn programs_files_and_clock_work_with_qemus_agent() -> anyhow::Result<()> {
    let cluster = Cluster::start(3)?;
    let mut import = vec!["image", "import", "debian", "--guest-agent", "qemu"];
    let options = Image::Debian.import_options("fp.agent=off")?;
    import.extend(options.iter().map(String::as_str));
    cluster.node(1).fp(&import)?.success()?;
    let create = [
        "vm",
        "create",
        "v",
        "--image",
        "debian",
        "--egress=all",
        "--memory",
        "512M",
        "--node",
        "node2",
        "--wait",
        "--timeout",
        "5m",
    ];
    cluster.node(1).fp(&create)?.success()?;
    ready(&cluster, 3, "v")?;
    let shown = cluster.vm(1, "v")?;
    assert_eq!(shown["guest"]["agent"], "qemu", "{shown}");

    // Programs: input, output, errors, environment and exit code.
    let script = "cat; echo to errors >&2; echo $WORD; exit 7";
    let ran = exec_with(
        &cluster,
        3,
        "v",
        &["-e", "WORD=heard"],
        &["sh", "-c", script],
        b"in\n",
    )?;
    assert_eq!(ran.status.code(), Some(7), "{ran:?}");
    assert_eq!(
        (ran.stdout.as_slice(), ran.stderr.as_slice()),
        (&b"in\nheard\n"[..], &b"to errors\n"[..])
    );

    // Copy a file into a folder, to another name, and back.
    let folder = tempfile::tempdir()?;
    let (here, back) = (folder.path().join("a file"), folder.path().join("back"));
    let bytes: Vec<u8> = (0..BYTES).map(|at| (at * 7 + at / 251) as u8).collect();
    fs::write(&here, &bytes)?;
    fs::set_permissions(&here, fs::Permissions::from_mode(0o640))?;
    let text = |path: &Path| {
        path.to_str()
            .map(str::to_owned)
            .context("the path is not UTF-8")
    };
    for target in ["v:/root/", "v:/root/other"] {
        cluster
            .node(3)
            .fp(&["cp", &text(&here)?, target])?
            .success()?;
    }
    let listed = shell(
        &cluster,
        1,
        "v",
        "cd /root; stat -c '%n %a %s' *; cmp 'a file' other",
    )?;
    assert_eq!(listed, format!("a file 640 {BYTES}\nother 640 {BYTES}\n"));
    cluster
        .node(3)
        .fp(&["cp", "v:/root/other", &text(&back)?])?
        .success()?;
    assert!(fs::read(&back)? == bytes, "the file came back changed");
    assert_eq!(fs::metadata(&back)?.permissions().mode() & 0o777, 0o640);
    // Copy an empty file.
    let empty = folder.path().join("empty");
    fs::write(&empty, "")?;
    cluster
        .node(1)
        .fp(&["cp", &text(&empty)?, "v:/root/empty"])?
        .success()?;
    cluster
        .node(1)
        .fp(&["cp", "v:/root/empty", &text(&back)?])?
        .success()?;
    assert_eq!(fs::metadata(&back)?.len(), 0);
    // Unsupported or impossible copies are refused, and leave no partial files.
    for (copy, problem) in [
        (["cp", "v:/root", &text(&back)?], "one at a time"),
        (["cp", &text(folder.path())?, "v:/root/"], "one at a time"),
        (["cp", "v:/none", &text(&back)?], "No such file"),
        (["cp", &text(&here)?, "v:/none/"], "no such directory"),
        (["cp", &text(&here)?, "v:/none/x"], "No such file"),
    ] {
        let refused = cluster.node(1).fp(&copy)?;
        assert!(refused.err.contains(problem), "{copy:?}: {refused:?}");
        assert_ne!(refused.code, 0, "{copy:?}");
    }
    let left = shell(&cluster, 1, "v", "cd /root; ls -A | grep -c fpcp; :")?;
    assert_eq!(left, "0\n");

    // The clock is set after a pause, and in forks. Each fork answers for itself.
    cluster.node(2).fp(&["vm", "pause", "v"])?.success()?;
    // Pause long enough that a clock that is not set would fail the check.
    thread::sleep(Duration::from_secs_f64(4.0 * CLOCK));
    cluster.node(2).fp(&["vm", "resume", "v"])?.success()?;
    clock_is_right(&cluster, "v")?;
    shell(&cluster, 1, "v", "echo warm > /run/state")?;
    cluster
        .node(1)
        .fp(&["fork", "v", "-n", "2", "--name", "c"])?
        .success()?;
    for vm in ["c-1", "c-2", "v"] {
        ready(&cluster, 3, vm)?;
        assert_eq!(shell(&cluster, 3, vm, "cat /run/state")?, "warm\n");
        shell(&cluster, 1, vm, &format!("echo {vm} > /run/state"))?;
    }
    for vm in ["v", "c-2", "c-1"] {
        assert_eq!(shell(&cluster, 3, vm, "cat /run/state")?, format!("{vm}\n"));
        clock_is_right(&cluster, vm)?;
    }
    Ok(())
}

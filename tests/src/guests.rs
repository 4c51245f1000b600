//! Works in guests as a user does, with `fpagent exec` and `fpagent forward`.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    process::{Child, ChildStdin, Command, Output, Stdio},
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::{Duration, Instant},
};

use anyhow::Context as _;

use crate::{
    cluster::{Cluster, TIMEOUT},
    fpagent,
    image::Image,
    timeouts, wait_for,
};

/// Creates VMs from the image `guest` (see [`Cluster::with_guests`]) and waits until their guests are ready. Each VM
/// has its own options of `vm create`. The guests boot one after the other, so that a test keeps one processor busy.
pub fn boot(cluster: &Cluster, through: usize, vms: &[(&str, &[&str])]) -> anyhow::Result<()> {
    let memory = Image::of_guests()?.memory();
    for (name, options) in vms {
        let create = ["vm", "create", name, "--image", "guest", "--memory", memory];
        let create = [&create, *options].concat();
        cluster.node(through).fp(&create)?.success()?;
        ready(cluster, through, name)?;
    }
    Ok(())
}

/// Waits until a guest is ready.
pub fn ready(cluster: &Cluster, through: usize, vm: &str) -> anyhow::Result<()> {
    let wait = [
        "vm",
        "wait",
        vm,
        "--for",
        "ready",
        "--timeout",
        timeouts::READY,
    ];
    let answer = cluster.node(through).fp(&wait)?;
    answer
        .success()
        .with_context(|| format!("{vm} is not ready"))
}

/// Creates an `fpagent exec` command, without starting it.
fn command(
    cluster: &Cluster,
    through: usize,
    vm: &str,
    options: &[&str],
    argv: &[&str],
) -> Command {
    // If the tests run under `nohup`, the command would ignore SIGHUP too.
    let mut command = Command::new("env");
    command
        .arg("--default-signal=HUP")
        .arg(fpagent::binary())
        .args(["exec", vm])
        .args(options)
        .arg("--")
        .args(argv)
        .env("FPAGENT_ADDR", cluster.node(through).address())
        .env_remove("FPAGENT_CERTS");
    command
}

/// Runs a program in a guest and returns its output. Fails if the program's exit code is not 0, or if it runs longer
/// than [`TIMEOUT`].
pub fn exec(cluster: &Cluster, through: usize, vm: &str, argv: &[&str]) -> anyhow::Result<String> {
    let limit = format!("{}s", TIMEOUT.as_secs());
    let output = command(cluster, through, vm, &["--timeout", &limit], argv)
        .stdin(Stdio::null())
        .output()?;
    let out = String::from_utf8_lossy(&output.stdout).into_owned();
    anyhow::ensure!(
        output.status.success(),
        "{argv:?} in {vm}: {}: {out}{}",
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(out)
}

/// Runs a shell script in a guest and returns its output. Fails as [`exec`] does.
pub fn shell(cluster: &Cluster, through: usize, vm: &str, script: &str) -> anyhow::Result<String> {
    exec(cluster, through, vm, &["sh", "-c", script])
}

/// Runs a program in a guest with `input` as its standard input. Returns its output and exit code.
pub fn exec_with(
    cluster: &Cluster,
    through: usize,
    vm: &str,
    options: &[&str],
    argv: &[&str],
    input: &[u8],
) -> anyhow::Result<Output> {
    let options = [options, &["-i"]].concat();
    let mut child = command(cluster, through, vm, &options, argv)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let mut to = child.stdin.take().context("no input")?;
    thread::scope(|scope| {
        // Ignores errors, because the program may end without reading all of its input.
        scope.spawn(move || drop(to.write_all(input)));
        Ok(child.wait_with_output()?)
    })
}

/// Waits until a program in a guest sleeps in the kernel and no longer runs. `command` is the program's path with its
/// first arguments.
pub fn wait_still(cluster: &Cluster, vm: &str, command: &str) -> anyhow::Result<()> {
    let look = format!(
        "for pid in $(busybox ps -o pid,args | awk '{{ pid = $1; $1 = \"\"; \
         if (index($0 \" \", \" {command} \") == 1) print pid }}'); do
            grep -E '^State|ctxt' /proc/$pid/status
        done; :"
    );
    let (mut last, mut times) = (String::new(), 0);
    let still = wait_for(&format!("{command:?} to sleep"), TIMEOUT, || {
        let now = shell(cluster, 2, vm, &look)?;
        let same = now == last && now.contains("S (sleeping)");
        times = if same { times + 1 } else { 0 };
        last = now;
        // On a busy host, a program that is about to run may look asleep once or twice.
        Ok((times == 5).then_some(()))
    });
    still.with_context(|| last)
}

/// Writes an executable shell script to `path` in a guest.
pub fn put_script(
    cluster: &Cluster,
    through: usize,
    vm: &str,
    path: &str,
    script: &str,
) -> anyhow::Result<()> {
    let write = format!("cat >{path} && chmod 755 {path}");
    let text = format!("#!/bin/sh\n{script}\n");
    let output = exec_with(
        cluster,
        through,
        vm,
        &[],
        &["sh", "-c", &write],
        text.as_bytes(),
    )?;
    anyhow::ensure!(output.status.success(), "{path}: {output:?}");
    Ok(())
}

/// A program that runs in a guest and exchanges lines with the test. Dropping this value ends the program.
#[derive(Debug)]
pub struct Program {
    child: Child,
    input: Option<ChildStdin>,
    lines: mpsc::Receiver<String>,
}

impl Program {
    /// Starts a program. `options` are options of `fpagent exec`, in addition to `-i`.
    pub fn start(
        cluster: &Cluster,
        through: usize,
        vm: &str,
        options: &[&str],
        argv: &[&str],
    ) -> anyhow::Result<Self> {
        let options = [options, &["-i"]].concat();
        let mut child = command(cluster, through, vm, &options, argv)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        let out = child.stdout.take().context("no output")?;
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || {
            for line in BufReader::new(out).lines() {
                let Ok(line) = line else { return };
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        Ok(Self {
            input: child.stdin.take(),
            child,
            lines,
        })
    }

    /// Process id of `fpagent exec`.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends a line to the program.
    pub fn say(&mut self, line: &str) -> anyhow::Result<()> {
        let input = self
            .input
            .as_mut()
            .context("the program's input is closed")?;
        input.write_all(format!("{line}\n").as_bytes())?;
        Ok(input.flush()?)
    }

    /// Closes the program's standard input.
    pub fn close_input(&mut self) {
        drop(self.input.take());
    }

    /// Returns the program's next line of output; `None` at the end of the output.
    pub fn next_line(&self) -> anyhow::Result<Option<String>> {
        match self.lines.recv_timeout(TIMEOUT) {
            Ok(line) => Ok(Some(line)),
            Err(RecvTimeoutError::Disconnected) => Ok(None),
            Err(RecvTimeoutError::Timeout) => anyhow::bail!("the program printed no line in time"),
        }
    }

    /// Returns the program's next line of output. Fails at the end of the output.
    pub fn line(&self) -> anyhow::Result<String> {
        self.next_line()?.context("the program's output ended")
    }

    /// Closes the program's input and waits until it ends. Returns its exit code and its standard error.
    pub fn end(mut self) -> anyhow::Result<(Option<i32>, String)> {
        self.close_input();
        let mut problems = String::new();
        let mut errors = self.child.stderr.take().context("no errors")?;
        errors.read_to_string(&mut problems)?;
        Ok((self.child.wait()?.code(), problems))
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // The process may have ended by itself.
        let _ended = self.child.kill();
        let _reaped = self.child.wait();
    }
}

/// A running `fpagent forward` to one port of a guest.
#[derive(Debug)]
pub struct Forward {
    child: Child,
    /// Address on this host that is forwarded.
    pub address: SocketAddr,
}

impl Forward {
    /// Starts `fpagent forward` through the node `through`, on any free port of this host.
    pub fn start(cluster: &Cluster, through: usize, vm: &str, port: u16) -> anyhow::Result<Self> {
        let mut child = Command::new(fpagent::binary())
            .args(["forward", vm, &format!("0:{port}")])
            .env("FPAGENT_ADDR", cluster.node(through).address())
            .env_remove("FPAGENT_CERTS")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()?;
        let out = child.stdout.take().context("no output")?;
        let mut line = String::new();
        BufReader::new(out).read_line(&mut line)?;
        let address = line.split_whitespace().nth(1);
        let address = address.and_then(|address| address.parse().ok());
        let Some(address) = address else {
            child.kill()?;
            child.wait()?;
            anyhow::bail!("fpagent forward did not print its address: {line:?}");
        };
        Ok(Self { child, address })
    }

    /// Connects to the guest's port.
    pub fn connect(&self) -> anyhow::Result<TcpStream> {
        connect(self.address)
    }
}

impl Drop for Forward {
    fn drop(&mut self) {
        // The process may have ended by itself.
        let _ended = self.child.kill();
        let _reaped = self.child.wait();
    }
}

/// Connects to an address. Reads and writes on the connection have a time limit.
pub fn connect(address: SocketAddr) -> anyhow::Result<TcpStream> {
    let connection = TcpStream::connect(address)?;
    connection.set_nodelay(true)?;
    connection.set_read_timeout(Some(TIMEOUT))?;
    connection.set_write_timeout(Some(TIMEOUT))?;
    Ok(connection)
}

/// Opens a connection and reads everything until the other side closes it.
pub fn read_all(address: SocketAddr) -> anyhow::Result<String> {
    let mut text = String::new();
    connect(address)?.read_to_string(&mut text)?;
    Ok(text)
}

/// Returns the address of a VM's published port, as the node `through` reports it.
pub fn published(
    cluster: &Cluster,
    through: usize,
    vm: &str,
    port: u16,
) -> anyhow::Result<SocketAddr> {
    let shown = cluster.vm(through, vm)?;
    let ports = shown["ports"].as_array().context("no ports")?;
    let found = ports.iter().find(|one| one["guestPort"] == port);
    let found = found.with_context(|| format!("{vm} has no port {port}: {}", shown["ports"]))?;
    let host = found["address"].as_str().context("no address")?;
    let number = found["port"].as_u64().context("no port")?;
    Ok(format!("{host}:{number}").parse()?)
}

/// A shell script that prints the current time in seconds, with fractions, for each line of input. In the tiny image,
/// `date` does not support fractions, and `adjtimex` is used instead.
const CLOCK: &str = r#"
show() { date +%s.%N; }
case $(date +%N) in
    *N) show() { adjtimex | awk '/tv_sec/ { s = $NF } /tv_usec/ { printf "%d.%06d\n", s, $NF }'; } ;;
esac
while read -r word; do show; done
"#;

/// Returns bounds of the difference between a guest's clock and this host's, in seconds. See [`clock_within`].
pub fn clock_offset(
    cluster: &Cluster,
    through: usize,
    vm: &str,
    most: f64,
) -> anyhow::Result<(f64, f64)> {
    // One program answers all queries, because starting a program takes longer than a query.
    let asked = ["sh", "-c", CLOCK];
    let mut clock = Program::start(cluster, through, vm, &[], &asked)?;
    clock_within(vm, most, || {
        clock.say("look")?;
        Ok(clock.line()?.trim().parse()?)
    })
}

/// Time limit for measuring a clock. Answers are slow when a hundred guests share two processors.
const SAMPLES: Duration = Duration::from_secs(300);

/// Measures the difference between a clock and this host's clock, and returns its lower and upper bound in seconds.
/// `look` reads the clock. Repeats this until the difference is known to be at most `most` in either direction. Fails
/// if the difference is larger.
pub fn clock_within(
    vm: &str,
    most: f64,
    mut look: impl FnMut() -> anyhow::Result<f64>,
) -> anyhow::Result<(f64, f64)> {
    let (mut least, mut greatest) = (f64::NEG_INFINITY, f64::INFINITY);
    let begun = Instant::now();
    loop {
        // The guest's clock was read between `before` and `after`, which gives both bounds. The bounds of all readings
        // hold at the same time, so the closest ones are kept.
        let before = host_clock()?;
        let guest = look()?;
        let after = host_clock()?;
        least = least.max(guest - after);
        greatest = greatest.min(guest - before);
        anyhow::ensure!(
            least <= most && greatest >= -most,
            "the clock of {vm} is off by {least} to {greatest} s"
        );
        if least >= -most && greatest <= most {
            return Ok((least, greatest));
        }
        anyhow::ensure!(
            begun.elapsed() < SAMPLES,
            "the clock of {vm} could not be measured exactly enough: it is off by {least} to {greatest} s"
        );
    }
}

fn host_clock() -> anyhow::Result<f64> {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?;
    Ok(now.as_secs_f64())
}

/// Returns a number from an environment variable, or `otherwise` if the variable is not set or not a number.
pub fn amount(variable: &str, otherwise: usize) -> usize {
    let set = std::env::var(variable).ok();
    set.and_then(|text| text.parse().ok()).unwrap_or(otherwise)
}

//! Checks that a limit on a rate is in force. Only the least duration of some work is checked, which a busy host
//! cannot break. `deploy/bench.sh rates` measures the rates.

use std::{
    io::{self, Read as _, Write as _},
    net::{TcpListener, TcpStream},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use rustix::net::{Shutdown, shutdown};

use crate::{
    cluster::{Cluster, TIMEOUT},
    guests::shell,
    wait_for,
};

/// The lowest byte rate, as an option's value.
pub const LOW_RATE: &str = "64K";
/// Bytes that take three seconds at [`LOW_RATE`].
pub const AMOUNT: usize = 192 << 10;
/// Three seconds, less what a limit allows as a burst.
const LEAST: Duration = Duration::from_millis(2500);

/// The port on which [`serve_in_guest`] sends [`AMOUNT`] bytes.
pub const SOURCE: u16 = 7001;
/// The port on which [`serve_in_guest`] counts what it receives.
pub const SINK: u16 = 7002;

fn is_slow(work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<bool> {
    let begun = Instant::now();
    work()?;
    Ok(begun.elapsed() >= LEAST)
}

/// Fails unless `work` takes the three seconds that its limit demands.
pub fn check_limited(what: &str, work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
    anyhow::ensure!(is_slow(work)?, "{what}: faster than the limit");
    Ok(())
}

/// Like [`check_limited`], for a limit that has just been changed.
pub fn wait_limited(what: &str, work: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
    wait_for(&format!("a limit on {what}"), TIMEOUT, || {
        Ok(is_slow(&work)?.then_some(()))
    })
}

/// Starts the servers on [`SOURCE`] and [`SINK`].
pub fn serve_in_guest(cluster: &Cluster, vm: &str) -> anyhow::Result<()> {
    let script = format!(
        "exec >/dev/null 2>&1 </dev/null
        setsid busybox nc -ll -p {SOURCE} -e head -c {AMOUNT} /dev/zero &
        setsid busybox nc -ll -p {SINK} -e wc -c &
        until [ $(busybox netstat -ltn | grep -cE ':({SOURCE}|{SINK}) ') = 2 ]; do sleep 0.1; done"
    );
    shell(cluster, 1, vm, &script).map(drop)
}

/// Runs a script that prints how many bytes it has transferred, which must be `bytes`.
pub fn transfer(cluster: &Cluster, vm: &str, script: &str, bytes: usize) -> anyhow::Result<()> {
    let count = shell(cluster, 1, vm, script)?;
    anyhow::ensure!(count.trim() == bytes.to_string(), "{script}: {count}");
    Ok(())
}

/// A server on this host. A client sends a number and any padding, and then receives that many bytes.
pub struct HostServer {
    listener: Arc<TcpListener>,
    port: u16,
}

impl HostServer {
    pub fn start() -> io::Result<Self> {
        let listener = Arc::new(TcpListener::bind("127.0.0.1:0")?);
        let port = listener.local_addr()?.port();

        let accepting = Arc::clone(&listener);
        thread::spawn(move || {
            while let Ok((client, _)) = accepting.accept() {
                thread::spawn(|| answer(client));
            }
        });
        Ok(Self { listener, port })
    }

    /// Lets a guest send and then receive bytes, spread over four connections at once.
    pub fn exchange(
        &self,
        cluster: &Cluster,
        vm: &str,
        sent: usize,
        received: usize,
    ) -> anyhow::Result<()> {
        let script = format!(
            "for each in 1 2 3 4; do (printf {}; head -c {} /dev/zero) | busybox nc 10.0.2.2 {} & done | wc -c",
            received / 4,
            sent / 4,
            self.port
        );
        transfer(cluster, vm, &script, received)
    }
}

impl Drop for HostServer {
    fn drop(&mut self) {
        // Ends the thread that accepts.
        let _ended = shutdown(&*self.listener, Shutdown::Both);
    }
}

fn answer(mut client: TcpStream) -> anyhow::Result<()> {
    let mut request = String::new();
    client.read_to_string(&mut request)?;
    Ok(client.write_all(&vec![0; request.trim_end_matches('\0').parse()?])?)
}

//! Migrates a VM with QEMU itself, over a link of limited rate.

use std::{
    fs,
    io::{self, Read as _, Write as _},
    net::{Ipv4Addr, TcpListener, TcpStream},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
    thread::{sleep, spawn},
    time::{Duration, Instant},
};

use anyhow::Context as _;
use harness::cluster::TIMEOUT;
use serde_json::json;

use crate::{
    bare::{Bare, Qemu},
    figure::seconds_since,
};

/// Size of the pieces that the link passes on, in bytes.
const PIECE: usize = 16 << 10;
/// A tenth of QEMU's default, with which it would pause the guest much earlier than it has to.
const DOWNTIME_LIMIT_MS: u32 = 30;

/// Times since the start of the migration, in seconds.
pub struct Moved {
    /// Time until the guest prints something at the destination.
    pub printed: f64,
    /// Time until all memory is at the destination.
    pub whole: f64,
}

/// A guest that runs, and a process that waits for it.
struct Migration {
    from: Qemu,
    to: Qemu,
    /// The guest's output at the destination.
    console: PathBuf,
    uri: String,
}

impl Migration {
    fn prepare(
        bare: &Bare,
        stream: &Path,
        rate: u64,
        capabilities: &[&str],
    ) -> anyhow::Result<Self> {
        let mut from = bare.start()?;
        from.load(stream)?;
        from.ask("cont", json!({}))?;
        wait_printed(&bare.console())?;

        let receiver = bare.receiver()?;
        let mut to = receiver.start()?;
        let on: Vec<_> = capabilities
            .iter()
            .map(|name| json!({"capability": name, "state": true}))
            .collect();
        for side in [&mut from, &mut to] {
            side.ask("migrate-set-capabilities", json!({"capabilities": on}))?;
        }
        // QEMU does not limit the rate, so that only the link does.
        let unbounded = json!({"max-bandwidth": 1_u64 << 40, "max-postcopy-bandwidth": 0});
        from.ask("migrate-set-parameters", unbounded)?;

        let console = receiver.console();
        let socket = console.with_extension("migration");
        if socket.exists() {
            fs::remove_file(&socket)?;
        }
        to.ask(
            "migrate-incoming",
            json!({"uri": format!("unix:{}", socket.display())}),
        )?;
        let uri = format!("tcp:127.0.0.1:{}", link(socket, rate)?);
        Ok(Self {
            from,
            to,
            console,
            uri,
        })
    }
}

/// Like a fork onto another host, the guest runs at the destination before all its memory has arrived.
pub fn postcopy(bare: &Bare, stream: &Path, rate: u64) -> anyhow::Result<Moved> {
    let Migration {
        mut from,
        mut to,
        console,
        uri,
    } = Migration::prepare(bare, stream, rate, &["postcopy-ram", "postcopy-preempt"])?;

    let begun = Instant::now();
    from.ask("migrate", json!({"uri": uri}))?;
    until(&mut from, "query-migrate", &["active"])?;
    from.ask("migrate-start-postcopy", json!({}))?;
    until(&mut to, "query-status", &["running"])?;
    wait_printed(&console)?;
    let printed = seconds_since(begun);

    from.wait_migrated()?;
    Ok(Moved {
        printed,
        whole: seconds_since(begun),
    })
}

/// Returns the seconds for which an ordinary live migration pauses the guest.
pub fn precopy_downtime(bare: &Bare, stream: &Path, rate: u64) -> anyhow::Result<f64> {
    // With a return path, the downtime lasts until the destination has loaded the guest.
    let mut migration = Migration::prepare(bare, stream, rate, &["return-path"])?;
    let from = &mut migration.from;
    from.ask(
        "migrate-set-parameters",
        json!({"downtime-limit": DOWNTIME_LIMIT_MS}),
    )?;
    from.ask("migrate", json!({"uri": migration.uri}))?;
    from.wait_migrated()?;

    let downtime = from.ask("query-migrate", json!({}))?["downtime"].as_f64();
    Ok(downtime.context("QEMU reports no downtime")? / 1e3)
}

fn until(side: &mut Qemu, question: &str, statuses: &[&str]) -> anyhow::Result<()> {
    let begun = Instant::now();
    loop {
        let answer = side.ask(question, json!({}))?;
        let status = answer["status"].as_str().unwrap_or_default();
        if statuses.contains(&status) {
            return Ok(());
        }
        anyhow::ensure!(
            status != "failed" && begun.elapsed() < TIMEOUT,
            "{question}: {answer}"
        );
        sleep(Duration::from_micros(300));
    }
}

/// True if a guest has printed something.
pub fn printed(console: &Path) -> bool {
    fs::metadata(console).is_ok_and(|file| file.len() > 0)
}

fn wait_printed(console: &Path) -> anyhow::Result<()> {
    let begun = Instant::now();
    while !printed(console) {
        anyhow::ensure!(begun.elapsed() < TIMEOUT, "the guest prints nothing");
        sleep(Duration::from_micros(500));
    }
    Ok(())
}

/// Opens a port on this host that forwards connections to the socket `to`. All connections together pass at most `rate`
/// bytes per second; answers are not limited. The threads end with the connections.
fn link(to: PathBuf, rate: u64) -> anyhow::Result<u16> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let port = listener.local_addr()?.port();
    let free_at = Arc::new(Mutex::new(Instant::now()));
    spawn(move || -> io::Result<()> {
        // Postcopy opens two connections: one for the state and the memory sent in advance, and one for requested pages.
        for _ in 0..2 {
            let (there, _) = listener.accept()?;
            let back = UnixStream::connect(&to)?;
            there.set_nodelay(true)?;
            let (mut answers, mut asks) = (back.try_clone()?, there.try_clone()?);
            spawn(move || io::copy(&mut answers, &mut asks));
            let free_at = Arc::clone(&free_at);
            spawn(move || hold_back(there, back, rate, &free_at));
        }
        Ok(())
    });
    Ok(port)
}

fn hold_back(
    mut from: TcpStream,
    mut to: UnixStream,
    rate: u64,
    free_at: &Mutex<Instant>,
) -> io::Result<()> {
    let mut piece = vec![0; PIECE];
    loop {
        let length = from.read(&mut piece)?;
        if length == 0 {
            return to.shutdown(std::net::Shutdown::Write);
        }
        let passes_at = {
            let mut free_at = free_at.lock().unwrap_or_else(PoisonError::into_inner);
            *free_at = (*free_at).max(Instant::now())
                + Duration::from_secs_f64(length as f64 / rate as f64);
            *free_at
        };
        sleep(passes_at.saturating_duration_since(Instant::now()));
        to.write_all(piece.get(..length).unwrap_or_default())?;
    }
}

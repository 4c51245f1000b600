//! Creates a thousand forks on one host with one request, many more than the host has processors. They may be slow, but
//! none may be lost.

use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::net::UnixStream,
    path::PathBuf,
    thread::{self, sleep},
    time::{Duration, Instant},
};

use anyhow::Context as _;
use futures::{TryStreamExt as _, future::try_join_all};
use harness::wait_for;
use os::ksm::Ksm;
use proto::v1::{ConsoleRequest, ListVmsRequest, Vm, VmState, vm_service_client::VmServiceClient};
use qemu::{layout::Layout, names::VmName};
use serde_json::json;
use tokio_stream::wrappers::ReceiverStream;
use trust::tls::connect::{Target, channel};

use crate::{
    host,
    qmp::Session,
    report::{Row, Series},
    run::Bench,
    scenario::Guest,
};

/// Time limit for the request, and for the answers of all guests.
const TIMEOUT: Duration = Duration::from_secs(600);
/// Time until a booted guest has written its file cache to disk. Without this wait, all forks would write at the same
/// moment.
const SETTLED: Duration = Duration::from_secs(45);
/// Number of guests that are contacted over one connection. All guests are contacted at the same time.
const ASKED_TOGETHER: usize = 100;
/// Merging of memory is complete when it has saved less than this many bytes in several periods in a row.
const LITTLE: u64 = 64 << 20;
/// Duration of a period.
const WHILE: Duration = Duration::from_secs(30);
/// Number of periods in a row.
const STILL: u32 = 6;
/// Time limit for merging.
const MERGING: Duration = Duration::from_secs(600);

impl Bench {
    /// Creates this number of forks of one snapshot with one request. Measures the time until each guest has answered,
    /// and the memory per fork after identical pages were merged. Checks that nothing is lost or left over.
    pub fn many(&mut self, forks: u32) -> anyhow::Result<Vec<Row>> {
        let ksm = Ksm::of_host().context("this kernel cannot merge memory")?;
        let settings = ksm.settings()?;
        self.restart_holder(&[
            "--ready-forks",
            "0",
            "--merge-memory",
            "on",
            "--qemu-aslr",
            "off",
        ])?;
        self.boot("parent", Guest::Idle)?;
        sleep(SETTLED);
        self.fp(&["snapshot", "create", "parent", "s"])?;
        self.fp(&["vm", "pause", "parent"])?;
        sleep(Duration::from_secs(3));
        let before = Traces::of(self)?;
        let term = self.term()?;
        let free = host::available()?;

        let begun = Instant::now();
        let count = forks.to_string();
        let (_, names) = self.fork(self.other, &["@s", "-n", &count, "--timeout", "10m"])?;
        let running = begun.elapsed();
        anyhow::ensure!(
            names.len() == forks as usize,
            "{} forks of {forks}",
            names.len()
        );
        let socket = self.cluster.node(self.other).address();
        let socket = socket.strip_prefix("unix://").context("no socket")?;
        let runtime = tokio::runtime::Runtime::new()?;
        let _entered = runtime.enter();
        let connect = || {
            VmServiceClient::new(channel(Target::Unix(PathBuf::from(socket))))
                .max_decoding_message_size(64 << 20)
        };
        let service = connect();
        let paused = runtime.block_on(not_running(&service, &names))?;
        anyhow::ensure!(paused.is_empty(), "do not run: {paused:?}");
        runtime.block_on(all_answer(connect, &names))?;
        let answered = begun.elapsed();

        let mut listed = Vec::new();
        for _ in 0..10 {
            let begun = Instant::now();
            runtime.block_on(all_vms(&service))?;
            listed.push(begun.elapsed().as_secs_f64() * 1e3);
        }
        eprintln!(
            "    {} until all ran, {} until all had answered, vm ls in {listed:?} ms",
            running.as_secs_f64(),
            answered.as_secs_f64()
        );
        let unmerged = free.saturating_sub(host::available()?);
        let merged = merged(free)?;
        let agent = self.cluster.node(2).pid().context("no agent")?;
        let resident = host::resident(agent)?;
        let term_after = self.term()?;

        self.check_guests_run(forks)?;

        let begun = Instant::now();
        let all: Vec<&str> = names.iter().map(String::as_str).collect();
        self.fp(&[&["vm", "rm", "--force", "--timeout", "10m"], &all[..]].concat())?;
        let removed = begun.elapsed();
        let after = wait_for(
            "the forks' files and processes to be deleted",
            TIMEOUT,
            || {
                let after = Traces::of(self)?;
                Ok((after == before).then_some(()))
            },
        );
        after.with_context(|| {
            format!(
                "left over, {:?} before and {:?} now",
                before,
                Traces::of(self)
            )
        })?;
        sleep(Duration::from_secs(5));
        let back = free as i64 - host::available()? as i64;
        let holder = self.cluster.node_mut(2);
        holder.terminate()?;
        let restore_backup = ksm.settings()?;
        if restore_backup != settings {
            eprintln!("{}", holder.log_tail());
        }

        let per_fork = |bytes: u64| bytes as f64 / f64::from(1 << 20) / f64::from(forks);
        let row = |what: &str, figure: String| Row {
            what: format!("{forks} forks: {what}"),
            forks,
            note: figure,
            ..Row::default()
        };
        let seconds = |time: Duration| format!("{:.1} s", time.as_secs_f64());
        Ok(vec![
            Row {
                running_ms: Series::of(vec![running.as_secs_f64() * 1e3]),
                memory_mib: Some(per_fork(unmerged)),
                ..row(
                    "until the request was answered",
                    format!(
                        "all running by query-status; {} until each had said a word on its console",
                        seconds(answered)
                    ),
                )
            },
            Row {
                memory_mib: Some(per_fork(merged.least)),
                ..row(
                    "memory once merged",
                    format!(
                        "after {}; after {}, in which guests went on to take more, {:.1}",
                        seconds(merged.after),
                        seconds(merged.end),
                        per_fork(merged.last)
                    ),
                )
            },
            Row {
                running_ms: Series::of(listed),
                ..row("vm ls", "in place of request to running".to_owned())
            },
            row(
                "the agent's memory",
                format!(
                    "{} MiB; Raft term {term} before, {term_after} after",
                    resident >> 20
                ),
            ),
            row(
                "the host's settings for merging",
                if restore_backup == settings {
                    "put back".to_owned()
                } else {
                    format!("not put back: {restore_backup:?}, before {settings:?}")
                },
            ),
            row(
                "all removed",
                format!(
                    "{}; {} MiB less available than before",
                    seconds(removed),
                    back >> 20
                ),
            ),
        ])
    }

    /// Asks each QEMU process whether its guest runs. A QMP socket accepts one client at a time, so this stops the
    /// agent first. The agent must find all VMs when it starts again.
    fn check_guests_run(&mut self, forks: u32) -> anyhow::Result<()> {
        let holder = self.cluster.node_mut(2);
        holder.terminate()?;
        let layout = Layout::create(&holder.data, None)?;
        let names = fs::read_dir(layout.vms())?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect::<io::Result<Vec<String>>>()?;
        // Asks all processes at the same time, because each answer is slow while so many guests run.
        let stati = thread::scope(|scope| {
            let ask = |name: String| scope.spawn(|| status(&layout, name));
            let asked: Vec<_> = names.into_iter().map(ask).collect();
            let answers = asked.into_iter().map(|thread| thread.join());
            answers
                .map(|answer| answer.map_err(|_| anyhow::anyhow!("a thread panicked"))?)
                .collect::<anyhow::Result<Vec<String>>>()
        })?;
        let of = |wanted: &str| stati.iter().filter(|status| *status == wanted).count() as u32;
        // The parent is also paused.
        anyhow::ensure!(of("paused") <= 1, "paused: {}", of("paused"));
        let running = of("running");
        anyhow::ensure!(running == forks, "{running} of {forks} run");
        let holder = self.cluster.node_mut(2);
        holder.start()?;
        wait_for("the agent to find its VMs again", TIMEOUT, || {
            let listed = self.json(&["vm", "ls"])?;
            let items = listed["items"].as_array().context("no items")?;
            let there = items
                .iter()
                .filter(|vm| vm["state"] == "running" && vm["pid"] != 0);
            Ok((there.count() == forks as usize).then_some(()))
        })
    }

    fn term(&self) -> anyhow::Result<u64> {
        let status = self.json(&["status"])?;
        status["term"]
            .as_u64()
            .with_context(|| format!("no term in {status}"))
    }
}

/// Returns the state of a guest, as its QEMU process reports it.
fn status(layout: &Layout, name: String) -> anyhow::Result<String> {
    let socket = layout.vm(&VmName(name.clone())).socket("qmp")?;
    let mut session = Session::begin(UnixStream::connect(socket.path())?)?;
    let status = session.ask("query-status", json!({}))?;
    let word = status["status"].as_str();
    Ok(word
        .with_context(|| format!("{name}: {status}"))?
        .to_owned())
}

/// Files and processes of VMs on a host.
#[derive(Debug, PartialEq, Eq)]
struct Traces {
    processes: BTreeSet<u32>,
    files: BTreeSet<PathBuf>,
    vms: usize,
}

impl Traces {
    fn of(bench: &Bench) -> anyhow::Result<Self> {
        let mut files = BTreeSet::new();
        for folder in ["vms", "layers", "streams", "bases"] {
            for entry in fs::read_dir(bench.cluster.folder().join("node2").join(folder))? {
                files.insert(entry?.path());
            }
        }
        let listed = bench.json(&["vm", "ls"])?;
        Ok(Self {
            processes: bench.cluster.processes()?.into_iter().collect(),
            files,
            vms: listed["items"].as_array().map_or(0, Vec::len),
        })
    }
}

/// Lists all VMs with one call of the API.
pub async fn all_vms(service: &VmServiceClient) -> anyhow::Result<Vec<Vm>> {
    let parts = service.clone().list_vms(ListVmsRequest::default()).await?;
    let parts: Vec<_> = parts.into_inner().try_collect().await?;
    Ok(parts.into_iter().flat_map(|part| part.vms).collect())
}

/// Returns the names of the VMs that are not listed as running.
async fn not_running(service: &VmServiceClient, names: &[String]) -> anyhow::Result<Vec<String>> {
    let names: BTreeSet<&String> = names.iter().collect();
    let mut missing: BTreeSet<String> = names.iter().map(|name| (*name).clone()).collect();
    let listed = all_vms(service).await?;
    for vm in listed.iter().filter(|vm| names.contains(&vm.name)) {
        if vm.state() == VmState::Running {
            missing.remove(&vm.name);
        }
    }
    Ok(missing.into_iter().collect())
}

/// Checks that every guest's shell runs: it must print a random text on its console.
async fn all_answer(connect: impl Fn() -> VmServiceClient, names: &[String]) -> anyhow::Result<()> {
    let parts = names.chunks(ASKED_TOGETHER).map(|part| (connect(), part));
    let asked = parts.flat_map(|(service, part)| {
        part.iter().map(move |name| {
            let service = service.clone();
            async move {
                let answer = tokio::time::timeout(TIMEOUT, answer(service, name)).await;
                answer
                    .with_context(|| format!("{name} does not answer"))?
                    .with_context(|| format!("{name} cannot be asked"))
            }
        })
    });
    try_join_all(asked).await.map(drop)
}

async fn answer(mut service: VmServiceClient, vm: &str) -> anyhow::Result<()> {
    let mut nonce = [0; 8];
    io::Read::read_exact(&mut fs::File::open("/dev/urandom")?, &mut nonce)?;
    let nonce = format!("{:016x}", u64::from_ne_bytes(nonce));
    let (sender, inputs) = tokio::sync::mpsc::channel(2);
    // The typed command contains the text in two parts, so the terminal's echo of the command does not match.
    let (head, tail) = nonce.split_at(8);
    let first = ConsoleRequest {
        vm: vm.to_owned(),
        input: format!("echo {head}''{tail}\n").into(),
    };
    sender.send(first).await?;
    let mut outputs = service
        .console(ReceiverStream::new(inputs))
        .await?
        .into_inner();
    let mut seen = Vec::new();
    while let Some(part) = outputs.message().await? {
        seen.extend_from_slice(&part.output);
        if String::from_utf8_lossy(&seen).contains(&nonce) {
            return Ok(());
        }
    }
    anyhow::bail!(
        "the console was closed after the output {:?}",
        String::from_utf8_lossy(&seen)
    )
}

/// Memory of the host that the forks use during merging, in bytes: the least and the last value, with their times.
struct Merged {
    least: u64,
    after: Duration,
    last: u64,
    end: Duration,
}

/// Waits until merging saves little more. Guests that allocate memory at the same time can hide the savings.
fn merged(free: u64) -> anyhow::Result<Merged> {
    let begun = Instant::now();
    let mut still = 0;
    let mut merged = Merged {
        least: free.saturating_sub(host::available()?),
        after: Duration::ZERO,
        last: 0,
        end: Duration::ZERO,
    };
    while merged.end < MERGING && still < STILL {
        sleep(WHILE);
        merged.last = free.saturating_sub(host::available()?);
        merged.end = begun.elapsed();
        eprintln!("    {} MiB taken", merged.last >> 20);
        still = if merged.last + LITTLE < merged.least {
            0
        } else {
            still + 1
        };
        if merged.last < merged.least {
            (merged.least, merged.after) = (merged.last, merged.end);
        }
    }
    Ok(merged)
}

//! Measures from outside how long a guest is paused by a move, to compare this with the pause that is reported.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    ops::Range,
    os::unix::fs::FileExt as _,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    wait_for,
};

/// Processor time by thread, in nanoseconds. A thread is named by its process id and its thread id.
type ThreadTimes = BTreeMap<(u32, String), u64>;

/// Number of successive samples in which a thread must have run to count as the guest.
const STEADY: usize = 4;

/// Time limit for the new process to be seen running after the move.
const SEEN_WITHIN: Duration = Duration::from_secs(30);

/// The processor time of all threads, read at some moment between `begun` and `ended`.
struct Sample {
    begun: Instant,
    times: ThreadTimes,
    ended: Instant,
}

/// The samples so far.
pub(super) struct Samples(Vec<Sample>);

/// The time of a thread that has a CPU to itself grows only at the ticks of the kernel, which can be 10 ms apart.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);

fn sample(cluster: &Cluster) -> anyhow::Result<Sample> {
    Ok(Sample {
        begun: Instant::now(),
        times: thread_times(&cluster.processes()?),
        ended: Instant::now(),
    })
}

/// Samples until the guest in the process `pid` has been seen running. On a busy host, a move may end before that.
pub(super) fn observe_guest(cluster: &Cluster, pid: u32) -> anyhow::Result<Samples> {
    let begun = Instant::now();
    let mut samples = Vec::new();
    while begun.elapsed() < SEEN_WITHIN {
        samples.push(sample(cluster)?);
        if let Some(row) = samples.last_chunk::<{ STEADY + 1 }>() {
            let mut threads = row[0].times.keys().filter(|thread| thread.0 == pid);
            if threads.any(|thread| runs_steadily(row, thread)) {
                return Ok(Samples(samples));
            }
        }
        thread::sleep(SAMPLE_INTERVAL);
    }
    anyhow::bail!("the guest was not seen running before its move")
}

/// True if a thread has run between all successive samples.
fn runs_steadily(row: &[Sample], thread: &(u32, String)) -> bool {
    row.windows(2).all(
        |pair| match (pair[0].times.get(thread), pair[1].times.get(thread)) {
            (Some(before), Some(now)) => *now > before + 1_000_000,
            _ => false,
        },
    )
}

/// Goes on sampling the threads of all QEMU processes, until `done` is set and the guest was seen in its new process.
/// Returns [`pause_by_threads`].
pub(super) fn observe_pause(
    cluster: &Cluster,
    Samples(mut samples): Samples,
    old: u32,
    done: &AtomicBool,
) -> anyhow::Result<Duration> {
    let mut done_at = None;
    loop {
        samples.push(sample(cluster)?);
        if done.load(Ordering::Acquire) {
            let pause = pause_by_threads(&samples, old);
            if pause.is_ok() || done_at.get_or_insert_with(Instant::now).elapsed() > SEEN_WITHIN {
                return pause;
            }
        }
        thread::sleep(SAMPLE_INTERVAL);
    }
}

fn thread_times(pids: &[u32]) -> ThreadTimes {
    let mut all = BTreeMap::new();
    for pid in pids {
        let tasks = fs::read_dir(format!("/proc/{pid}/task"));
        for task in tasks.into_iter().flatten().flatten() {
            let stat = fs::read_to_string(task.path().join("schedstat")).unwrap_or_default();
            let time = stat.split(' ').next().and_then(|time| time.parse().ok());
            if let Some(time) = time {
                let thread = task.file_name().to_string_lossy().into_owned();
                all.insert((*pid, thread), time);
            }
        }
    }
    all
}

/// Returns an upper bound of the time for which a busy guest was paused between its old and its new process. On a busy
/// host there are few samples, and the bound is much longer than the pause. Uses the busiest thread of each process,
/// which is its virtual processor. `old` is the id of the old process.
fn pause_by_threads(samples: &[Sample], old: u32) -> anyhow::Result<Duration> {
    let spent = |is_old: bool| {
        let mut spent: BTreeMap<&(u32, String), u64> = BTreeMap::new();
        for pair in samples.windows(2) {
            // Skip the main thread, which works while it loads the guest's state.
            let all = pair[1].times.iter();
            for (thread, now) in all.filter(|((pid, thread), _)| *thread != pid.to_string()) {
                let before = pair[0].times.get(thread).unwrap_or(now);
                if (thread.0 == old) == is_old {
                    *spent.entry(thread).or_default() += now - before;
                }
            }
        }
        spent.into_iter().max_by_key(|(_, time)| *time)
    };
    let (from, to) = (spent(true), spent(false));
    let ((from, _), (to, _)) = (
        from.context("the old process has no samples")?,
        to.context("the new process has no samples")?,
    );
    // QEMU also uses these threads for a few milliseconds while it saves or loads the guest's state. The busy guest uses
    // them all the time.
    let ran = |thread| {
        let rows = samples.windows(STEADY + 1);
        rows.filter(move |row| runs_steadily(row, thread))
    };
    let last = ran(from)
        .next_back()
        .context("the old process did not run")?;
    let stopped = last[STEADY].begun;
    let mut later = ran(to).filter(|row| row[0].begun >= stopped);
    let first = later.next().context("the new process did not run")?;
    Ok(first[1].ended - last[STEADY - 1].begun)
}

/// Interval at which the guests print a mark on their consoles.
pub(super) const MARK_INTERVAL: Duration = Duration::from_millis(200);

/// The times of a guest's marks, by VM id and by index of the node whose console log has them.
pub(super) type Marks = BTreeMap<(String, usize), Vec<Instant>>;

/// Indexes of the node that the VMs leave, and of the nodes that they can move to.
pub(super) const OLD_NODE: Range<usize> = 0..1;
pub(super) const OTHER_NODES: Range<usize> = 1..3;

/// Records the marks on the consoles of VMs on all nodes until `done` is set. The guests print nothing else there.
pub(super) fn record_marks(
    cluster: &Cluster,
    ids: &[String],
    marks: &Mutex<Marks>,
    done: &AtomicBool,
) {
    let mut lengths = BTreeMap::new();
    let mut is_first = true;
    while !done.load(Ordering::Acquire) {
        for id in ids {
            for (number, agent) in cluster.agents.iter().enumerate() {
                let console = agent.data.join("vms").join(id).join("console.log");
                let Ok(length) = fs::metadata(&console).map(|found| found.len()) else {
                    continue;
                };
                let old_length = lengths.insert((id, number), length).unwrap_or(0);
                if old_length >= length || is_first {
                    continue;
                }
                let mut new = vec![0; (length - old_length) as usize];
                // The file may have been deleted in the meantime.
                let read =
                    File::open(&console).and_then(|log| log.read_exact_at(&mut new, old_length));
                if read.is_ok() && new.contains(&b'.') {
                    let mut marks = marks.lock().unwrap_or_else(PoisonError::into_inner);
                    let times = marks.entry((id.clone(), number)).or_default();
                    times.push(Instant::now());
                }
            }
        }
        is_first = false;
        thread::sleep(Duration::from_millis(4));
    }
}

/// Waits until each VM has printed a mark on one of `nodes`. On a busy host, the first mark can take seconds.
pub(super) fn wait_for_marks(
    marks: &Mutex<Marks>,
    ids: &[String],
    nodes: Range<usize>,
) -> anyhow::Result<()> {
    for id in ids {
        wait_for(&format!("{id} to print a mark"), TIMEOUT, || {
            let marks = marks.lock().unwrap_or_else(PoisonError::into_inner);
            let has_mark = |node| marks.contains_key(&(id.clone(), node));
            Ok(nodes.clone().any(has_mark).then_some(()))
        })?;
    }
    Ok(())
}

/// Returns how long a VM printed no mark while it moved from the first node to another. Fails if it printed a mark on
/// the old node after one on the new node.
pub(super) fn pause_by_marks(marks: &Marks, id: &str) -> anyhow::Result<Duration> {
    let times = |number| marks.get(&(id.to_owned(), number));
    let old =
        times(OLD_NODE.start).with_context(|| format!("{id} printed no mark on its old node"))?;
    let elsewhere: Vec<_> = OTHER_NODES.filter_map(times).collect();
    let [new] = elsewhere.as_slice() else {
        anyhow::bail!("{id} printed marks on {} other nodes", elsewhere.len());
    };
    let (last, first) = (old.last().context("none")?, new.first().context("none")?);
    anyhow::ensure!(last < first, "{id} printed marks on two nodes at once");
    // By the guest's own clock, which was paused with it, the two marks are one interval apart.
    Ok((*first - *last).saturating_sub(MARK_INTERVAL))
}

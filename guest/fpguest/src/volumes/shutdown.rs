//! Ends the client after SIGTERM. In a shutdown, all programs get that signal at once, and others may still save their work.

use std::{
    collections::BTreeSet,
    fs, io,
    mem::MaybeUninit,
    path::Path,
    process::exit,
    ptr,
    thread::sleep,
    time::{Duration, Instant},
};

use super::{
    client::Shared,
    volume::{Stale, Volume},
};

/// The client ends when no volume was used for this long.
const QUIET: Duration = Duration::from_secs(1);
/// How often mapped pages are written meanwhile.
const FLUSH_INTERVAL: Duration = Duration::from_millis(100);
/// The client ends after this time in any case.
const GRACE: Duration = Duration::from_secs(10);

fn terminate_signal() -> libc::sigset_t {
    let mut set = MaybeUninit::zeroed();
    // SAFETY: zeros are an empty set, and the signal's number is valid.
    unsafe {
        libc::sigaddset(set.as_mut_ptr(), libc::SIGTERM);
        set.assume_init()
    }
}

/// Moves this process out of the agent's service. systemd then ends it last, after all programs that may use a volume.
pub fn outlive_services() -> io::Result<()> {
    if !Path::new("/run/systemd/system").exists() {
        return Ok(());
    }
    // The hierarchy in which systemd tracks processes, in its three layouts.
    let roots =
        ["", "unified/", "systemd/"].map(|root| format!("/sys/fs/cgroup/{root}cgroup.procs"));
    let mut roots = roots.iter().filter(|root| Path::new(root).exists());
    roots.try_for_each(|root| fs::write(root, "0"))
}

/// Must be called before a thread is started.
pub fn block_signal() {
    // SAFETY: the set is initialized, and the old one is not asked for.
    unsafe { libc::pthread_sigmask(libc::SIG_BLOCK, &terminate_signal(), ptr::null_mut()) };
}

pub fn exit_when_asked(shared: &Shared) -> io::Result<()> {
    let mut signal = 0;
    // SAFETY: both pointers are valid during the call.
    unsafe { libc::sigwait(&terminate_signal(), &raw mut signal) };

    let begun = Instant::now();
    let mut used_at = begun;
    let mut events = shared.lock().events;
    while begun.elapsed() < GRACE && used_at.elapsed() < QUIET {
        let mut client = shared.lock();
        client.volumes.values_mut().for_each(write_through);
        if client.events != events || !client.volumes.values().all(Volume::is_unused) {
            used_at = Instant::now();
        }
        events = client.events;
        drop(client);
        sleep(FLUSH_INTERVAL);
    }
    exit(0)
}

/// A program that ignores SIGTERM is killed together with this process, which must then have nothing left to deliver.
fn write_through(volume: &mut Volume) {
    volume.is_ending = true;
    volume.connection.hurry();
    let mappable = volume
        .files
        .values()
        .filter(|open| open.is_writable && !open.is_direct);
    for file in mappable.map(|open| open.file).collect::<BTreeSet<_>>() {
        volume.purge(Stale::content(file), |_| ());
    }
}

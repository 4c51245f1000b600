//! What the programs of two Debian guests see of each other: closed files, mappings and locks.

use harness::cluster::Cluster;

use super::support::*;

#[test]
fn closed_files_mappings_and_locks_are_consistent_between_guests() -> anyhow::Result<()> {
    let cluster = with_python()?;
    within_one_guest(&cluster)?;
    dirty_pages_in_forks(&cluster)?;
    locks(&cluster)?;
    take_turns(&cluster)
}

fn within_one_guest(cluster: &Cluster) -> anyhow::Result<()> {
    let overwrite = r#"w = open("own", "wb", 0); w.write(b"old"); r = open("own", "rb", 0); r.read(); os.pwrite(w.fileno(), b"new", 0)"#;
    python(
        cluster,
        "a",
        &format!("{overwrite}; print(os.pread(r.fileno(), 9, 0))"),
        "b'new'",
    )?;

    // The second `open` reads the file ahead, before the write.
    let overtake = r#"w = open("small", "wb", 0); w.write(b"old"); os.fsync(w); r = open("small", "rb", 0); os.pwrite(w.fileno(), b"new", 0)"#;
    python(
        cluster,
        "a",
        &format!("{overtake}; print(r.read())"),
        "b'new'",
    )?;

    let connect = r#"x, y = (sqlite3.connect("db", isolation_level=None) for _ in "xy"); x.execute("pragma journal_mode=wal")"#;
    let query = r#"x.execute("create table t as select 7"); print(*y.execute("select * from t")); x.close(); y.close()"#;
    python(cluster, "a", &format!("{connect}; {query}"), "(7,)")?;

    let many =
        "cd /work; mkdir many; cd many; seq 1500 | xargs touch; ls | wc -l; cd ..; rm -r many";
    assert_eq!(sh(cluster, "a", many)?, "1500");
    Ok(())
}

/// Creates the guest `b`.
fn dirty_pages_in_forks(cluster: &Cluster) -> anyhow::Result<()> {
    let map = r#"f = open("mapped", "w+b", 0); f.write(b"zero"); os.fsync(f); m = mmap.mmap(f.fileno(), 4); m[:] = b"snap""#;
    python(cluster, "a", map, "")?;
    // A named snapshot would make the guest write the page first.
    run(cluster, "fork a --name b")?;
    run(cluster, "fork a --name late --paused")?;
    // The changed page is the parent's to write.
    python(
        cluster,
        "b",
        "print(m[:]); m.flush()",
        &format!("b'snap'\n{EIO}"),
    )?;

    python(cluster, "a", r#"m[:] = b"next"; m.flush()"#, "")?;
    run(cluster, "vm resume late")?;
    python(cluster, "late", "m.flush()", EIO)?;
    assert_eq!(download(cluster, "mapped")?, "next");
    run(cluster, "vm rm --force late")
}

fn locks(cluster: &Cluster) -> anyhow::Result<()> {
    python(
        cluster,
        "a",
        r#"fcntl.lockf(f, fcntl.LOCK_EX, 4); m[:] = b"lock""#,
        "",
    )?;
    python(
        cluster,
        "b",
        "fcntl.lockf(f, fcntl.LOCK_EX, 4, 4); fcntl.flock(f, fcntl.LOCK_EX)",
        "",
    )?;
    let wait = "signal.signal(signal.SIGALRM, signal.default_int_handler); signal.alarm(1); fcntl.lockf(f, fcntl.LOCK_SH, 4)";
    python(cluster, "b", wait, "KeyboardInterrupt()")?;

    python(cluster, "a", "fcntl.lockf(f, fcntl.LOCK_UN)", "")?;
    python(
        cluster,
        "b",
        "fcntl.lockf(f, fcntl.LOCK_SH, 4); print(m[:])",
        "b'lock'",
    )?;

    assert_eq!(
        sh(cluster, "a", "timeout 1 flock /work/mapped true || echo $?")?,
        "124"
    );
    start_script(cluster, "a", "waiter", "flock /work/mapped echo acquired")?;
    python(cluster, "b", "m.close(); f.close()", "")?;
    wait_output(cluster, "a", "cat /tmp/waiter.log", "acquired")
}

/// The guests answer each other faster than any cache expires.
fn take_turns(cluster: &Cluster) -> anyhow::Result<()> {
    upload(cluster, "turns.py", include_str!("turns.py"))?.success()?;
    start_script(cluster, "a", "turns", "cd /work; python3 turns.py write")?;
    assert_eq!(
        sh(cluster, "b", "cd /work; python3 turns.py check")?,
        "current"
    );
    Ok(())
}

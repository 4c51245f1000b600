//! Two guests that write one file either both keep their data, or one of them gets an error.

use harness::cluster::Cluster;

use super::support::*;

fn assert_cannot_write(cluster: &Cluster, vm: &str) -> anyhow::Result<()> {
    let output = hold(cluster, vm, "echo damage | cat >&3 || true")?;
    anyhow::ensure!(
        output.contains("Input/output error"),
        "{vm} has written: {output}"
    );
    Ok(())
}

#[test]
fn an_inherited_position_never_overwrites_what_another_guest_wrote() -> anyhow::Result<()> {
    let cluster = Cluster::with_image(1)?;
    run(&cluster, "volume create work")?;
    boot(&cluster, "a", "--egress none")?;
    hold(&cluster, "a", "exec 3>/work/log; echo before >&3")?;
    run(&cluster, "snapshot create a earlier")?;

    // A guest that is alone with an unchanged file continues.
    run(&cluster, "vm reset a --to @earlier")?;
    hold(&cluster, "a", "echo reset >&3")?;

    run(&cluster, "fork a --name b")?;
    assert_cannot_write(&cluster, "b")?;
    hold(&cluster, "a", "echo parent >&3; exec 3>&-")?;
    assert_cannot_write(&cluster, "b")?;
    hold(&cluster, "b", "fptest flock <&3")?;
    assert_cannot_write(&cluster, "b")?;

    run(&cluster, "vm rm --force b")?;
    run(&cluster, "vm reset a --to @earlier")?;
    assert_cannot_write(&cluster, "a")?;
    assert_eq!(download(&cluster, "log")?, "before\nreset\nparent\n");
    Ok(())
}

#[test]
fn databases_mappings_and_appends_of_two_guests_lose_nothing_unnoticed() -> anyhow::Result<()> {
    let cluster = with_python()?;
    forked_database(&cluster)?;
    one_page(&cluster)?;
    lock_file(&cluster)?;
    appends(&cluster)?;
    unsaved_data(&cluster)
}

/// Creates the guest `b`.
fn forked_database(cluster: &Cluster) -> anyhow::Result<()> {
    let connect = r#"db = sqlite3.connect("db", isolation_level=None)"#;
    let insert = |who| format!(r#"db.execute("insert into t values ({who})")"#);
    let refused = "OperationalError('locking protocol')";
    let create = r#"db.executescript("pragma journal_mode=wal; create table t (who)")"#;
    python(
        cluster,
        "a",
        &format!("{connect}; {create}; {}", insert(1)),
        "",
    )?;
    run(cluster, "fork a --name b")?;

    // Neither the inherited connection works in the fork, nor a new one.
    python(cluster, "b", &insert(0), refused)?;
    python(cluster, "a", &insert(2), "")?;
    python(
        cluster,
        "b",
        &format!("db.close(); {connect}; {}", insert(0)),
        refused,
    )?;

    // The fork has read the database by now, and must notice this checkpoint.
    let checkpoint = r#"db.execute("pragma wal_checkpoint(truncate)"); db.close()"#;
    python(cluster, "a", &format!("{}; {checkpoint}", insert(3)), "")?;
    python(cluster, "b", &format!("{}; db.close()", insert(4)), "")?;
    let check = r#"print(*db.execute("select * from t"), *db.execute("pragma integrity_check")); db.close()"#;
    python(
        cluster,
        "a",
        &format!("{connect}; {check}"),
        "(1,) (2,) (3,) (4,) ('ok',)",
    )
}

fn one_page(cluster: &Cluster) -> anyhow::Result<()> {
    upload(cluster, "pages", &".".repeat(8192))?.success()?;
    for vm in ["a", "b"] {
        python(
            cluster,
            vm,
            r#"f = open("pages", "r+b", 0); m = mmap.mmap(f.fileno(), 0); m[:]"#,
            "",
        )?;
    }

    python(cluster, "a", r#"m[:1] = b"a"; m.flush()"#, "")?;
    python(cluster, "b", r#"m[-1:] = b"b"; m.flush()"#, "")?;
    python(cluster, "b", r#"m[1:2] = b"b"; m.flush()"#, EIO)?;
    assert_eq!(
        download(cluster, "pages")?,
        format!("a{}b", ".".repeat(8190))
    );

    // A conflict spares the neighbouring page. Python ignores an error in the mapping's close, so the file's must fail.
    python(
        cluster,
        "b",
        r#"m[2:3] = b"b"; m[-2:] = b"cc"; m.close(); f.close()"#,
        EIO,
    )?;
    assert_eq!(
        download(cluster, "pages")?,
        format!("a{}cc", ".".repeat(8189))
    );
    Ok(())
}

/// The lock is on another file than the counter, and both stay open.
fn lock_file(cluster: &Cluster) -> anyhow::Result<()> {
    upload(cluster, "counter", "0")?.success()?;
    let count = r#"fcntl.flock(l, fcntl.LOCK_EX); os.pwrite(c, b"%d" % (int(os.pread(c, 1, 0)) + 1), 0); fcntl.flock(l, fcntl.LOCK_UN)"#;
    for vm in ["a", "b"] {
        python(
            cluster,
            vm,
            r#"l = open("lock", "w"); c = os.open("counter", os.O_RDWR)"#,
            "",
        )?;
    }
    for vm in ["a", "b", "a", "b"] {
        python(cluster, vm, count, "")?;
    }
    assert_eq!(download(cluster, "counter")?, "4");
    Ok(())
}

/// Most records cross the end of a page, and the file is also open for reading.
fn appends(cluster: &Cluster) -> anyhow::Result<()> {
    let append = r#"cd /work; exec python3 -c '
import os, time
log = open("log", "a+b", 0)
me = os.uname().nodename
open(me, "w").close()
while not (os.path.exists("a") and os.path.exists("b")):
    time.sleep(0.01)
for _ in range(200):
    log.write(me.encode() * 3000 + b"\n")
print("appended")'"#;
    for vm in ["a", "b"] {
        start_script(cluster, vm, "append", append)?;
    }
    for vm in ["a", "b"] {
        wait_output(cluster, vm, "cat /tmp/append.log", "appended")?;
    }

    let log = download(cluster, "log")?;
    for vm in ["a", "b"] {
        let record = vm.repeat(3000);
        assert_eq!(log.lines().filter(|line| *line == record).count(), 200);
    }
    Ok(())
}

/// The program neither syncs nor closes its files.
fn unsaved_data(cluster: &Cluster) -> anyhow::Result<()> {
    let open = r#"w = open("written", "wb", 0); f = open("mapped", "w+b", 0); f.truncate(4); m = mmap.mmap(f.fileno(), 0)"#;
    python(
        cluster,
        "a",
        &format!("{open}; signal.signal(signal.SIGTERM, signal.SIG_IGN)"),
        "",
    )?;
    let changes = [
        "snapshot create a unsaved",
        "fork a --name c",
        "vm suspend a",
        "vm stop a",
    ];
    for (index, change) in changes.into_iter().enumerate() {
        python(
            cluster,
            "a",
            &format!(r#"w.write(b"{index}"); m[{index}] = ord("{index}")"#),
            "",
        )?;
        run(cluster, change)?;
        if change == "vm suspend a" {
            run(cluster, "vm stop c")?;
            run(cluster, "vm resume a")?;
        }
    }

    assert_eq!(download(cluster, "written")?, "0123");
    assert_eq!(download(cluster, "mapped")?, "0123");
    Ok(())
}

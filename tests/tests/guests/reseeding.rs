//! Forks draw their own random numbers, as `docs/random-numbers.md` says.
//!
//! `FP_FORKS` sets the number of forks (default 3).

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

use anyhow::{Context as _, ensure};
use harness::{
    cluster::{Cluster, TIMEOUT},
    containers::{image, save, script},
    guests::{Program, amount, ready, shell},
    repository, wait_for,
};
use serde_json::json;

const PROGRAMS: &str = "tests/tests/guests/reseeding";
/// Starts the programs as users do: under `sudo`, without an environment, and as a service.
const START: &str = "cd /reseeding; exec >/tmp/log 2>&1
    sudo -u nobody python3 -X dev draw.py 7001 --env dev & env -i /usr/bin/python3 draw.py 7002 seeded &
    until systemd-run -p PrivateDevices=yes node --no-addons --heapsnapshot-signal=SIGUSR2 /reseeding/draw.mjs 7003 --run-id 7 --retry-policy=none; do sleep 1; done";
const DRAW: &str = "echo /dev/hwrng $(head -c 8 /dev/hwrng | od -An -tx8); echo /dev/urandom $(head -c 8 /dev/urandom | od -An -tx8)
    for port in 7001 7002 7003; do bash -c \"cat </dev/tcp/127.0.0.1/$port\" || exit; done";

fn fp(cluster: &Cluster, words: &str) -> anyhow::Result<()> {
    let answer = cluster.node(1).fp(&words.split(' ').collect::<Vec<_>>())?;
    answer.success()
}

/// Starts a cluster with the image `small`, which has busybox and bash.
fn with_small_image() -> anyhow::Result<Cluster> {
    let cluster = Cluster::start(1)?;
    save(cluster.folder(), "a.tar", "amd64", &json!({"Cmd": ["sh"]}))?;
    image(&cluster, "import small docker-archive:a.tar")?.success()?;
    Ok(cluster)
}

/// Runs `ask` in forks of the VM `v`, and twice in `v` after a reset. All of them continue from one snapshot.
fn ask_copies(
    cluster: &Cluster,
    ask: impl Fn(&str) -> anyhow::Result<String>,
) -> anyhow::Result<Vec<String>> {
    fp(cluster, "snapshot create v s")?;
    let mut answers = Vec::new();
    for _ in 0..2 {
        fp(cluster, "vm reset v --to s")?;
        answers.push(ask("v")?);
    }
    for _ in 0..amount("FP_FORKS", 3) {
        fp(cluster, "fork @s --name copy")?;
        answers.push(ask("copy")?);
        fp(cluster, "vm rm --force copy")?;
    }
    Ok(answers)
}

#[test]
fn a_busy_program_repeats_at_most_one_draw() -> anyhow::Result<()> {
    let cluster = with_small_image()?;
    let source = repository().join(PROGRAMS).join("busy.c");
    script(
        cluster.folder(),
        &format!("cc -O2 -mrdrnd -static -o busy {}", source.display()),
    )?;
    fp(&cluster, "vm create v --image small --cpus 1 --wait")?;
    fp(
        &cluster,
        &format!("cp {}/busy v:/busy", cluster.folder().display()),
    )?;
    let start = "/busy >/run/drawn 2>&1 & until [ -e /run/drawing ]; do sleep 0.1; done; head -c 1 /dev/hwrng >/dev/null";
    shell(&cluster, 1, "v", start)?;

    let show = "until grep -q ^end /run/drawn; do sleep 0.1; done; head -c 8 /dev/hwrng | od -An -tx8; grep ' ' /run/drawn";
    let answers = ask_copies(&cluster, |vm| shell(&cluster, 1, vm, show))?;

    let hardware: BTreeSet<_> = answers.iter().map(|answer| answer.lines().next()).collect();
    assert_eq!(hardware.len(), answers.len(), "{hardware:?}");
    let markers_by_value = |answer: &'_ str| -> BTreeMap<String, String> {
        let draws = answer
            .lines()
            .skip(1)
            .filter_map(|line| line.split_once(' '));
        draws
            .map(|(marker, value)| (value.into(), marker.into()))
            .collect()
    };
    for pair in answers.windows(2) {
        let other = markers_by_value(&pair[1]);
        let mut shared = markers_by_value(&pair[0]);
        shared.retain(|value, _| other.contains_key(value));
        ensure!(
            !shared.is_empty(),
            "a copy has drawn thousands of values before it was reseeded"
        );

        shared.retain(|value, marker| other[value] != *marker);
        ensure!(
            shared.len() <= 1,
            "two copies have repeated {} draws",
            shared.len()
        );
    }
    Ok(())
}

/// With two CPUs, the thread that watches for a seed looks at the port while bytes arrive.
#[test]
fn no_message_to_a_guest_waits_for_the_next_one() -> anyhow::Result<()> {
    let cluster = Cluster::with_image(1)?;
    fp(&cluster, "vm create v --image tiny --cpus 2 --wait")?;
    let mut echo = Program::start(&cluster, 1, "v", &[], &["cat"])?;
    for number in 0..5000 {
        echo.say(&number.to_string())?;
        assert_eq!(echo.line()?, number.to_string());
    }
    Ok(())
}

#[test]
fn the_library_is_loaded_unless_it_is_off_and_leaves_the_image_alone() -> anyhow::Result<()> {
    let cluster = with_small_image()?;
    let has_library = |vm, before: &str| {
        let maps = shell(
            &cluster,
            1,
            vm,
            &format!("{before} /bin/bash -c 'echo $(</proc/$$/maps)' 2>&1"),
        )?;
        ensure!(
            maps.contains("libc.so") && !maps.contains("ERROR"),
            "{maps}"
        );
        Ok(maps.contains("/reseed.so"))
    };
    fp(
        &cluster,
        "vm create off --image small --cmdline fp.reseed=off --wait",
    )?;
    fp(&cluster, "vm create v --image small --wait")?;
    assert!(!has_library("off", "")? && has_library("v", "env -i")?);

    fp(&cluster, "snapshot create off without")?;
    fp(&cluster, "snapshot create v with")?;
    let changes = cluster.node(1).fp(&["diff", "@without", "@with"])?;
    assert!(
        !changes.out.contains("preload") && changes.err.is_empty(),
        "{changes:?}"
    );

    // As on an exported disk, nothing is behind the link.
    let jail =
        "mkdir /jail; for path in /bin /etc /lib* /usr; do cp -a $path /jail/; done; chroot /jail";
    assert_eq!(
        shell(
            &cluster,
            1,
            "v",
            &format!("{jail} /bin/bash -c 'echo fine' 2>&1")
        )?,
        "fine\n"
    );

    // A user's own entry is saved, and both libraries are loaded from then on.
    let own = shell(&cluster, 1, "v", "ls /lib*/*/libtinfo*")?;
    shell(
        &cluster,
        1,
        "v",
        &format!("echo {} >>/etc/ld.so.preload", own.trim()),
    )?;
    fp(&cluster, "vm restart v")?;
    ready(&cluster, 1, "v")?;
    assert_eq!(shell(&cluster, 1, "v", "cat /etc/ld.so.preload")?, own);
    assert!(has_library("v", "")?);
    Ok(())
}

#[test]
fn the_library_and_the_socket_survive_a_cleanup() -> anyhow::Result<()> {
    const HAS_LIBRARY: &str = "env -i /bin/bash -c '[[ $(</proc/$$/maps) == */reseed.so* ]]'";
    let cluster = with_small_image()?;
    fp(&cluster, "vm create v --image small --wait")?;
    let run = |script: &str| shell(&cluster, 1, "v", &format!("set -e; {script}"));

    for cleanup in ["rm -rf /run/*", "rm -rf /run"] {
        run(&format!(
            "{cleanup}; {HAS_LIBRARY}; /dev/.forkypig/fpguest identity"
        ))?;
        run("test -S /run/forkypig/agent.sock")?;
    }

    let without_dev = "unshare -m sh -ec 'mount -t tmpfs none /dev; test -S /run/forkypig/agent.sock; eval \"$0\"'";
    run(&format!(
        "{without_dev} \"{}\"",
        HAS_LIBRARY.replace('$', "\\$")
    ))?;

    run(": >/etc/ld.so.preload; until test -s /etc/ld.so.preload; do sleep 0.1; done")?;
    run(HAS_LIBRARY)?;
    for removal in [
        "rm /etc/ld.so.preload",
        "echo >/tmp/empty; mv /tmp/empty /etc/ld.so.preload",
    ] {
        run(removal)?;
        run(HAS_LIBRARY)?;
    }
    Ok(())
}

/// Reads the manual's table. Returns for each generator whether forks get their own values.
fn promised() -> anyhow::Result<BTreeMap<String, bool>> {
    let page = fs::read_to_string(repository().join("docs/random-numbers.md"))?;
    let mut promised = BTreeMap::new();
    for row in page.lines() {
        if let [
            "",
            _,
            names,
            result @ (" own values " | " **same values** "),
            "",
        ] = row.split('|').collect::<Vec<_>>()[..]
        {
            let names = names.split('`').skip(1).step_by(2);
            promised.extend(names.map(|name| (name.to_owned(), result == " own values ")));
        }
    }
    Ok(promised)
}

#[test]
fn the_generators_behave_as_the_manual_says() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let archive = repository().join(".local/image/container/debian.tar");
    image(
        &cluster,
        &format!("import debian docker-archive:{}", archive.display()),
    )?
    .success()?;
    fp(&cluster, "vm create v --image debian --memory 1G --wait")?;
    fp(
        &cluster,
        &format!("cp {} v:/", repository().join(PROGRAMS).display()),
    )?;
    shell(&cluster, 1, "v", START)?;
    // Each program must have drawn exactly once, so wait for their ports.
    wait_for("the programs to listen", 5 * TIMEOUT, || {
        let count = shell(
            &cluster,
            1,
            "v",
            "grep -c ' 0100007F:1B5[9AB] ' /proc/net/tcp; true",
        )?;
        Ok((count == "3\n").then_some(()))
    })?;
    shell(&cluster, 1, "v", DRAW)?;
    let cover = "cd /tmp; echo 'require(\"node:test\")(() => {})' >a.test.js; node --test --experimental-test-coverage a.test.js";
    let report = shell(&cluster, 1, "v", cover)?;
    ensure!(
        report.contains("all files") && !report.contains("node.cjs"),
        "{report}"
    );

    let answers = ask_copies(&cluster, |vm| shell(&cluster, 1, vm, DRAW))?;
    let mut values = BTreeMap::<_, BTreeSet<_>>::new();
    for line in answers.iter().flat_map(|answer| answer.lines()) {
        let (name, value) = line.split_once(' ').context("a line has no value")?;
        values.entry(name).or_default().insert(value);
    }

    let promised = promised()?;
    assert!(promised.keys().eq(values.keys()), "{promised:?} {values:?}");
    for (name, different) in values {
        let expected = if promised[name] { answers.len() } else { 1 };
        assert_eq!(different.len(), expected, "{name}: {different:?}");
    }
    Ok(())
}

//! Screens, keyboards and pointers, and systems that know nothing of us.

use std::{
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
    time::Duration,
};

use anyhow::Context as _;
use harness::{
    cluster::Cluster,
    gateway::Gateways,
    guests::{boot, shell},
    screens::{
        Screenshot, boot_painter, detector_disk, import_painter, installer_cd, painter_disk,
        wait_printed,
    },
    session::Session,
    users::Users,
    wait_for,
};

/// Runs a command through a node. No word of `line` has a space.
fn fp(cluster: &Cluster, through: usize, line: &str) -> anyhow::Result<()> {
    let words = Vec::from_iter(line.split(' '));
    cluster.node(through).fp(&words)?.success()
}

fn refused(cluster: &Cluster, line: &str, words: &str) -> anyhow::Result<()> {
    let line = Vec::from_iter(line.split(' '));
    cluster.node(1).fp(&line)?.refused(&[words])
}

#[test]
fn a_picture_survives_fork_reset_suspension_move_and_import() -> anyhow::Result<()> {
    let cluster = Cluster::start(2)?;
    boot_painter(&cluster, "p")?;
    fp(&cluster, 2, "input p type Hello key-down shift type w")?;
    wait_printed(&cluster, "p", "HelloW")?;
    let picture = Screenshot::take(&cluster, 2, "p", &[])?;
    let shows_it = |vm: &str| -> anyhow::Result<()> {
        assert_eq!(Screenshot::take(&cluster, 1, vm, &[])?, picture, "{vm}");
        Ok(())
    };

    // Shift was down at the capture.
    fp(&cluster, 1, "snapshot create p s")?;
    fp(&cluster, 1, "fork @s --name far --node node2")?;
    shows_it("far")?;
    fp(&cluster, 1, "input far type orld")?;
    wait_printed(&cluster, "far", "orld")?;
    let wait = ["--changed-from", &picture.checksum, "--still", "100ms"];
    assert_ne!(Screenshot::take(&cluster, 1, "far", &wait)?, picture);
    shows_it("p")?;

    fp(&cluster, 1, "vm reset far --to @s --paused")?;
    shows_it("far")?;
    refused(&cluster, "input far key a", "not running")?;

    fp(&cluster, 1, "vm suspend p")?;
    refused(&cluster, "screenshot p /dev/null", "no process")?;
    fp(&cluster, 1, "vm resume p")?;
    shows_it("p")?;
    fp(&cluster, 1, "vm move p --node node2")?;
    shows_it("p")?;

    let archive = cluster.folder().join("s.fps").display().to_string();
    fp(&cluster, 1, &format!("snapshot export s {archive}"))?;
    fp(&cluster, 2, &format!("snapshot import {archive} --name t"))?;
    fp(&cluster, 1, "fork @t --name imported")?;
    shows_it("imported")?;
    // This guest ignores a request to shut down, for which `vm restart` would wait.
    fp(&cluster, 1, "vm stop --force imported")?;
    fp(&cluster, 1, "vm start imported")?;
    wait_printed(&cluster, "imported", ">")
}

#[test]
fn fast_typing_loses_nothing_and_bad_input_types_nothing() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    boot_painter(&cluster, "p")?;

    refused(&cluster, "input p type ok type café", "'é' (U+00E9)")?;
    refused(&cluster, "input p type ok key ctrl+nope", "\"nope\"")?;
    refused(&cluster, "input p type ok click 640,0", "outside")?;
    refused(
        &cluster,
        "input p type ok wait 9s --timeout 5s",
        "time limit",
    )?;

    let text = String::from_iter(' '..='~').repeat(10);
    let file = cluster.folder().join("text");
    let saved_by_windows = format!("\u{feff}{text}");
    let utf16 = saved_by_windows.encode_utf16().flat_map(u16::to_le_bytes);
    fs::write(&file, Vec::from_iter(utf16))?;
    let typing = format!("input p --key-delay 0ms type-file {}", file.display());
    fp(&cluster, 1, &typing)?;
    wait_printed(&cluster, "p", &format!(">{text}"))?;

    let checksum = Screenshot::take(&cluster, 1, "p", &[])?.checksum;
    let wait = ["screenshot", "p", "--changed-from", &checksum];
    let unchanged = cluster
        .node(1)
        .fp(&[&wait[..], &["--timeout", "2s"]].concat())?;
    assert_eq!(unchanged.code, 124, "{}", unchanged.err);
    Ok(())
}

#[test]
fn a_cd_installs_a_system_on_an_empty_disk() -> anyhow::Result<()> {
    let cluster = Cluster::start(2)?;
    let (cd, disk) = (installer_cd(&cluster)?, painter_disk(&cluster)?);
    refused(&cluster, &format!("vm create v --cdrom {disk}"), "ISO 9660")?;
    refused(&cluster, &format!("image import cd {cd}"), "--cdrom")?;

    let create = format!("--cdrom {cd} --memory 64M --disk 64M --node node1 --wait");
    fp(&cluster, 1, &format!("vm create v {create}"))?;
    wait_printed(&cluster, "v", "?")?;

    // The installation continues in a fork on another node, which then boots its disk.
    fp(&cluster, 1, "fork v --name new --node node2")?;
    fp(&cluster, 1, "input new key enter")?;
    wait_printed(&cluster, "new", ">")?;
    cluster.wait_vm(1, "new", "running")?;

    fp(&cluster, 1, "snapshot create new installed")?;
    fp(&cluster, 1, "image commit system new@installed")?;
    fp(&cluster, 1, "vm create other --image system --memory 64M")?;
    wait_printed(&cluster, "other", ">")?;

    // The same file is not imported again.
    fp(&cluster, 1, &format!("vm create again {create}"))?;
    assert_eq!(
        cluster.vm(1, "again")?["image"],
        cluster.vm(1, "v")?["image"]
    );
    Ok(())
}

#[test]
fn a_guest_that_cannot_release_a_disk_is_forked() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let disk = painter_disk(&cluster)?;
    let import = format!("image import p {disk} --guest-agent none --ready-line >");
    fp(&cluster, 1, &import)?;
    fp(&cluster, 1, "vm create p --image p --memory 64M --wait")?;

    fp(&cluster, 1, "fork p --name copy")?;
    refused(&cluster, "screenshot copy /dev/null", "--screen")
}

#[test]
fn a_guest_with_a_silent_console_runs_and_is_forked() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(1)?;
    let disk = painter_disk(&cluster)?;
    fp(
        &cluster,
        1,
        &format!("image import p {disk} --guest-agent none"),
    )?;
    fp(&cluster, 1, "vm create p --image p --memory 64M --wait")?;

    // The next agent does not know how the guest was started, and must not wait for a kernel.
    cluster.node_mut(1).restart_with(&[])?;
    cluster.wait_vm(1, "p", "running")?;
    fp(&cluster, 1, "fork p --name copy")
}

#[test]
fn a_guest_and_its_fork_see_hyper_v_under_kvm() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let disk = detector_disk(&cluster)?;
    let import = format!("image import d {disk} --hardware plain,hyper-v");
    fp(&cluster, 1, &import)?;
    let options = "--image d --memory 64M --screen 640x480 --wait";
    fp(&cluster, 1, &format!("vm create d {options}"))?;

    // "TCGTCGTCGTCG" or "Microsoft Hv".
    let is_emulated = cluster.vm(1, "d")?["emulated"] == true;
    let letter = if is_emulated { "T" } else { "M" };
    wait_printed(&cluster, "d", letter)?;

    fp(&cluster, 1, "fork d --name copy")?;
    fp(&cluster, 1, "input copy type abc")?;
    wait_printed(&cluster, "copy", &letter.repeat(3))
}

/// A connection to `fpagent vnc`, after its handshake.
struct Viewer {
    connection: TcpStream,
    _server: Session,
}

impl Viewer {
    fn connect(mut server: Session) -> anyhow::Result<Self> {
        server.wait_for("Ctrl-C")?;
        let (_, address) = server.seen().split_once("vnc://").context("no address")?;
        let mut connection = TcpStream::connect(address.split(';').next().unwrap_or(""))?;
        connection.set_read_timeout(Some(Duration::from_secs(60)))?;

        // The version, the kinds of security, the result of that, and the screen's description with its name.
        connection.write_all(b"RFB 003.008\n\x01\x00")?;
        let mut greeting = [0; 12 + 2 + 4 + 24];
        connection.read_exact(&mut greeting)?;
        connection.read_exact(&mut vec![0; usize::from(greeting[41])])?;
        Ok(Self {
            connection,
            _server: server,
        })
    }

    fn key(&mut self, symbol: u16, is_down: bool) -> anyhow::Result<()> {
        let [high, low] = symbol.to_be_bytes();
        let message = [4, u8::from(is_down), 0, 0, 0, 0, high, low];
        Ok(self.connection.write_all(&message)?)
    }

    /// Asks for one pixel, and waits for the answer. All that was sent before has then been carried out.
    fn wait_for_picture(&mut self) -> anyhow::Result<()> {
        self.connection.write_all(&[3, 0, 0, 0, 0, 0, 0, 1, 0, 1])?;
        let mut kind = [9];
        self.connection.read_exact(&mut kind)?;
        anyhow::ensure!(kind == [0], "no update, but {kind:?}");
        Ok(())
    }
}

#[test]
fn watching_and_acting_are_separate_rights_and_both_are_audited() -> anyhow::Result<()> {
    const SHIFT: u16 = 0xffe1;

    let cluster = Cluster::start(2)?;
    boot_painter(&cluster, "p")?;
    fp(&cluster, 1, "share vm p --with team")?;
    let roles = [("vera", "viewer", "team"), ("otto", "operator", "team")];
    let users = Users::of(&cluster, &roles)?;
    let node = cluster.node(2);
    let vm = cluster.vm(1, "p")?["id"]
        .as_str()
        .context("no id")?
        .to_owned();

    users
        .run(node, "vera", &["screenshot", &vm, "/dev/null"])?
        .success()?;
    for words in [
        &["input", &vm, "type", "v"][..],
        &["vnc", &vm, "--port", "0"],
    ] {
        users.run(node, "vera", words)?.refused(&["operator"])?;
    }

    let watching = users.session(
        node,
        "vera",
        &["vnc", &vm, "--port", "0", "--view-only", "--no-password"],
    )?;
    let mut vera = Viewer::connect(watching)?;
    vera.key(b'v'.into(), true)?;
    vera.key(b'v'.into(), false)?;
    vera.wait_for_picture()?;

    let mut otto = Viewer::connect(users.session(
        node,
        "otto",
        &["vnc", &vm, "--port", "0", "--no-password"],
    )?)?;
    otto.key(b'!'.into(), true)?;
    otto.key(b'!'.into(), false)?;
    otto.key(SHIFT, true)?;
    otto.wait_for_picture()?;
    wait_printed(&cluster, "p", ">!")?;

    // A viewer that leaves does not leave Shift down.
    drop(otto);
    wait_for("a small letter", Duration::from_secs(60), || {
        fp(&cluster, 1, "input p type a")?;
        Ok(node.fp(&["logs", "p"])?.out.contains('a').then_some(()))
    })?;

    let log = fs::read_to_string(node.data.join("audit.log"))?;
    for (who, call) in [
        ("vera", "Screenshot"),
        ("vera", "WatchScreen"),
        ("otto", "ControlScreen"),
    ] {
        let is_it = |line: &str| [who, call, &vm].iter().all(|word| line.contains(word));
        assert!(log.lines().any(is_it), "{who} {call}: {log}");
    }
    Ok(())
}

/// Sets the card to 800x600, paints the pixel 40,20, and records the pointer's events.
const LINUX_SETUP: &str = r#"
set -e
card=$(dirname $(grep -l 0x030000 /sys/bus/pci/devices/*/class))
memory=$(sed -n '1s/ .*//p' $card/resource) registers=$(($(sed -n '3s/ .*//p' $card/resource) + 0x500))
devmem $((registers + 2)) 16 800; devmem $((registers + 4)) 16 600; devmem $((registers + 6)) 16 32
devmem $((registers + 8)) 16 0x41
devmem $((memory + (20 * 800 + 40) * 4)) 32 0x123456
tablet=$(basename $(dirname $(dirname $(grep -l Tablet /sys/class/input/event*/device/name))))
exec 3</dev/input/$tablet
setsid cat <&3 >/tmp/events 2>&1 &
"#;

/// Returns what the guest's pointer has done, with positions in pixels.
fn pointer_events(cluster: &Cluster, vm: &str) -> anyhow::Result<String> {
    let numbers = shell(cluster, 1, vm, "od -An -v -td4 /tmp/events")?;
    let numbers: Result<Vec<i32>, _> = numbers.split_whitespace().map(str::parse).collect();

    let mut words = Vec::new();
    for event in numbers?.as_chunks::<6>().0 {
        let (kind, code, value) = (event[4] & 0xffff, event[4] >> 16, event[5]);
        match (kind, code) {
            (1, 0x110) => words.push(format!("left={value}")),
            (1, 0x111) => words.push(format!("right={value}")),
            (2, 8) => words.push(format!("wheel={value}")),
            (3, 0) => words.push(format!("x={}", (value * 800) >> 15)),
            (3, 1) => words.push(format!("y={}", (value * 600) >> 15)),
            _ => {}
        }
    }
    Ok(words.join(" "))
}

#[test]
fn the_pointer_of_a_fork_hits_the_pixels_of_scaled_screenshots() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    refused(
        &cluster,
        "vm create v --image guest --screen 801x600",
        "multiple of 8",
    )?;
    boot(&cluster, 1, &[("v", &["--screen", "800x600"])])?;
    shell(&cluster, 1, "v", LINUX_SETUP)?;

    fp(&cluster, 1, "input v move 799,599 button-down left")?;
    fp(&cluster, 1, "fork v --name copy")?;
    let picture = Screenshot::take(&cluster, 1, "copy", &[])?;
    assert_eq!(picture.size, (800, 600));
    assert_eq!(picture.pixel(40, 20), [0x12, 0x34, 0x56]);

    let small = Screenshot::take(&cluster, 1, "copy", &["--max-width", "400"])?;
    assert_eq!(small.size, (400, 300));
    assert_eq!(small.pixel(20, 10), [5, 13, 22]);

    fp(&cluster, 1, "input copy right-click 40,20 scroll -1")?;
    fp(
        &cluster,
        1,
        "input copy --max-width 400 drag 100,100 200,100",
    )?;
    let drag = String::from_iter((220..=400).step_by(20).map(|x| format!("x={x} ")));
    let expected = format!(
        "x=799 y=599 left=1 left=0 x=40 y=20 right=1 right=0 wheel=1 x=200 y=200 left=1 {drag}left=0"
    );

    let mut seen = String::new();
    let waited = wait_for("all events", Duration::from_secs(30), || {
        seen = pointer_events(&cluster, "copy")?;
        Ok((seen.len() >= expected.len()).then_some(()))
    });
    assert_eq!(seen, expected);
    waited
}

/// Types 100 keys into a new VM, in which the script `reader` copies the keyboard's events from descriptor 3 to its
/// output. Fails unless it gets them all.
fn type_into(reader: &str, options: &[&str]) -> anyhow::Result<()> {
    const OPEN_KEYBOARD: &str = "set -e
        keyboard=$(basename $(dirname $(dirname $(grep -l keyboard /sys/class/input/event*/device/name))))
        exec 3</dev/input/$keyboard";
    const PRESS_OF_A: &str = "1966081 1";

    let cluster = Cluster::with_guests(1)?;
    let options = [&["--screen", "640x480"], options].concat();
    boot(&cluster, 1, &[("v", &options)])?;
    let start = format!("{OPEN_KEYBOARD}\nsetsid sh -c '{reader}' >/tmp/keys 2>/dev/null &");
    shell(&cluster, 1, "v", &start)?;

    let text = "a".repeat(100);
    fp(&cluster, 1, &format!("input v --key-delay 0ms type {text}"))?;

    let count = format!("od -An -v -td4 -w24 /tmp/keys | tr -s ' ' | grep -c ' {PRESS_OF_A}$'; :");
    let mut seen = String::new();
    let waited = wait_for("all keys", Duration::from_secs(30), || {
        seen = shell(&cluster, 1, "v", &count)?;
        Ok((seen.trim() == "100").then_some(()))
    });
    waited.with_context(|| format!("the program has read {seen}"))
}

/// The reader computes between two reads, as an X server on a busy machine does.
#[test]
fn a_program_that_reads_its_keys_slowly_loses_none() -> anyhow::Result<()> {
    let reader = r#"while dd bs=4080 count=1 <&3; do awk "BEGIN { while (i < 10000) i++ }"; done"#;
    type_into(reader, &[])
}

/// The reader computes for two seconds after its first event. That is longer than the wait after one burst.
#[test]
fn a_slow_first_key_does_not_lose_the_next_ones() -> anyhow::Result<()> {
    let reader =
        r#"dd bs=24 count=1 <&3; timeout 2 awk "BEGIN { while (1) i++ }"; exec dd bs=4080 <&3"#;
    type_into(reader, &["--accel", "tcg"])
}

#[test]
fn python_mcp_vncdotool_and_osworld_use_a_screen() -> anyhow::Result<()> {
    let gateways = Gateways::start(2, &[])?;
    gateways.cluster.import("tiny", "")?;
    import_painter(&gateways.cluster)?;
    gateways.pytest(&["screens"])
}

//! Boots the tiny image in QEMU and compares the records that `fptest pulse` wrote to memory, disk
//! and console. `FP_TEST_IMAGE` must be a folder created by `deploy/build-image.sh tiny`.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test fails where it panics"
)]

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use test_guest::history::{common_prefix, parse_console, parse_disk, verify};
use test_guest::pages::{MAGIC, Scan};
use test_guest::record::Record;

const READY: &str = "forkypig-guest ready";
/// Timeout for one step of a guest. Covers software emulation on a busy host: four guest processors
/// under full load on two host processors.
const TIMEOUT: Duration = Duration::from_secs(240);

/// Returns the QEMU accelerator: KVM if the host supports it. The file `/dev/kvm` alone is not
/// enough; a vendor module must be loaded.
fn accelerator() -> &'static str {
    let has_kvm = ["kvm_intel", "kvm_amd"]
        .iter()
        .any(|module| Path::new("/sys/module").join(module).exists());
    // With a thread for each processor, QEMU sometimes crashes or hangs: see `qemu::spec`.
    if has_kvm {
        "kvm"
    } else {
        "tcg,tb-size=64,thread=single"
    }
}

struct Guest {
    folder: tempfile::TempDir,
    qemu: Child,
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.qemu.kill().unwrap();
        self.qemu.wait().unwrap();
    }
}

fn succeed(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}

fn image() -> PathBuf {
    let image = std::env::var_os("FP_TEST_IMAGE");
    PathBuf::from(image.expect("set FP_TEST_IMAGE to what `deploy/build-image.sh tiny DIR` made"))
}

/// Returns the image's kernel command line, with the parameters that emulation needs.
fn cmdline() -> String {
    let settings = std::fs::read_to_string(image().join("image.env")).unwrap();
    let line = settings
        .lines()
        .find_map(|line| line.strip_prefix("CMDLINE="));
    let counter = qemu::host::tsc_khz().map(qemu::spec::counter_words);
    format!("{} {}", line.unwrap().trim_matches('"'), counter.unwrap())
}

impl Guest {
    fn start(cpus: u32, words: &str) -> Self {
        let image = image();
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| {
            folder
                .path()
                .join(name)
                .into_os_string()
                .into_string()
                .unwrap()
        };
        succeed(
            Command::new("qemu-img")
                .args(["create", "-q", "-f", "qcow2", "-F", "qcow2", "-b"])
                .args([image.join("disk.qcow2"), at("disk.qcow2").into()]),
        );
        let qemu = Command::new("qemu-system-x86_64")
            .args([
                "-M",
                "microvm,memory-backend=m",
                "-accel",
                accelerator(),
                "-cpu",
                "max",
            ])
            .args([
                "-m",
                "256",
                "-smp",
                &cpus.to_string(),
                "-nodefaults",
                "-no-user-config",
            ])
            .args(["-display", "none", "-action", "reboot=shutdown"])
            .args([
                "-object",
                &format!(
                    "memory-backend-file,id=m,size=256M,share=on,mem-path={}",
                    at("ram")
                ),
            ])
            .args(["-serial", &format!("file:{}", at("console"))])
            .args([
                "-blockdev",
                &format!(
                    "qcow2,node-name=root,file.driver=file,file.filename={}",
                    at("disk.qcow2")
                ),
            ])
            .args([
                "-device",
                "virtio-blk-device,drive=root",
                "-device",
                "virtio-rng-device",
            ])
            .args([PathBuf::from("-kernel"), image.join("vmlinuz")])
            .args([PathBuf::from("-initrd"), image.join("initrd")])
            .args(["-append", &format!("{} {words}", cmdline())])
            .stdin(Stdio::null())
            .spawn()
            .unwrap();
        Self { folder, qemu }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn console(&self) -> String {
        std::fs::read(self.file("console")).map_or(String::new(), |text| {
            String::from_utf8_lossy(&text).into_owned()
        })
    }

    fn wait(&mut self, what: &str, reached: impl Fn(&str) -> bool) {
        let start = Instant::now();
        while !reached(&self.console()) {
            let ended = self.qemu.try_wait().unwrap();
            assert!(
                ended.is_none() && start.elapsed() < TIMEOUT,
                "no {what}, QEMU {ended:?}, console: {}",
                self.console()
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Reads a file from the guest's disk. Replays the file system's journal on a copy of the disk
    /// first, as a boot does.
    fn disk_file(&self, path: &str) -> Vec<u8> {
        let (raw, file) = (self.file("disk.raw"), self.file("file"));
        succeed(
            Command::new("qemu-img")
                .args(["convert", "-O", "raw"])
                .args([self.file("disk.qcow2"), raw.clone()]),
        );
        let fsck = Command::new("/sbin/e2fsck")
            .args(["-f", "-y"])
            .arg(&raw)
            .output()
            .unwrap();
        // Exit code 1 means that errors were corrected, which includes a replayed journal.
        assert!(fsck.status.code().is_some_and(|code| code <= 1), "{fsck:?}");
        dump(&raw, path, &file);
        std::fs::read(&file).unwrap()
    }
}

fn dump(raw: &Path, path: &str, to: &Path) {
    let request = format!("dump {path} \"{}\"", to.display());
    succeed(
        Command::new("/sbin/debugfs")
            .args(["-R", &request])
            .arg(raw),
    );
    assert!(File::open(to).is_ok(), "no {path} on the disk");
}

fn in_memory(ram: &[u8], run: u64) -> Vec<Record> {
    Scan::of(ram).unwrap().records(run).unwrap()
}

fn records_are_the_same_in_all_three_places(cpus: u32, words: &str) {
    let mut guest = Guest::start(cpus, words);
    guest.wait(READY, |console| console.contains(READY));
    guest.wait("a page and more of records", |console| {
        parse_console(console).len() >= 135
    });
    // Kill QEMU without notifying the guest, like a power failure.
    guest.qemu.kill().unwrap();
    guest.qemu.wait().unwrap();

    let console = guest.console();
    assert!(!console.contains("fptest churn:"), "{console}");
    let printed = parse_console(&console);
    verify(&printed).unwrap();
    let stored = parse_disk(&guest.disk_file("/var/lib/pulse")).unwrap();
    verify(&stored).unwrap();
    let held = in_memory(&std::fs::read(guest.file("ram")).unwrap(), printed[0].run);
    assert_eq!(common_prefix(&printed, &stored), printed.len());
    assert_eq!(common_prefix(&stored, &held), stored.len());
    assert!(
        held.len() - stored.len() <= 1,
        "{} in memory, {} on disk",
        held.len(),
        stored.len()
    );
    // The terminal's buffer may hold back one more record.
    let (disk, lines) = (stored.len(), printed.len());
    assert!(disk - lines <= 2, "{disk} on disk, {lines} printed");
}

#[test]
fn records_are_the_same_in_all_three_places_with_one_processor() {
    records_are_the_same_in_all_three_places(1, "fp.pulse=20");
}

#[test]
fn records_are_the_same_in_all_three_places_beside_churn_on_four_processors() {
    records_are_the_same_in_all_three_places(4, "fp.pulse=20 fp.churn=32 fp.churn-disk");
}

#[test]
fn the_program_does_not_contain_the_magic_of_record_pages() {
    // The initrd is not compressed, so it contains the program's bytes as they are in memory.
    let initrd = std::fs::read(image().join("initrd")).unwrap();
    let has = |bytes: &[u8]| initrd.windows(bytes.len()).any(|there| there == bytes);
    assert!(has(b"fptest pulse --disk FILE"));
    assert!(!has(&MAGIC));
}

#[test]
fn without_a_disk_the_guest_stays_in_its_initrd_and_a_reboot_ends_qemu() {
    // This guest has no disk, so `Guest` is not used.
    let image = image();
    let console = tempfile::NamedTempFile::new().unwrap();
    let mut qemu = Command::new("qemu-system-x86_64")
        .args([
            "-M",
            "microvm",
            "-accel",
            accelerator(),
            "-cpu",
            "max",
            "-m",
            "256",
        ])
        .args([
            "-nodefaults",
            "-no-user-config",
            "-display",
            "none",
            "-action",
            "reboot=shutdown",
        ])
        .args(["-chardev", "stdio,id=c,signal=off", "-serial", "chardev:c"])
        .args([PathBuf::from("-kernel"), image.join("vmlinuz")])
        .args([PathBuf::from("-initrd"), image.join("initrd")])
        .args(["-append", &cmdline()])
        .stdin(Stdio::piped())
        .stdout(console.reopen().unwrap())
        .spawn()
        .unwrap();
    let (start, mut asked) = (Instant::now(), false);
    let ended = loop {
        if let Some(status) = qemu.try_wait().unwrap() {
            break status;
        }
        let text = std::fs::read(console.path()).unwrap();
        let text = String::from_utf8_lossy(&text);
        if !asked && text.contains("/ # ") {
            std::io::Write::write_all(qemu.stdin.as_mut().unwrap(), b"reboot\n").unwrap();
            asked = true;
        }
        if start.elapsed() > TIMEOUT {
            qemu.kill().unwrap();
            qemu.wait().unwrap();
            panic!("the guest did not boot and reboot: {text}");
        }
        std::thread::sleep(Duration::from_millis(20));
    };
    assert!(asked && ended.success(), "{ended}");
}

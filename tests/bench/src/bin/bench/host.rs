//! Describes the machine, and reads its free memory and the processor time of processes.

use std::{fs, path::Path, process::Command};

use anyhow::Context as _;

/// Available memory of the host (`MemAvailable`), in bytes.
pub fn available() -> anyhow::Result<u64> {
    let text = fs::read_to_string("/proc/meminfo")?;
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix("MemAvailable:"))
        .context("no MemAvailable")?;
    let kib: u64 = line
        .split_whitespace()
        .next()
        .context("no number")?
        .parse()?;
    Ok(kib << 10)
}

/// Resident memory of a process, in bytes.
pub fn resident(pid: u32) -> anyhow::Result<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.split_whitespace().next());
    Ok(kib.context("no VmRSS")?.parse::<u64>()? << 10)
}

/// Processor time of a process, including its ended threads, in milliseconds; 0 if the process has ended.
pub fn cpu_ms(pid: u32) -> f64 {
    let spent = || {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let (_, rest) = stat.rsplit_once(") ")?;
        let fields: Vec<&str> = rest.split_whitespace().collect();
        let ticks: u64 =
            fields.get(11)?.parse::<u64>().ok()? + fields.get(12)?.parse::<u64>().ok()?;
        Some(ticks as f64 * 1000.0 / rustix::param::clock_ticks_per_second() as f64)
    };
    spent().unwrap_or_default()
}

/// Name of the first processor.
fn processor() -> anyhow::Result<String> {
    let cpuinfo = fs::read_to_string("/proc/cpuinfo")?;
    let model = cpuinfo
        .lines()
        .find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    Ok(model.map_or("unknown", |(_, name)| name).to_owned())
}

/// Whether this host is itself emulated by QEMU.
fn is_emulated() -> anyhow::Result<bool> {
    Ok(processor()?.contains("TCG"))
}

/// The accelerator that guests use on this host.
fn accelerator() -> anyhow::Result<&'static str> {
    let modules = ["/sys/module/kvm_amd", "/sys/module/kvm_intel"];
    let has_kvm = modules.iter().any(|module| Path::new(module).exists());
    Ok(match (has_kvm, is_emulated()?) {
        (true, true) => "KVM in an emulated host: only ratios mean anything",
        (true, false) => "KVM",
        (false, _) => "tcg (software emulation)",
    })
}

/// Describes the machine as pairs of a name and a value. `data` is a path on the disk that is used.
pub fn describe(data: &Path) -> anyhow::Result<Vec<(String, String)>> {
    let cpuinfo = fs::read_to_string("/proc/cpuinfo")?;
    let model = processor()?;
    let processors = cpuinfo
        .lines()
        .filter(|line| line.starts_with("processor"))
        .count();
    let memory = fs::read_to_string("/proc/meminfo")?;
    let total = memory
        .lines()
        .next()
        .and_then(|line| line.split_whitespace().nth(1))
        .and_then(|kib| kib.parse::<u64>().ok())
        .unwrap_or_default();
    let said = |program: &str, args: &[&str]| -> anyhow::Result<String> {
        let output = Command::new(program)
            .args(args)
            .output()
            .with_context(|| program.to_owned())?;
        Ok(String::from_utf8_lossy(&output.stdout)
            .lines()
            .next()
            .unwrap_or_default()
            .trim()
            .to_owned())
    };
    let data = data.display().to_string();
    let pairs = [
        ("processor", format!("{processors} x {model}")),
        (
            "memory",
            format!("{:.1} GiB", total as f64 / f64::from(1 << 20)),
        ),
        ("kernel", said("uname", &["-r"])?),
        ("qemu", said("qemu-system-x86_64", &["--version"])?),
        ("accelerator", accelerator()?.to_owned()),
        (
            "data on",
            said("findmnt", &["-n", "-o", "FSTYPE", "-T", &data])?,
        ),
        ("date", said("date", &["-u", "+%Y-%m-%d"])?),
    ];
    Ok(pairs
        .into_iter()
        .map(|(name, value)| (name.to_owned(), value))
        .collect())
}

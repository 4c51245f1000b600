//! The processors, memory and disks of guests with maxima.

use anyhow::Context as _;
use harness::{
    archives,
    cluster::{Cluster, TIMEOUT},
    gateway::Gateways,
    guests::{boot, ready, shell},
    memory::{self, MIB},
    soundness::items,
    starters::{base_of, fp, import_task, inside},
    task_images::build_small_template,
    wait_for,
};
use serde_json::json;

const MAXIMA: &str = "--max-memory 4G --max-cpus 2";
/// Prints the number of processors, and the MiB of memory.
const SIZE: &str = "echo $(nproc) $(free -m | grep Mem: | tr -s ' ' | cut -d ' ' -f 2)";

/// Boots the VM `v` with 512 MiB and one processor on the first node.
fn start(nodes: usize, options: &str) -> anyhow::Result<Cluster> {
    let cluster = Cluster::with_guests(nodes)?;
    fp(
        &cluster,
        format!("vm create v --image guest --node node1 --memory 512M --wait {MAXIMA} {options}")
            .trim(),
    )?;
    Ok(cluster)
}

/// True if the output of [`SIZE`] fits. The kernel takes a part of the memory for itself.
fn is_size(output: &str, cpus: u32, mib: u32) -> bool {
    let usable = mib - mib / 64 - 64..mib;
    let memory = output.trim().strip_prefix(&format!("{cpus} "));
    memory
        .and_then(|memory| memory.parse::<u32>().ok())
        .is_some_and(|memory| usable.contains(&memory))
}

/// Checks a VM's size in its guest and in the state.
fn check(cluster: &Cluster, vm: &str, cpus: u32, mib: u32) -> anyhow::Result<()> {
    let output = shell(cluster, 1, vm, SIZE)?;
    anyhow::ensure!(
        is_size(&output, cpus, mib),
        "{vm} has {output} instead of {cpus} {mib}"
    );

    let shown = cluster.vm(1, vm)?;
    assert_eq!(shown["cpus"], cpus);
    assert_eq!(shown["memoryBytes"], u64::from(mib) * MIB);
    Ok(())
}

/// Keeps this much of a guest's memory in use.
fn fill(cluster: &Cluster, vm: &str, mib: u32) -> anyhow::Result<()> {
    fp(
        cluster,
        &format!("exec {vm} -- dd if=/dev/zero of=/dev/shm/fill bs=1M count={mib}"),
    )
}

fn refused(cluster: &Cluster, line: &str, words: &str) -> anyhow::Result<()> {
    archives::run(cluster, cluster.folder(), line)?.refused(&[words])
}

fn private_mib(cluster: &Cluster, vm: &str) -> anyhow::Result<u64> {
    let bytes = cluster.vm(1, vm)?["memoryUse"]["privateBytes"].as_u64();
    Ok(bytes.context("the VM reports no private memory")? / MIB)
}

/// Lets the guest's root write to a physical address beyond its memory, which must end the VM.
fn write_beyond(cluster: &Cluster, vm: &str, mib: u64) -> anyhow::Result<()> {
    assert!(shell(cluster, 1, vm, &format!("devmem {} 32 1", mib * MIB)).is_err());
    cluster.wait_vm(1, vm, "failed").map(drop)
}

/// Also runs under KVM.
#[test]
fn one_snapshot_gives_small_and_large_forks() -> anyhow::Result<()> {
    let cluster = start(1, "--restart never")?;
    fp(&cluster, "snapshot create v job")?;
    refused(&cluster, "fork @job --memory 5G", "--max-memory")?;

    fp(&cluster, "fork @job --name small")?;
    check(&cluster, "small", 1, 512)?;
    check_cpu_limit(&cluster, "small", "125000")?;
    write_beyond(&cluster, "small", 512)?;

    fp(&cluster, "fork @job --name large --memory 4G --cpus 2")?;
    check(&cluster, "large", 2, 4096)?;
    check_cpu_limit(&cluster, "large", "max")?;
    shell(&cluster, 1, "large", "taskset -c 1 true")?;
    fill(&cluster, "large", 600)?;
    assert!(private_mib(&cluster, "large")? > 600);

    fp(&cluster, "fork large --name copy")?;
    check(&cluster, "copy", 2, 4096)
}

/// Under KVM, checks the quota of a VM's control group, or the warning that it has none.
fn check_cpu_limit(cluster: &Cluster, vm: &str, quota: &str) -> anyhow::Result<()> {
    let shown = cluster.vm(1, vm)?;
    let process = format!("/proc/{}", shown["pid"]);
    let is_kvm = std::fs::read_to_string(format!("{process}/cmdline"))?.contains("-accel\0kvm");
    let groups = std::fs::read_to_string(format!("{process}/cgroup"))?;
    let group = groups
        .lines()
        .find_map(|line| line.strip_prefix("0::"))
        .unwrap_or_default();

    let limit =
        std::fs::read_to_string(format!("/sys/fs/cgroup{group}/cpu.max")).unwrap_or_default();
    let is_enforced = !is_kvm || quota == "max" || limit.starts_with(quota);
    let warns = shown["warnings"]
        .to_string()
        .contains("CPUs is not enforced");
    eprintln!("{vm}: KVM {is_kvm}, cpu.max {limit:?}");
    assert_ne!(is_enforced, warns, "{shown}");
    Ok(())
}

#[test]
fn a_running_guest_grows_and_gives_memory_back() -> anyhow::Result<()> {
    let cluster = start(1, "--restart never")?;
    fp(&cluster, "fork v --name child")?;
    fp(&cluster, "vm resize child --memory 2G --cpus 2")?;
    check(&cluster, "child", 2, 2048)?;
    let threads = shell(&cluster, 1, "child", "cat /proc/sys/kernel/threads-max")?;
    assert!(threads.trim().parse::<u32>()? > 14_000, "{threads}");

    let digest = memory::write(&cluster, "child", "data", 16)?;
    fill(&cluster, "child", 600)?;
    refused(&cluster, "vm resize child --memory 512M", "too much memory")?;
    refused(
        &cluster,
        "vm resize child --memory 256M",
        "keeps the first 512 MiB",
    )?;
    let failure = fp(&cluster, "fork child --name full --memory 512M").unwrap_err();
    assert!(
        format!("{failure:#}").contains("too much memory"),
        "{failure:#}"
    );
    check(&cluster, "child", 2, 2048)?;

    shell(&cluster, 1, "child", "rm /dev/shm/fill")?;
    fp(&cluster, "vm resize child --memory 512M --cpus 1")?;
    assert!(private_mib(&cluster, "child")? < 250);
    fp(&cluster, "fork child --name again --memory 1G")?;
    check(&cluster, "again", 1, 1024)?;
    assert_eq!(memory::digest(&cluster, "again")?, digest);

    // This is how fpguest plugs memory.
    shell(
        &cluster,
        1,
        "child",
        "cat /sys/bus/acpi/devices/PNP0C80*/hrv",
    )?;
    check(&cluster, "child", 1, 512)?;
    assert_eq!(cluster.vm(1, "child")?["warnings"], json!([]));
    write_beyond(&cluster, "child", 1024)?;
    write_beyond(&cluster, "v", 512)
}

#[test]
fn a_guest_that_is_nearly_out_of_memory_can_use_its_growth() -> anyhow::Result<()> {
    let cluster = start(1, "")?;
    let hold = "size=$(awk '/^MemAvailable/ { print int($2 / 1024) - 16 }' /proc/meminfo)
        (dd if=/dev/zero bs=${size}M count=1 | { head -c 1 >/tmp/held; sleep 9999; }) >/dev/null 2>&1 &
        until [ -s /tmp/held ]; do sleep 1; done";
    shell(&cluster, 1, "v", hold)?;
    fp(&cluster, "vm resize v --memory 2G")?;

    // Only the kernel's own memory can hold files' names and inodes. These take about 60 MiB.
    let work =
        "mkdir /m; mount -t tmpfs -o nr_inodes=0 m /m; cd /m; seq 60000 | xargs mkdir; pidof dd";
    shell(&cluster, 1, "v", &format!("set -e; {work}")).map(drop)
}

#[test]
fn a_size_lasts_through_the_life_of_a_vm() -> anyhow::Result<()> {
    let mut cluster = start(2, "--machine q35")?;
    fp(&cluster, "vm resize v --memory 1G")?;
    fp(&cluster, "vm resize v --memory 640M")?;
    fp(&cluster, "snapshot create v small")?;

    cluster.node_mut(1).kill()?;
    cluster.node_mut(1).start()?;
    cluster.wait_online(2)?;
    ready(&cluster, 1, "v")?;
    fp(&cluster, "vm resize v --memory 2G --cpus 2")?;
    fp(&cluster, "vm reset v --to small")?;
    check(&cluster, "v", 2, 2048)?;

    let digest = memory::write(&cluster, "v", "data", 8)?;
    for line in [
        "vm suspend v",
        "vm resize v --memory 3G",
        "vm resume v",
        "vm move v --node node2",
        "snapshot create v large",
        "snapshot export large large.fps",
        "snapshot import large.fps --name imported",
        "fork @imported --name theirs --memory 1G --cpus 1",
    ] {
        fp(&cluster, line)?;
    }
    check(&cluster, "v", 2, 3072)?;
    check(&cluster, "theirs", 1, 1024)?;
    assert_eq!(memory::digest(&cluster, "theirs")?, digest);

    fp(&cluster, "vm stop v --force")?;
    fp(&cluster, "vm start v")?;
    ready(&cluster, 1, "v")?;
    check(&cluster, "v", 2, 3072)
}

#[test]
fn a_guest_that_was_paged_out_shrinks() -> anyhow::Result<()> {
    let mut cluster = start(1, "")?;
    fp(&cluster, "vm resize v --memory 1G")?;
    let digest = memory::write(&cluster, "v", "data", 32)?;

    cluster.node_mut(1).restart_with(&memory::NO_FREE_MEMORY)?;
    wait_for("memory to be paged out", TIMEOUT, || {
        Ok(cluster.vm(1, "v")?["warnings"]
            .to_string()
            .contains("paged out")
            .then_some(()))
    })?;
    cluster.node_mut(1).restart_with(&[])?;
    ready(&cluster, 1, "v")?;

    fp(&cluster, "vm resize v --memory 512M")?;
    fp(&cluster, "fork v --memory 768M")?;
    check(&cluster, "v-1", 1, 768)?;
    assert_eq!(memory::digest(&cluster, "v-1")?, digest);
    Ok(())
}

#[test]
fn ready_and_paused_forks_get_their_size_and_disk() -> anyhow::Result<()> {
    const LARGE: &str = "--memory 1G --cpus 2 --disk 6G";
    const HAS_GROWN: &str = "[ $(df -m / | tail -n 1 | tr -s ' ' | cut -d ' ' -f 2) -gt 5000 ]";
    let cluster = start(1, "")?;
    fp(&cluster, "snapshot create v job")?;
    fp(&cluster, "snapshot ready job -n 2")?;
    wait_for("two ready forks", TIMEOUT, || {
        Ok((cluster.node(1).json(&["snapshot", "show", "job"])?["ready"] == 2).then_some(()))
    })?;

    fp(
        &cluster,
        &format!("fork @job --name paused --paused {LARGE}"),
    )?;
    for (source, name) in [("@job", "ready"), ("v", "live")] {
        fp(&cluster, &format!("fork {source} --name {name} {LARGE}"))?;
        shell(&cluster, 1, name, HAS_GROWN)?;
        check(&cluster, name, 2, 1024)?;
    }

    fp(&cluster, "vm resume paused")?;
    wait_for("the paused fork's size", TIMEOUT, || {
        let size = shell(&cluster, 1, "paused", &format!("! {HAS_GROWN} || {SIZE}"))?;
        Ok(is_size(&size, 2, 1024).then_some(()))
    })
}

#[test]
fn a_container_with_maxima_loads_a_starter_and_its_forks_shrink() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    import_task(&cluster, "task")?;
    fp(
        &cluster,
        &format!("vm create v --image task --memory 1G --cpus 2 --wait {MAXIMA}"),
    )?;
    assert!(base_of(&cluster, "v")?.is_some(), "it has loaded a starter");
    assert!(is_size(&inside(&cluster, "v", SIZE)?, 2, 1024));

    fp(&cluster, "fork v --name small --memory 512M --cpus 1")?;
    assert!(is_size(&inside(&cluster, "small", SIZE)?, 1, 512));
    Ok(())
}

#[test]
fn each_fork_of_a_template_continues_at_its_snapshot_in_any_size() -> anyhow::Result<()> {
    let gateways = Gateways::start(1, &[])?;
    let draw =
        "while busybox sleep 0.2; do busybox cat /proc/sys/kernel/random/uuid >>/tmp/drawn; done";
    let start = format!(".set_start_cmd('{draw}', 'test -s /tmp/drawn')");
    build_small_template(&gateways, "job", &start)?;
    let cluster = gateways.cluster;
    let snapshots = items(&cluster, "snapshot")?.len();

    // Each fork runs for some seconds before the next one starts.
    let mut drawn = Vec::new();
    for vm in ["a", "b", "c", "d"] {
        fp(
            &cluster,
            &format!("fork @job --name {vm} --memory 512M --cpus 2"),
        )?;
        assert!(is_size(&inside(&cluster, vm, SIZE)?, 2, 512));
        drawn.push(inside(&cluster, vm, "sleep 4; cat /tmp/drawn")?);
    }
    let shared = |one: &str, other: &str| one.lines().filter(|line| other.contains(line)).count();
    // A draw may have been under way in the snapshot.
    let in_template = shared(&drawn[0], &drawn[1]) + 1;
    assert!(shared(&drawn[2], &drawn[3]) <= in_template, "{drawn:?}");
    assert_eq!(items(&cluster, "snapshot")?.len(), snapshots);

    fp(&cluster, "vm reset d --to job")?;
    assert!(is_size(&inside(&cluster, "d", SIZE)?, 2, 512));
    Ok(())
}

#[test]
fn a_kernel_that_cannot_grow_says_why() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    let words = "--cmdline=nr_cpus=1";
    boot(
        &cluster,
        1,
        &[("v", &["--max-memory=1G", "--max-cpus=2", words])],
    )?;
    let before = cluster.vm(1, "v")?;

    // A kernel without memory hotplug has no such folder.
    shell(
        &cluster,
        1,
        "v",
        "mount -t tmpfs none /sys/devices/system/memory",
    )?;
    refused(
        &cluster,
        "vm resize v --memory 1G",
        "CONFIG_ACPI_HOTPLUG_MEMORY",
    )?;
    refused(&cluster, "vm resize v --cpus 2", "does not know CPU 1")?;

    // Now the guest confirms no size, so the refused memory stays counted. The next refusal must not record it.
    let hide_cpus = "cd /sys/devices/system; mount -t tmpfs none cpu; mkdir -p cpu/cpu1/online";
    shell(&cluster, 1, "v", hide_cpus)?;
    refused(&cluster, "vm resize v --memory 1G", "256 MiB")?;
    refused(&cluster, "vm resize v --cpus 2", "set back to 1 vCPU")?;

    let after = cluster.vm(1, "v")?;
    assert_eq!(after["memoryBytes"], before["memoryBytes"]);
    assert_eq!(after["cpus"], 1);
    Ok(())
}

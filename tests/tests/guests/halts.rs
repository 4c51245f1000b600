//! Guests that QEMU pauses after an error: the reason is shown at once, and the guest continues when possible.

use std::{fs, io::Write as _, path::Path, process::Command, thread};

use anyhow::ensure;
use harness::{
    cluster::{Cluster, TIMEOUT},
    guests::shell,
    random::Random,
    small_disk::SmallDisk,
    wait_for,
};

fn fill(file: &Path, bytes: u64) -> anyhow::Result<()> {
    let (mut file, piece) = (fs::File::create(file)?, vec![1; 1 << 20]);
    for _ in 0..bytes >> 20 {
        file.write_all(&piece)?;
    }
    Ok(file.sync_all()?)
}

#[test]
fn a_guest_on_a_full_disk_pauses_and_continues_with_free_space() -> anyhow::Result<()> {
    let disk = SmallDisk::ext4(640 << 20)?;
    let cluster = Cluster::start_in(1, disk.folder()?)?;
    cluster.import("tiny", "")?;
    let node = cluster.node(1);
    node.fp(&["vm", "create", "v", "--image", "tiny", "--wait"])?
        .success()?;
    let filler = disk.path().join("filler");
    fill(&filler, disk.free()? - (16 << 20))?;

    // Write about twice the free space in small pieces. The guest is paused as soon as the disk is full.
    let piece = "yes 'a line of what is written' | head -c 1000000 >/run/piece";
    shell(&cluster, 1, "v", piece)?;
    let pieces = |to: &str| format!("for piece in $(seq 32); do cat /run/piece{to}; done");
    let script = format!("{}; md5sum < /root/file", pieces(" >>/root/file; sync"));
    let (state, summed) = thread::scope(|scope| {
        let writes = scope.spawn(|| shell(&cluster, 1, "v", &script));
        let shown = wait_for("the VM to be shown as paused", TIMEOUT, || {
            let vm = cluster.vm(1, "v")?;
            Ok((vm["state"] == "paused").then_some(vm))
        });
        let status = node.json(&["status"]);
        let resumed = node.fp(&["vm", "resume", "v"]);
        // Free the space before any result is checked: otherwise the guest would never finish.
        fs::remove_file(&filler)?;
        let summed = writes
            .join()
            .map_err(|_| anyhow::anyhow!("the writer panicked"))??;
        Ok::<_, anyhow::Error>(((shown?, status?, resumed?), summed))
    })?;
    let (vm, status, resumed) = state;
    ensure!(vm["reason"].to_string().contains("disk is full"), "{vm}");
    let problems = status["problems"].to_string();
    ensure!(problems.contains("VM v is paused"), "{problems}");
    resumed.refused(&["is paused", "disk is full"])?;

    let expected = format!("({}) | md5sum", pieces(""));
    let expected = shell(&cluster, 1, "v", &expected)?;
    ensure!(
        summed == expected,
        "the checksum of the data is {summed}, not {expected}"
    );
    cluster.wait_vm(1, "v", "running")?;
    let events = node.fp(&["events", "--vm", "v"])?;
    ensure!(events.out.contains("disk is full"), "{}", events.out);
    node.fp(&["vm", "rm", "--force", "v"])?.success()?;
    drop(cluster);
    Ok(())
}

/// Creates a disk image of random bytes, which cannot be compressed. Returns its path.
fn incompressible(folder: &Path, bytes: usize) -> anyhow::Result<String> {
    let (raw, disk) = (folder.join("raw"), folder.join("disk.qcow2"));
    let mut random = Random::new(1);
    let words = (0..bytes / 8).flat_map(|_| random.below(u64::MAX).to_le_bytes());
    fs::write(&raw, words.collect::<Vec<u8>>())?;
    let converted = Command::new("qemu-img")
        .args(["convert", "-f", "raw", "-O", "qcow2"])
        .args([&raw, &disk])
        .status()?;
    ensure!(converted.success(), "{converted}");
    Ok(disk.display().to_string())
}

/// All three agents share one disk, so the disks of the leader and of all voters are full.
#[test]
fn a_cluster_works_while_its_disks_are_full() -> anyhow::Result<()> {
    let disk = SmallDisk::in_memory(1 << 30)?;
    let mut cluster = Cluster::start_in(3, disk.folder()?)?;
    cluster.import("tiny", "")?;
    let leader = cluster.leader()?;
    let (places, filler) = ([leader, leader % 3 + 1], disk.path().join("filler"));
    for number in places {
        let (name, node) = (format!("v{number}"), format!("node{number}"));
        let create = [
            "vm", "create", &name, "--image", "tiny", "--node", &node, "--wait",
        ];
        cluster.node(number).fp(&create)?.success()?;
    }
    let folder = tempfile::tempdir()?;
    let upload = incompressible(folder.path(), 64 << 20)?;
    let import = |cluster: &Cluster, number: usize| {
        let name = format!("more{number}");
        let import = ["image", "import", &name, "--disk", &upload];
        cluster.node(number).fp(&import)
    };

    fill(&filler, disk.free()? - (16 << 20))?;
    for number in places {
        import(&cluster, number)?.refused(&["disk"])?;
        let vm = format!("v{number}");
        let capture = ["snapshot", "create", &vm, &format!("s{number}")];
        cluster.node(number).fp(&capture)?.refused(&["disk"])?;
    }
    // Data from the guests fills the rest of the disk.
    let write = "(dd if=/dev/zero of=/root/file bs=1M count=40; sync; echo done >/root/done) >/dev/null 2>&1 &";
    for number in places {
        shell(&cluster, number, &format!("v{number}"), write)?;
    }
    for number in places {
        cluster.wait_vm(number, &format!("v{number}"), "paused")?;
    }
    ensure!(disk.free()? < 1 << 20, "{} bytes are free", disk.free()?);
    for number in 0..100 {
        let (through, label) = (number % 3 + 1, format!("try=x{number}"));
        let label = ["node", "label", "node1", &label];
        cluster.node(through).fp(&label)?.success()?;
    }
    for number in places {
        cluster.node_mut(number).kill()?;
        cluster.node_mut(number).start()?;
        cluster.node_mut(number).wait_answers()?;
        cluster.wait_online(3)?;
    }
    let shown = cluster.node(leader).json(&["node", "show", "node1"])?;
    assert_eq!(shown["labels"]["try"], "x99", "{shown}");

    fs::remove_file(&filler)?;
    for number in places {
        let vm = format!("v{number}");
        cluster.wait_vm(number, &vm, "running")?;
        wait_for("the guest to finish writing", TIMEOUT, || {
            let done = cluster
                .node(number)
                .fp(&["exec", &vm, "--", "cat", "/root/done"])?;
            Ok((done.out == "done\n").then_some(()))
        })?;
        import(&cluster, number)?.success()?;
        cluster
            .node(number)
            .fp(&["snapshot", "create", &vm])?
            .success()?;
        cluster
            .node(number)
            .fp(&["vm", "rm", "--force", &vm])?
            .success()?;
    }
    drop(cluster);
    Ok(())
}

#[test]
fn a_fork_whose_memory_is_gone_fails_with_the_reason() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_image(1)?;
    let node = cluster.node(1);
    node.fp(&["vm", "create", "v", "--image", "tiny", "--wait"])?
        .success()?;
    harness::memory::snapshot(&cluster, "v", "kept")?;
    // After a restart, the agent gives forks the files on disk instead of the parent's shared memory.
    cluster.node_mut(1).restart_with(&[])?;
    cluster.wait_online(1)?;
    let node = cluster.node(1);
    node.fp(&["fork", "@kept", "--name", "f"])?.success()?;
    // Truncate the memory files, so that pages cannot be read. Under emulation QEMU gets a signal, under KVM the
    // virtual processor fails.
    for base in fs::read_dir(node.data.join("bases"))? {
        fs::File::options()
            .write(true)
            .open(base?.path())?
            .set_len(0)?;
    }
    // The program reads much of the guest's memory. Its VM fails before it can answer.
    let _lost = node.fp(&[
        "exec",
        "f",
        "--timeout",
        "5s",
        "--",
        "sh",
        "-c",
        "cat /proc/kallsyms /bin/* | sha256sum",
    ])?;
    let vm = cluster.wait_vm(1, "f", "failed")?;
    ensure!(vm["reason"].to_string().contains("QEMU"), "{vm}");
    ensure!(
        cluster.vm(1, "v")?["state"] == "running",
        "the parent must not be affected"
    );
    Ok(())
}

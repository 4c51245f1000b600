//! Disks as distributions publish them for clouds: they bring their own kernel and boot loader, and cloud-init applies
//! the settings of the VM.

use std::{
    env, fs, io::Read as _, net::TcpListener, path::PathBuf, process::Command, time::Duration,
};

use anyhow::Context as _;
use harness::{
    cluster::Cluster,
    guests::{published, ready, shell},
    pages::Page,
    repository,
    screens::Screenshot,
    wait_for,
};

/// Directory with the disks that deploy/build-cloud-disk.sh builds.
const DISKS: &str = "FP_TEST_CLOUD";
/// Names of further disks to boot, separated by spaces.
const MORE_DISKS: &str = "FP_CLOUD_DISKS";
/// Time limit for a boot. Without KVM, a distribution needs two minutes on an idle host.
const BOOT: &str = "15m";

fn disk(name: &str) -> String {
    let folder =
        env::var_os(DISKS).map_or_else(|| repository().join(".local/image/cloud"), PathBuf::from);
    folder.join(format!("{name}.raw")).display().to_string()
}

#[test]
fn a_cloud_disk_boots_with_its_settings_and_is_forked() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let node = cluster.node(1);
    let path = |name: &str| cluster.folder().join(name).display().to_string();
    // As VMware exports it.
    let exported = Command::new("qemu-img")
        .args(["convert", "-f", "raw", "-O", "vmdk"])
        .args([&disk("cloud"), &path("cloud.vmdk")])
        .status()?;
    anyhow::ensure!(
        exported.success(),
        "run deploy/build-cloud-disk.sh .local/image/cloud"
    );
    let keygen = ["-q", "-t", "ed25519", "-N", "", "-f", &path("key")];
    anyhow::ensure!(Command::new("ssh-keygen").args(keygen).status()?.success());
    fs::write(path("password"), "hunter2\n")?;
    // As an editor on Windows saves it.
    let data = "\u{feff}#cloud-config\r\nwrite_files: [{path: /etc/made, content: by the user}]\r\n\
                runcmd: [sleep 20, 'echo >>/etc/made']\r\n";
    fs::write(path("data"), data)?;
    let (guide, _) = Page::read("guides/images.md")?.split("deploy/build-image.sh")?;
    let settings = format!("key.pub --password @password --user-data data --timeout {BOOT}");
    let (boot, fork) = guide
        .replace(&[
            ("noble-server-cloudimg-amd64.img", "cloud.vmdk"),
            ("~/.ssh/id_ed25519.pub", &settings),
            ("10G", "4G"),
            ("-n 10", "-n 2"),
        ])?
        .split("fpagent fork")?;
    boot.run(&cluster)?;

    // GRUB prints this only if it has started the terminals of its settings, as on a distribution's disk.
    let console = node.fp(&["logs", "web"])?.out;
    anyhow::ensure!(
        console.contains("Loading Linux"),
        "GRUB was silent: {console}"
    );

    let found = shell(
        &cluster,
        1,
        "web",
        "hostname; cat /etc/made; df --output=size -BM / | tail -n 1; lsblk -dno NAME,SERIAL | grep -v forkypig-layers",
    )?;
    let lines: Vec<&str> = found.lines().map(str::trim).collect();
    anyhow::ensure!(
        lines.len() == 4 && lines[..2] == ["web", "by the user"],
        "{found}"
    );
    let size: u32 = lines[2].trim_end_matches('M').parse()?;
    anyhow::ensure!(size > 3_500, "the root file system has only {size} MiB");
    anyhow::ensure!(
        lines[3] == "vda",
        "the disk with the settings is still there: {found}"
    );
    let address = published(&cluster, 1, "web", 22)?;
    let login = Command::new("ssh")
        .args(["-i", &path("key"), "-p", &address.port().to_string()])
        .args([
            "-o",
            "StrictHostKeyChecking=no",
            "-o",
            "UserKnownHostsFile=/dev/null",
        ])
        .args(["debian@127.0.0.1", "sudo id -u"])
        .output()?;
    anyhow::ensure!(login.stdout == b"0\n", "{login:?}");

    node.fp(&["vm", "resize", "web", "--disk", "6G", "--timeout", BOOT])?
        .success()?;
    let size = shell(&cluster, 1, "web", "df --output=size -BM / | tail -n 1")?;
    let size: u32 = size.trim().trim_end_matches('M').parse()?;
    anyhow::ensure!(size > 5_400, "the resized file system has only {size} MiB");

    // The distribution's own kernel mounts a layer.
    fork.replace(&[(
        "fpagent fork web",
        "mkdir app; fpagent layer build app v1; fpagent fork web --timeout 5m --layer /srv/app=v1",
    )])?
    .run(&cluster)?;
    let mut keys = Vec::new();
    for name in ["web-1", "web-2"] {
        ready(&cluster, 1, name)?;
        let found = shell(
            &cluster,
            1,
            name,
            "hostname; cat /etc/ssh/ssh_host_ed25519_key.pub",
        )?;
        let (host, key) = found.split_once('\n').context("no key")?;
        anyhow::ensure!(host == name, "{found}");
        keys.push(key.to_owned());
    }
    anyhow::ensure!(keys[0] != keys[1], "two forks have the same SSH host key");
    Ok(())
}

#[test]
fn a_failure_of_cloud_init_is_reported_and_other_renderers_get_a_network() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let node = cluster.node(1);
    node.fp(&["image", "import", "a", &disk("networkd")])?
        .success()?;
    let data = cluster.folder().join("data").display().to_string();
    fs::write(&data, "#!/bin/sh\nexit 3\n")?;
    let create = format!("vm create v --image a --wait --timeout {BOOT} --user-data {data}");
    let created = node.fp(&create.split(' ').collect::<Vec<_>>())?;
    assert!(
        created.code == 1 && created.err.contains("scripts-user"),
        "{created:?}"
    );
    let look = "cat /run/systemd/netif/leases/* /etc/systemd/network/*; ls /etc/cloud";
    let found = shell(&cluster, 1, "v", look)?;
    for (text, is_there) in [
        ("ADDRESS=10.0.2.15", true),
        ("MACAddress", false),
        ("init.disabled", true),
    ] {
        assert_eq!(found.contains(text), is_there, "{text}: {found}");
    }
    Ok(())
}

#[test]
fn disks_without_cloud_init_or_with_uefi_get_an_agent() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let node = cluster.node(1);
    let more = env::var(MORE_DISKS).unwrap_or_default();
    for name in ["plain", "openrc"]
        .into_iter()
        .chain(more.split_whitespace())
    {
        node.fp(&["image", "import", name, &disk(name)])?
            .success()?;
        let create = format!("vm create {name} --image {name} --wait --timeout {BOOT}");
        node.fp(&create.split(' ').collect::<Vec<_>>())?.success()?;
        node.fp(&["fork", name, "--name", "copy"])?.success()?;
        assert_eq!(shell(&cluster, 1, "copy", "hostname")?.trim(), "copy");
        node.fp(&["vm", "rm", "--force", name, "copy"])?.success()?;
    }
    Ok(())
}

#[test]
fn a_disk_that_cannot_get_an_agent_is_forked_with_a_warning() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let node = cluster.node(1);
    node.fp(&["image", "import", "a", &disk("bare")])?
        .success()?;
    let created = node.fp(&[
        "vm",
        "create",
        "v",
        "--image",
        "a",
        "--wait",
        "--timeout",
        BOOT,
    ])?;
    created.success()?;
    assert!(
        created.err.contains("could not be installed"),
        "{created:?}"
    );
    let forked = node.fp(&["fork", "v"])?;
    forked.success()?;
    assert!(forked.err.contains("no guest agent"), "{forked:?}");
    for vm in ["v", "v-1"] {
        for words in [
            &["exec", vm, "--", "true"][..],
            &["vm", "wait", vm, "--for", "ready"],
        ] {
            node.fp(words)?
                .refused(&["has no agent", "`fpguest agent`"])?;
        }
    }
    Ok(())
}

/// Takes the root file system, the kernel and the initrd out of `$disk`.
const EXTRACT_KERNEL: &str = r#"
start=$(sfdisk --json "$disk" | jq '.partitiontable.partitions | max_by(.size).start')
dd if="$disk" of=root.raw bs=1M iflag=skip_bytes skip=$((start * 512)) conv=sparse
debugfs -R 'rdump /boot .' root.raw
mv boot/vmlinuz-* vmlinuz
mv boot/initrd.img-* initrd.img
"#;

#[test]
fn a_foreign_disk_with_a_separate_kernel_gets_an_agent() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let fp = |words: &str| harness::archives::run(&cluster, cluster.folder(), words)?.success();

    harness::containers::script(
        cluster.folder(),
        &format!("disk='{}'{EXTRACT_KERNEL}", disk("openrc")),
    )?;

    let files = "--kernel vmlinuz --initrd initrd.img --disk root.raw";
    fp(&format!(
        "image import foreign {files} --cmdline root=/dev/vda --boot-timeout 10m"
    ))?;
    fp(&format!(
        "vm create v --image foreign --memory 512M --cmdline console=ttyS0 --wait --timeout {BOOT}"
    ))?;
    fp("fork v --name copy")?;
    assert_eq!(shell(&cluster, 1, "copy", "hostname")?.trim(), "copy");
    Ok(())
}

#[test]
fn a_disk_without_virtio_and_our_agent_takes_keys_and_is_forked() -> anyhow::Result<()> {
    const TIMEOUT: Duration = Duration::from_secs(600);
    const GREEN: usize = 1;
    const BLUE: usize = 2;

    let cluster = Cluster::start(2)?;
    let fp = |words: &[&str]| cluster.node(1).fp(words)?.success();
    fp(&["image", "import", "d", &disk("sata"), "--hardware", "plain"])?;
    let create = "vm create p --image d --screen 800x600 --node node1 --egress all --wait";
    fp(&Vec::from_iter(create.split(' ')))?;

    let wait_for_colour = |channel: usize| {
        wait_for("the screen's colour", TIMEOUT, || {
            let picture =
                Screenshot::take(&cluster, 1, "p", &["--still", "2s", "--timeout", BOOT])?;
            let corner = picture.pixel(picture.size.0 - 20, picture.size.1 - 40);
            Ok((corner[channel] > 100 && corner[0] == 0).then_some(()))
        })
    };
    wait_for_colour(BLUE)?;
    fp(&["input", "p", "type", "root", "key", "enter"])?;
    wait_for_colour(GREEN)?;

    // The command is half typed at the fork.
    let server = TcpListener::bind("127.0.0.1:0")?;
    server.set_nonblocking(true)?;
    let port = server.local_addr()?.port();
    // `sync` uses the controller of the disk.
    let first_half = format!(
        "echo disk >note; sync; until ip route | grep -q default; do sleep 1; done; \
         echo >/dev/tcp/10.0.2.2/{port} $(cat note) $(ls /sys/bus | grep -c virtio) \
         $(grep -c 'Name=.*USB Tablet' /proc/bus/input/devices) "
    );
    fp(&["input", "p", "--timeout", BOOT, "type", &first_half])?;
    let picture = Screenshot::take(&cluster, 1, "p", &["--still", "5s"])?;
    fp(&["fork", "p", "--name", "copy", "--node", "node2"])?;
    assert_eq!(Screenshot::take(&cluster, 1, "copy", &[])?, picture);

    for vm in ["copy", "p"] {
        fp(&["input", vm, "type", vm, "key", "enter"])?;
        let (mut connection, _) = wait_for("a connection", TIMEOUT, || Ok(server.accept().ok()))?;
        let mut sent = String::new();
        connection.read_to_string(&mut sent)?;
        assert_eq!(sent, format!("disk 0 1 {vm}\n"));
    }
    Ok(())
}

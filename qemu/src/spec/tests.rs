//! Tests of the generated command lines and block nodes.

use super::*;
use crate::hardware::MachineType;

fn hardware() -> Hardware {
    Hardware {
        machine: MachineType::Microvm,
        accelerator: Accelerator::Tcg,
        cpu_model: "max".into(),
        cpu_features: Default::default(),
        cpus: 2,
        memory_bytes: 256 << 20,
        devices: vec![Device::Disk, Device::Rng],
    }
}

fn disk(n: u32) -> DiskNode {
    DiskNode {
        node: format!("d-{n}"),
        path: format!("layers/{n}.qcow2"),
    }
}

/// Command line of a machine without a disk that waits for a stream.
fn line(hardware: &Hardware) -> CommandLine<'_> {
    CommandLine {
        name: "v",
        hardware,
        start: Start::Incoming,
        disk: &[],
        network: NetworkLine {
            mac: [2, 0, 0, 0, 0, 0x1f],
            group_mac: [2, 0, 0, 0, 1, 3],
        },
        seed: None,
        cdrom: None,
        uefi_variables: None,
        merge_memory: false,
        can_overcommit: true,
        fds: Descriptors {
            qmp: 3,
            console: 4,
            port: None,
            volumes: None,
            group: None,
            network: None,
        },
    }
}

fn value_after<'a>(args: &'a [String], option: &str) -> Vec<&'a str> {
    args.windows(2)
        .filter(|pair| pair[0] == option)
        .map(|pair| pair[1].as_str())
        .collect()
}

#[test]
fn a_fork_opens_its_disk_and_waits_for_its_stream() {
    let (hardware, chain) = (hardware(), [disk(3), disk(2), disk(1)]);
    let line = CommandLine {
        name: "a,b",
        disk: &chain,
        ..line(&hardware)
    };
    let args = arguments(&line);
    assert_eq!(value_after(&args, "-name"), ["a,,b"]);
    assert_eq!(value_after(&args, "-incoming"), ["defer"]);
    assert_eq!(
        value_after(&args, "-accel"),
        ["tcg,tb-size=128,thread=single"]
    );
    assert!(value_after(&args, "-kernel").is_empty());
    assert!(args.contains(&"-S".to_owned()));
    let memory: Value = serde_json::from_str(value_after(&args, "-object")[0]).unwrap();
    assert_eq!(memory["qom-type"], "memory-backend-ram");
    let disk: Value = serde_json::from_str(value_after(&args, "-blockdev")[0]).unwrap();
    assert_eq!(disk["read-only"], false);
    assert_eq!(disk["backing"]["read-only"], true);
    assert_eq!(
        disk["backing"]["backing"]["file"]["filename"],
        "layers/1.qcow2"
    );
    assert_eq!(disk["backing"]["backing"]["backing"], Value::Null);
}

#[test]
fn each_node_of_a_disk_chain_has_a_format_and_a_backing() {
    let chain: Vec<_> = (0..5).map(disk).collect();
    let mut node = &disk_chain(&chain);
    for _ in 0..5 {
        assert_eq!(node["driver"], "qcow2");
        assert_eq!(node["file"]["driver"], "file");
        assert!(node.get("backing").is_some());
        node = &node["backing"];
    }
    assert_eq!(*node, Value::Null);
}

#[test]
fn a_q35_has_its_version_pci_devices_and_free_ports() {
    let (mut hardware, chain) = (hardware(), [disk(1)]);
    hardware.machine = MachineType::Q35("pc-q35-8.2".into());
    let line = CommandLine {
        disk: &chain,
        ..line(&hardware)
    };
    let args = arguments(&line);
    let machine = value_after(&args, "-machine")[0];
    assert!(machine.starts_with("pc-q35-8.2,memory-backend=m,mem-merge=off,hpet=off"));
    let drivers: Vec<String> = value_after(&args, "-device")
        .into_iter()
        .map(|device| serde_json::from_str::<Value>(device).unwrap()["driver"].to_string())
        .collect();
    let ports = drivers.iter().filter(|d| d.contains("pcie-root-port"));
    assert_eq!(ports.count(), FREE_PORTS as usize);
    assert_eq!(
        drivers[FREE_PORTS as usize..],
        [
            "\"pvpanic-pci\"",
            "\"virtio-blk-pci\"",
            "\"virtio-rng-pci\""
        ]
    );
}

#[test]
fn a_network_card_passes_its_frames_over_a_socket() {
    let mut hardware = hardware();
    let without = arguments(&line(&hardware));
    assert!(value_after(&without, "-netdev").is_empty());

    hardware.devices.push(Device::Network);
    let mut line = line(&hardware);
    line.fds.network = Some(5);
    let args = arguments(&line);
    assert_eq!(
        value_after(&args, "-netdev"),
        ["stream,id=net,server=on,addr.type=fd,addr.str=5"]
    );

    let card = value_after(&args, "-device").into_iter().last().unwrap();
    let card: Value = serde_json::from_str(card).unwrap();
    assert_eq!(card["mac"], "02:00:00:00:00:1f");
    assert_eq!(card["netdev"], "net");
}

#[test]
fn a_group_card_uses_its_socket_and_fits_into_a_microvm() {
    let mut hardware = hardware();
    hardware.devices = vec![
        Device::Disk,
        Device::Rng,
        Device::Port,
        Device::Network,
        Device::GroupNetwork,
    ];
    let chain = [disk(1)];
    let mut line = CommandLine {
        disk: &chain,
        ..line(&hardware)
    };
    line.fds.group = Some(6);
    let args = arguments(&line);
    assert_eq!(
        value_after(&args, "-netdev")[0],
        "dgram,id=group,local.type=fd,local.str=6"
    );
    let devices: Vec<Value> = value_after(&args, "-device")
        .into_iter()
        .map(|device| serde_json::from_str(device).unwrap())
        .collect();
    let card = devices.last().unwrap();
    assert_eq!(card["mac"], "02:00:00:00:01:03");
    assert_eq!(card["netdev"], "group");
    let virtio = |device: &&Value| device["driver"].as_str().unwrap().starts_with("virtio-");
    assert!(
        devices.iter().filter(virtio).count() <= 8,
        "the slots of a microvm"
    );
}

#[test]
fn machines_of_older_snapshots_keep_all_serial_ports() {
    let is_limited = |devices: &[Device]| {
        let hardware = Hardware {
            devices: devices.to_vec(),
            ..hardware()
        };
        arguments(&line(&hardware)).concat().contains("max_ports")
    };
    assert!(is_limited(&[Device::Port, Device::FewPorts]));
    assert!(!is_limited(&[Device::Port]));
}

#[test]
fn memory_is_merged_only_if_requested() {
    let hardware = hardware();
    for (merge_memory, wanted) in [(false, ",mem-merge=off,"), (true, ",mem-merge=on,")] {
        let args = arguments(&CommandLine {
            merge_memory,
            ..line(&hardware)
        });
        assert!(value_after(&args, "-machine")[0].contains(wanted));
    }
}

#[test]
fn only_roms_that_start_a_kernel_are_boot_roms() {
    assert!(is_boot_rom("/rom@genroms/linuxboot_dma.bin"));
    for block in [
        "pc.bios",
        "/rom@genroms/kvmvapic.bin",
        "/rom@etc/acpi/tables",
    ] {
        assert!(!is_boot_rom(block), "{block}");
    }
}

#[test]
fn a_machine_without_a_disk_has_no_disk_device() {
    let hardware = hardware();
    let line = CommandLine {
        start: Start::Boot {
            kernel: "k".into(),
            initrd: None,
            cmdline: "console=ttyS0".into(),
        },
        ..line(&hardware)
    };
    let args = arguments(&line);
    assert!(value_after(&args, "-blockdev").is_empty());
    let devices = value_after(&args, "-device");
    assert!(!devices.iter().any(|device| device.contains("blk")));
    assert!(devices[0].contains("\"pvpanic\""), "{devices:?}");
    assert_eq!(value_after(&args, "-append"), ["console=ttyS0"]);
}

#[test]
fn maximum_memory_is_reserved_only_if_the_host_demands_it() {
    let mut hardware = hardware();
    hardware.devices.push(Device::MemorySlots);

    for can_overcommit in [true, false] {
        let args = arguments(&CommandLine {
            can_overcommit,
            ..line(&hardware)
        });
        let is_unreserved = args.iter().any(|arg| arg.contains(r#""reserve":false"#));
        assert_eq!(is_unreserved, can_overcommit);
    }
}

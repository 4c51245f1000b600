//! Reads the disk with another program, as a guest would.

use std::{fs, process::Command};

use domain::{ImageId, MachineModel, RestartPolicy, VmId, VmSource, VmSpec};

use super::*;

fn vm() -> Vm {
    let spec = VmSpec {
        image: ImageId(1),
        memory_bytes: 1 << 30,
        disk_bytes: 1 << 30,
        machine: MachineModel::Q35,
        restart: RestartPolicy::Never,
        ..VmSpec::default()
    };
    Vm::new(
        VmId(7),
        "web".to_owned(),
        "ann",
        1,
        spec,
        VmSource::Image,
        0,
    )
}

#[test]
fn the_disk_has_the_settings_for_cloud_init() {
    let folder = tempfile::tempdir().unwrap();
    let first = FirstBoot {
        ssh_keys: vec!["ssh-ed25519 AAAA ann".to_owned()],
        password: "$6$salt$hash".to_owned(),
        user_data: "#cloud-config\npackages: [tree]\n".to_owned(),
        installs_agent: true,
        container: None,
    };
    let agent: Vec<u8> = (0..5_000u32).map(|n| n as u8).collect();
    let vm = vm();
    let path = folder.path().join("disk.iso");
    fs::write(&path, disk(&vm, [2, 0, 0, 0, 0, 7], &first, &agent)).unwrap();

    let read = |name: &str| {
        let read = Command::new("bsdtar")
            .arg("-xOf")
            .arg(&path)
            .arg(name)
            .output();
        read.expect("bsdtar (package libarchive-tools) is needed")
            .stdout
    };
    assert_eq!(read("FPGUEST"), agent);
    assert_eq!(read("USER-DATA"), first.user_data.as_bytes());
    let meta: Value = serde_json::from_slice(&read("META-DATA")).unwrap();
    assert_eq!(meta["local-hostname"], vm.name);
    assert_eq!(meta["public-keys"], json!(first.ssh_keys));
    let vendor = String::from_utf8(read("VENDOR-DATA")).unwrap();
    let parts = vendor.strip_prefix("#cloud-config-archive\n").unwrap();
    let parts: Value = serde_json::from_str(parts).unwrap();
    assert_eq!(parts[1]["content"], INSTALL);
    let password: Value = serde_json::from_str(parts[0]["content"].as_str().unwrap()).unwrap();
    assert_eq!(password["password"], first.password);
}

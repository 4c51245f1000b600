//! Reads the host's PCI functions and mediated devices from `/sys`.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use domain::HostDevice;

/// The folder with the kernel's buses.
pub const BUSES: &str = "/sys/bus";
/// PCI classes that are parts of the host itself: bridges, system peripherals, and instrumentation of processors.
const OF_THE_HOST: [u32; 3] = [0x06, 0x08, 0x13];

/// Why a device cannot be given to a VM, whether or not the host uses it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// The device has no IOMMU group.
    #[error("the IOMMU is disabled")]
    NoIommu,
    /// The IOMMU cannot separate the device from another card that has a driver.
    #[error("it shares its IOMMU group with {0}, which has the driver {1}")]
    SharedGroup(String, String),
    /// The device's own driver must keep running for its parts.
    #[error("it has SR-IOV functions or mediated devices: release those")]
    HasParts,
}

/// Lists all devices, ordered by address, without their descriptions.
pub fn list(buses: &Path) -> io::Result<Vec<HostDevice>> {
    let mut all = Vec::new();
    for bus in ["pci", "mdev"] {
        match fs::read_dir(buses.join(bus).join("devices")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            entries => {
                for entry in entries? {
                    all.extend(read(&entry?.path()));
                }
            }
        }
    }
    all.retain(|device| !OF_THE_HOST.contains(&(device.class >> 16)));
    all.sort_by(|one, other| one.address.cmp(&other.address));

    let obstacles: Vec<_> = all.iter().map(|device| obstacle(device, &all)).collect();
    for (device, obstacle) in all.iter_mut().zip(obstacles) {
        if let Some(obstacle) = obstacle {
            device.problem = obstacle.to_string();
        }
    }
    Ok(all)
}

/// Returns `None` if the device has just disappeared.
fn read(folder: &Path) -> Option<HostDevice> {
    let folder = fs::canonicalize(folder).ok()?;
    let mediated_type = link_name(&folder, "mdev_type");
    let (function, parent) = match folder.parent() {
        Some(parent) if !mediated_type.is_empty() => (parent, file_name(parent)),
        _ => (&*folder, link_name(&folder, "physfn")),
    };

    // The parent of a mediated device need not be a PCI device. Its numbers are then 0.
    let vendor = read_hex(function, "vendor");
    let model = read_hex(function, "device");
    Some(HostDevice {
        address: file_name(&folder),
        ids: format!("{vendor:04x}:{model:04x}"),
        class: read_hex(function, "class"),
        driver: link_name(&folder, "driver"),
        group: link_name(&folder, "iommu_group").parse().ok(),
        parent,
        mediated_type,
        ..HostDevice::default()
    })
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().display().to_string()
}

/// The name of a link's target. Empty if the link is missing.
fn link_name(folder: &Path, link: &str) -> String {
    file_name(&fs::read_link(folder.join(link)).unwrap_or_default())
}

/// The hexadecimal number in a file. 0 if the file is missing.
fn read_hex(folder: &Path, file: &str) -> u32 {
    let text = fs::read_to_string(folder.join(file)).unwrap_or_default();
    u32::from_str_radix(text.trim().trim_start_matches("0x"), 16).unwrap_or_default()
}

/// A device's folder in `/sys`.
pub fn folder(device: &HostDevice) -> PathBuf {
    let bus = if device.mediated_type.is_empty() {
        "pci"
    } else {
        "mdev"
    };
    [BUSES, bus, "devices", &device.address].iter().collect()
}

/// True if a driver offers the device to QEMU. Some devices have variants of `vfio-pci`.
pub fn has_vfio(device: &HostDevice) -> bool {
    device.driver.contains("vfio") || !device.mediated_type.is_empty()
}

/// True for functions of one card in one IOMMU group, such as a GPU and its audio output. The host gives them up
/// together.
pub fn go_together(one: &HostDevice, other: &HostDevice) -> bool {
    one.group == other.group && one.address.split('.').next() == other.address.split('.').next()
}

/// Finds out why no VM can get `device`, which is one of `all`.
pub fn obstacle(device: &HostDevice, all: &[HostDevice]) -> Option<Obstacle> {
    if device.group.is_none() {
        return Some(Obstacle::NoIommu);
    }
    if has_parts(device, all) {
        return Some(Obstacle::HasParts);
    }

    let mut group = all.iter().filter(|other| other.group == device.group);
    let other = group.find(|other| {
        let is_harmless = has_vfio(other) || matches!(other.driver.as_str(), "" | "pci-stub");
        !is_harmless && (!go_together(device, other) || has_parts(other, all))
    })?;
    Some(Obstacle::SharedGroup(
        other.address.clone(),
        other.driver.clone(),
    ))
}

/// True if `device` has SR-IOV functions or mediated devices.
fn has_parts(device: &HostDevice, all: &[HostDevice]) -> bool {
    all.iter().any(|other| other.parent == device.address)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn functions_and_mediated_devices_are_listed_with_their_obstacles() {
        let sys = tempfile::tempdir().unwrap();
        let add = |bus: &str, path: &str, class: &str, links: &str| {
            let folder = sys.path().join(path);
            let listed = sys.path().join(bus).join("devices");
            fs::create_dir_all(&folder).unwrap();
            fs::create_dir_all(&listed).unwrap();
            symlink(&folder, listed.join(folder.file_name().unwrap())).unwrap();
            fs::write(folder.join("class"), class).unwrap();
            for (link, target) in links.split(' ').filter_map(|link| link.split_once('=')) {
                symlink(format!("../{target}"), folder.join(link)).unwrap();
            }
        };
        add("pci", "0.0", "0x060400\n", "iommu_group=1 driver=pcieport");
        add("pci", "1.0", "0x030000\n", "iommu_group=1 driver=amdgpu");
        add("pci", "1.1", "0x040300\n", "iommu_group=1 driver=snd");
        add("pci", "2.0", "0x030200\n", "iommu_group=2 driver=i915");
        add("pci", "2.1", "0x030200\n", "iommu_group=2 physfn=2.0");
        add("pci", "3.0", "0x010802\n", "");
        add("mdev", "2.0/uuid", "", "iommu_group=3 mdev_type=half");
        let all = list(sys.path()).unwrap();
        let found: Vec<_> = all
            .iter()
            .map(|one| (one.kind(), &*one.parent, obstacle(one, &all)))
            .collect();
        let shared = Obstacle::SharedGroup("2.0".into(), "i915".into());
        let expected = [
            ("gpu", "", None),
            ("multimedia", "", None),
            ("gpu", "", Some(Obstacle::HasParts)),
            ("gpu", "2.0", Some(shared)),
            ("nvme", "", Some(Obstacle::NoIommu)),
            ("gpu", "2.0", None),
        ];
        assert_eq!(found, expected);
    }
}

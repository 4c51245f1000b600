//! Arguments of `image`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use units::parse_duration;

use super::{
    Change,
    build::{BUILD_EXAMPLES, BuildArgs, TinyArg},
    error::ValueError,
    guest::GuestAgent,
    owner::OwnerArg,
    screen::HardwareArg,
};

/// Help of `image`.
pub const IMAGE_EXAMPLES: &str = "\
Examples:
  fpagent image import debian debian-12-generic-amd64.qcow2
  fpagent image ls
  fpagent image rm tiny";

/// Subcommands of `image`.
#[derive(Debug, Subcommand)]
pub enum ImageCommand {
    /// Import an image: a disk, a kernel with an optional initrd, both, a CD, or a container image.
    ///
    /// The disk can be a raw, qcow2, VMDK, VDI, VHD or VHDX file, also compressed with gzip, xz, zstd or bzip2.
    /// The file must contain the whole disk.
    #[command(after_help = "\
Examples:
  fpagent image import ubuntu noble-server-cloudimg-amd64.img
  fpagent image import nginx docker://nginx:stable
  fpagent image import app docker-archive:app.tar
  fpagent image import appliance appliance.vmdk.xz
  fpagent image import old old.vdi --hardware plain,local-time    # no virtio drivers
  fpagent image import installer --cdrom installer.iso --hardware plain
  fpagent image import tiny --kernel vmlinuz --initrd initrd --disk disk.qcow2 \\
      --cmdline 'console=ttyS0' \\
      --ready-line 'forkypig-guest ready' --boot-timeout 30s")]
    Import(Box<ImportArgs>),
    /// Run a Dockerfile in a VM. The results are a snapshot to fork and an image to boot.
    ///
    /// Programs that RUN leaves running are part of the snapshot. With the additional instruction `READY COMMAND`, the
    /// build also starts the entry point, and waits until COMMAND succeeds. Unchanged steps do not run again.
    #[command(after_help = BUILD_EXAMPLES)]
    Build(Box<BuildArgs>),
    /// Create an image from the disk of a snapshot.
    #[command(after_help = "\
Examples:
  fpagent snapshot create demo installed
  fpagent image commit app demo@installed

The image gets the kernel and the settings of the snapshot's image. It has the files that a
fork of the snapshot has, but no memory.")]
    Commit {
        /// Name of the new image.
        name: String,
        /// Snapshot with the disk: SNAPSHOT, @SNAPSHOT or VM@SNAPSHOT.
        #[arg(value_parser = crate::project::vm_name)]
        snapshot: String,
        #[command(flatten)]
        owner: OwnerArg,
        #[command(flatten)]
        change: Change,
    },
    /// List all images.
    #[command(after_help = "Examples:\n  fpagent image ls -o wide")]
    Ls {
        /// Also show the cache of builds. JSON and YAML always have it.
        #[arg(short, long)]
        all: bool,
    },
    /// Show one image.
    #[command(after_help = "Examples:\n  fpagent image show tiny")]
    Show {
        /// Name or id of the image.
        image: String,
    },
    /// Change the boot timeout of an image.
    #[command(after_help = "Examples:\n  fpagent image set tiny --boot-timeout 5m")]
    Set {
        /// Name or id of the image.
        image: String,
        /// Time that a guest may take to print the ready line, such as 60s.
        #[arg(long, value_name = "TIME", value_parser = parse_duration)]
        boot_timeout: Duration,
        #[command(flatten)]
        change: Change,
    },
    /// Copy an image to more nodes. Without this, a node fetches the image when a VM needs it.
    #[command(after_help = "\
Examples:
  fpagent image replicate tiny --replicas 3
  fpagent image replicate tiny --node node2 --node node3")]
    Replicate {
        /// Name or id of the image.
        image: String,
        /// Node to copy the image to; repeatable.
        #[arg(long = "node", value_name = "NODE", conflicts_with = "replicas")]
        nodes: Vec<String>,
        /// Number of nodes that hold the image afterwards.
        #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..))]
        replicas: u32,
    },
    /// Delete an image. Refused while VMs or snapshots made from it exist.
    #[command(after_help = "Examples:\n  fpagent image rm tiny")]
    Rm {
        /// Name or id of the image.
        image: String,
        #[command(flatten)]
        change: Change,
    },
}

/// Arguments of `image import`.
#[derive(Debug, Args)]
pub struct ImportArgs {
    /// Name of the image.
    pub name: String,
    /// Root disk, or a container image: docker://REGISTRY/NAME:TAG, docker-archive:FILE, oci:DIR or oci-archive:FILE.
    #[arg(value_name = "DISK", conflicts_with = "disk")]
    pub file: Option<PathBuf>,
    /// Expected SHA-256 of the disk's file, as its publisher lists it. Another file is refused.
    #[arg(long, value_name = "HEX", value_parser = sha256)]
    pub sha256: Option<[u8; 32]>,
    /// Linux kernel.
    #[arg(long, value_name = "FILE", required_unless_present_any = ["disk", "file", "cdrom"])]
    pub kernel: Option<PathBuf>,
    /// Initial RAM file system (initrd) for the kernel.
    #[arg(long, value_name = "FILE", requires = "kernel")]
    pub initrd: Option<PathBuf>,
    /// Kernel command line.
    #[arg(
        long,
        value_name = "TEXT",
        allow_hyphen_values = true,
        requires = "kernel",
        default_value = "",
        hide_default_value = true
    )]
    pub cmdline: String,
    /// Root disk; the same as DISK.
    #[arg(long, value_name = "FILE")]
    pub disk: Option<PathBuf>,
    /// CD or DVD. VMs of the image have it in a drive, and begin with an empty disk.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["disk", "file", "kernel", "guest_agent"])]
    pub cdrom: Option<PathBuf>,
    /// Hardware for a system without virtio drivers, comma-separated.
    #[arg(long, value_enum, value_delimiter = ',', conflicts_with = "kernel")]
    pub hardware: Vec<HardwareArg>,
    /// Line that the guest prints on its console when it has booted.
    #[arg(
        long,
        value_name = "TEXT",
        allow_hyphen_values = true,
        default_value = "",
        hide_default_value = true
    )]
    pub ready_line: String,
    /// Time that a guest may take to boot [default: 60s; 15m for an image that boots from its disk].
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub boot_timeout: Option<Duration>,
    /// Agent program in the guests [default: forkypig; none with --hardware or --cdrom].
    #[arg(long, value_enum)]
    pub guest_agent: Option<GuestAgent>,
    #[command(flatten)]
    pub tiny: TinyArg,
    #[command(flatten)]
    pub owner: OwnerArg,
    #[command(flatten)]
    pub change: Change,
}

/// Parses a SHA-256. Accepts the prefix that container tools write, and capital letters.
fn sha256(text: &str) -> Result<[u8; 32], ValueError> {
    let digits = text.trim().trim_start_matches("sha256:");
    if !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return Err(ValueError::NotHexadecimal);
    }
    let bytes: Vec<u8> = digits
        .as_bytes()
        .chunks(2)
        .filter_map(|pair| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok())
        .collect();
    match <[u8; 32]>::try_from(bytes) {
        Ok(hash) if digits.len() == 64 => Ok(hash),
        _ => Err(ValueError::HashLength(digits.len())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_are_read_as_publishers_write_them() {
        let sum = "0F".repeat(32);
        assert_eq!(sha256(&sum), Ok([15; 32]));
        assert_eq!(sha256(&format!("sha256:{sum} ")), Ok([15; 32]));
        assert!(
            sha256(&sum.repeat(2))
                .unwrap_err()
                .to_string()
                .contains("SHA-512")
        );
        assert!(sha256(&sum[1..]).unwrap_err().to_string().contains("63"));
        assert!(sha256("SHA256 (disk)").is_err());
    }
}

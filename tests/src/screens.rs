//! Guests for the tests of screens, which boot in a second and know nothing of us, and screenshots as pixels.

use std::{fs, io::Cursor, path::PathBuf, time::Duration};

use anyhow::Context as _;

use crate::{cluster::Cluster, wait_for};

/// A boot sector that paints a pixel for each character that is typed, and prints it on the serial console. It prints
/// `>` when it is ready.
const PAINTER: &[u8] = &[
    0xb8, 0x13, 0x00, 0xcd, 0x10, // the BIOS's mode of 320x200 pixels
    0x68, 0x00, 0xa0, 0x07, 0x31, 0xff, // es:di = the first pixel
    0xb0, b'>', // al = the first character
    0xaa, // paint it
    0xba, 0xf8, 0x03, 0xee, // print it
    0x30, 0xe4, 0xcd, 0x16, // al = the next key
    0xeb, 0xf5, // back to painting
];

/// The program of a CD. It prints `?`, waits for a key, copies its second sector to the disk's first, and reboots.
const INSTALLER: &[u8] = &[
    0xb0, b'?', 0xba, 0xf8, 0x03, 0xee, // print
    0x30, 0xe4, 0xcd, 0x16, // wait for a key
    0x31, 0xc0, 0x8e, 0xc0, 0xbb, 0x00, 0x7e, // es:bx = the second sector
    0xb8, 0x01, 0x03, 0xb9, 0x01, 0x00, 0xba, 0x80, 0x00, 0xcd, 0x13, // write
    0xb0, 0xfe, 0xe6, 0x64, 0xf4, // reset
];

/// A boot sector that prints the first letter of its hypervisor's name, at its start and after each key.
const DETECTOR: &[u8] = &[
    0x66, 0xb8, 0x00, 0x00, 0x00, 0x40, 0x0f, 0xa2, // cpuid 0x40000000
    0x88, 0xd8, 0xba, 0xf8, 0x03, 0xee, // print bl
    0x30, 0xe4, 0xcd, 0x16, // wait for a key
    0xeb, 0xec, // back to the start
];

const CD_SECTOR: usize = 2048;
const TIMEOUT: Duration = Duration::from_secs(60);

fn boot_sector(code: &[u8]) -> Vec<u8> {
    let mut sector = code.to_vec();
    sector.resize(510, 0);
    sector.extend([0x55, 0xaa]);
    sector
}

/// Writes a disk with the painter.
pub fn painter_disk(cluster: &Cluster) -> anyhow::Result<String> {
    write_disk(cluster.folder().join("painter.raw"), PAINTER)
}

/// Writes a disk that prints the first letter of its hypervisor's name, at its start and after each key.
pub fn detector_disk(cluster: &Cluster) -> anyhow::Result<String> {
    write_disk(cluster.folder().join("detector.raw"), DETECTOR)
}

fn write_disk(path: PathBuf, code: &[u8]) -> anyhow::Result<String> {
    let mut disk = boot_sector(code);
    disk.resize(1 << 20, 0);
    write(path, &disk)
}

/// Writes a CD that installs the painter (El Torito, without emulation).
pub fn installer_cd(cluster: &Cluster) -> anyhow::Result<String> {
    const SECTORS: u8 = 32;
    const CATALOG: u8 = 19;
    const PROGRAM: u8 = 20;

    let mut cd = vec![0; usize::from(SECTORS) * CD_SECTOR];
    let mut put = |sector: u8, offset: usize, bytes: &[u8]| {
        let start = usize::from(sector) * CD_SECTOR + offset;
        cd[start..start + bytes.len()].copy_from_slice(bytes);
    };

    put(16, 0, b"\x01CD001\x01");
    put(16, 80, &[SECTORS]);
    put(17, 0, b"\x00CD001\x01EL TORITO SPECIFICATION");
    put(17, 71, &[CATALOG]);
    put(18, 0, b"\xffCD001\x01");

    // The catalog's header with its checksum, and an entry that loads four sectors of 512 bytes.
    put(CATALOG, 0, &[1]);
    put(CATALOG, 28, &[0xaa, 0x55, 0x55, 0xaa]);
    put(CATALOG, 32, &[0x88, 0, 0, 0, 0, 0, 4, 0, PROGRAM]);

    put(PROGRAM, 0, &boot_sector(INSTALLER));
    put(PROGRAM, 512, &boot_sector(PAINTER));
    write(cluster.folder().join("installer.iso"), &cd)
}

fn write(path: PathBuf, content: &[u8]) -> anyhow::Result<String> {
    fs::write(&path, content)?;
    Ok(path.display().to_string())
}

/// Imports the painter as the image `painter`, for plain hardware.
pub fn import_painter(cluster: &Cluster) -> anyhow::Result<()> {
    let disk = painter_disk(cluster)?;
    let hardware = "plain,local-time,hyper-v";
    let import = ["image", "import", "painter", &disk, "--hardware", hardware];
    cluster.node(1).fp(&import)?.success()
}

/// Boots the painter on the first node, and waits until it takes keys.
pub fn boot_painter(cluster: &Cluster, vm: &str) -> anyhow::Result<()> {
    import_painter(cluster)?;
    let options = "--image painter --memory 64M --screen 640x480 --node node1 --wait";
    let create = Vec::from_iter(["vm", "create", vm].into_iter().chain(options.split(' ')));
    cluster.node(1).fp(&create)?.success()?;
    wait_printed(cluster, vm, ">")
}

/// Waits until a VM's console ends with `text`.
pub fn wait_printed(cluster: &Cluster, vm: &str, text: &str) -> anyhow::Result<()> {
    let mut printed = String::new();
    let waited = wait_for(&format!("{vm} prints {text:?}"), TIMEOUT, || {
        printed = cluster.node(1).fp(&["logs", vm])?.out;
        Ok(printed.ends_with(text).then_some(()))
    });
    waited.with_context(|| format!("it has printed {printed:?}"))
}

/// A decoded screenshot.
#[derive(PartialEq, Eq)]
pub struct Screenshot {
    pub size: (u32, u32),
    pub checksum: String,
    pixels: Vec<u8>,
}

impl std::fmt::Debug for Screenshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} with the checksum {}", self.size, self.checksum)
    }
}

impl Screenshot {
    /// Runs `fpagent screenshot` with these options through a node.
    pub fn take(
        cluster: &Cluster,
        through: usize,
        vm: &str,
        options: &[&str],
    ) -> anyhow::Result<Self> {
        let file = cluster.folder().join(format!("{vm}.png"));
        let file = file.display().to_string();
        let words = [&["screenshot", vm, &file], options].concat();
        let answer = cluster.node(through).json(&words)?;

        let mut reader = png::Decoder::new(Cursor::new(fs::read(file)?)).read_info()?;
        let mut pixels = vec![0; reader.output_buffer_size().context("too large")?];
        let frame = reader.next_frame(&mut pixels)?;
        Ok(Self {
            size: (frame.width, frame.height),
            checksum: answer["checksum"].as_str().context("no checksum")?.into(),
            pixels,
        })
    }

    /// Returns red, green and blue.
    pub fn pixel(&self, x: u32, y: u32) -> &[u8] {
        let start = (y * self.size.0 + x) as usize * 3;
        &self.pixels[start..start + 3]
    }
}

//! Tests with files that `qemu-img` writes.

use std::io::{Seek as _, SeekFrom, Write as _};

use super::*;
use crate::disk::partitions::{Firmware, firmware};

const SIZE: u64 = 8 << 20;

fn qemu_img(args: &[&str]) {
    let status = std::process::Command::new("qemu-img").args(args).status();
    assert!(status.unwrap().success(), "{args:?}");
}

/// A directory with a raw disk that has an MBR, code in it, and one partition with some data.
struct Disks(tempfile::TempDir);

impl Disks {
    fn new() -> Self {
        let disks = Self(tempfile::tempdir().unwrap());
        let mut raw = File::create(disks.path("raw")).unwrap();
        raw.set_len(SIZE).unwrap();
        let mut table = [0; 512];
        table[0] = 0xfa;
        // One Linux partition from sector 2048 to the end.
        table[446 + 4] = 0x83;
        table[446 + 8..446 + 12].copy_from_slice(&2048u32.to_le_bytes());
        table[446 + 12..446 + 16].copy_from_slice(&((SIZE / 512) as u32 - 2048).to_le_bytes());
        table[510..].copy_from_slice(b"\x55\xaa");
        raw.write_all(&table).unwrap();
        raw.seek(SeekFrom::Start(SIZE / 2)).unwrap();
        let noise: Vec<u8> = (0..300_000u32)
            .map(|n| (n.wrapping_mul(n) >> 7) as u8)
            .collect();
        raw.write_all(&noise).unwrap();
        disks
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).to_str().unwrap().to_owned()
    }

    fn format(&self, name: &str) -> Result<Format, NotADisk> {
        Format::of_file(&mut File::open(self.path(name)).unwrap())
    }

    /// Writes the raw disk in another format.
    fn write(&self, name: &str, format: &str, options: &str) {
        let (from, to) = (self.path("raw"), self.path(name));
        let mut args = vec!["convert", "-f", "raw", "-O", format];
        if !options.is_empty() {
            args.extend(["-o", options]);
        }
        qemu_img(&[args, vec![&from, &to]].concat());
    }
}

#[tokio::test]
async fn every_format_is_recognized_and_converted() {
    let disks = Disks::new();
    let importer = Importer {
        qemu_img: "qemu-img".into(),
        user: None,
    };
    let raw = fs::read(disks.path("raw")).unwrap();
    for (name, driver, options, format) in [
        ("raw", "", "", Format::Raw),
        ("vmdk", "vmdk", "", Format::Vmdk),
        ("stream", "vmdk", "subformat=streamOptimized", Format::Vmdk),
        ("vdi", "vdi", "", Format::Vdi),
        ("vhd", "vpc", "", Format::Vhd),
        ("fixed", "vpc", "subformat=fixed", Format::Vhd),
        ("vhdx", "vhdx", "", Format::Vhdx),
    ] {
        if name != "raw" {
            disks.write(name, driver, options);
        }
        assert_eq!(disks.format(name).unwrap(), format, "{name}");
        let (from, to) = (disks.path(name), disks.path("converted"));
        fs::write(&to, "").unwrap();
        let converted = importer.convert(Path::new(&from), format, Path::new(&to));
        converted.await.unwrap();
        assert_eq!(disks.format("converted").unwrap(), Format::Qcow2, "{name}");
        let bytes = importer.virtual_bytes(Path::new(&to)).await.unwrap();
        assert!(bytes >= SIZE, "{name}: {bytes}");
        fs::write(disks.path("scratch"), "").unwrap();
        let scratch = disks.path("scratch");
        let content = importer.beginning(Path::new(&to), SIZE as usize, Path::new(&scratch));
        assert!(content.await.unwrap() == raw, "{name} has other content");
        assert_eq!(firmware(&raw), Some(Firmware::Bios));

        // Half of the file, as after an interrupted download.
        if format != Format::Vhdx {
            let length = fs::metadata(&from).unwrap().len();
            File::options()
                .write(true)
                .open(&from)
                .unwrap()
                .set_len(length / 2)
                .unwrap();
            // Without its footer, a VHD disk of fixed size looks like a raw one.
            let cut = disks.format(name).unwrap_err();
            assert!(matches!(cut, NotADisk::Incomplete { .. }), "{name}: {cut}");
            fs::write(disks.path("raw"), &raw).unwrap();
        }
    }
}

#[test]
fn files_that_cannot_be_imported_are_refused_with_the_reason() {
    let disks = Disks::new();
    disks.write("good", "qcow2", "");
    let (good, backed, split) = (
        disks.path("good"),
        disks.path("backed"),
        disks.path("split"),
    );
    qemu_img(&[
        "create", "-q", "-f", "qcow2", "-F", "qcow2", "-b", &good, &backed,
    ]);
    let data_file = format!("data_file={}", disks.path("data"));
    qemu_img(&[
        "create", "-q", "-f", "qcow2", "-o", &data_file, &split, "1M",
    ]);
    disks.write("parts.vmdk", "vmdk", "subformat=monolithicFlat");
    let write = |name: &str, content: &[u8]| fs::write(disks.path(name), content).unwrap();
    write("text", b"<!DOCTYPE html><title>Not found</title>");
    write("packed", b"\xfd7zXZ\0\0\x04");
    write("noise", &[7, 0, 1, 200, 99]);
    write("luks", b"LUKS\xba\xbe\0\x02");
    let mut cd = vec![0; 0x8800];
    cd[510..512].copy_from_slice(b"\x55\xaa");
    cd[0x8001..0x8006].copy_from_slice(b"CD001");
    write("cd", &cd);
    let whole = fs::read(&good).unwrap();
    write("cut", &whole[..whole.len() / 2]);
    write("header", &whole[..30]);

    assert_eq!(disks.format("good").unwrap(), Format::Qcow2);
    for (name, words) in [
        ("backed", "backing file"),
        ("split", "other files"),
        ("parts.vmdk", "other files"),
        ("text", "text"),
        ("packed", "compressed with xz"),
        ("noise", "no disk"),
        ("luks", "encrypted"),
        ("cd", "image of a CD"),
        ("cut", "incomplete"),
        ("header", "incomplete"),
    ] {
        let problem = disks.format(name).unwrap_err().to_string();
        assert!(problem.contains(words), "{name}: {problem}");
    }
}

/// Flattens the files `chain` into the file `flat`, with twice the size of the raw disk.
async fn flatten(disks: &Disks, chain: &[&str]) -> Result<(), DiskError> {
    let importer = Importer {
        qemu_img: "qemu-img".into(),
        user: None,
    };
    let [scratch, flat] = ["scratch", "flat"].map(|name| PathBuf::from(disks.path(name)));
    for path in [&scratch, &flat] {
        File::create(path).unwrap();
    }
    let chain = chain
        .iter()
        .map(|name| File::open(disks.path(name)).unwrap());
    importer
        .flatten(chain.collect(), 2 * SIZE, &scratch, &flat)
        .await?;
    assert_eq!(importer.virtual_bytes(&flat).await?, 2 * SIZE);
    Ok(())
}

#[tokio::test]
async fn flattening_reads_only_the_stated_chain() {
    let disks = Disks::new();
    let [raw, top, flat, other] = ["raw", "top", "flat", "other"].map(|name| disks.path(name));
    fs::write(&other, vec![1; 1 << 20]).unwrap();
    disks.write("base", "qcow2", "compat=1.1");
    qemu_img(&["create", "-q", "-f", "qcow2", &top, "8M"]);
    for file in [&top, &disks.path("base")] {
        qemu_img(&["rebase", "-u", "-F", "raw", "-b", &other, file]);
    }
    flatten(&disks, &["top", "base"]).await.unwrap();
    qemu_img(&["compare", "-q", "-f", "raw", "-F", "qcow2", &raw, &flat]);

    disks.write("split", "qcow2", &format!("data_file={other}"));
    let refused = flatten(&disks, &["top", "split"]).await.unwrap_err();
    assert!(
        matches!(refused, DiskError::NotADisk(NotADisk::InOtherFiles)),
        "{refused}"
    );
}

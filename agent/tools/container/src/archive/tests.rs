use std::{fs::File, io::Write as _, os::unix::fs::FileExt as _, process::Command};

use proptest::{prelude::*, test_runner::RngSeed};
use tar::EntryType;

use super::{content::BLOCK, *};

/// Each entry as `PATH TYPE UID TIME`, with its content.
fn read(bytes: &[u8]) -> io::Result<Vec<(String, Vec<u8>)>> {
    let mut all = Vec::new();
    for_each(&mut decompress(bytes)?, |path, entry| {
        let Header {
            kind,
            uid,
            modified,
            ..
        } = entry.header;
        let mut content = Vec::new();
        entry.take(64 << 20).read_to_end(&mut content)?;
        all.push((
            format!("{} {kind:?} {uid} {modified}", path.display()),
            content,
        ));
        Ok(())
    })?;
    Ok(all)
}

fn listed(bytes: &[u8]) -> Vec<String> {
    let entries = read(bytes).unwrap().into_iter();
    entries
        .map(|(line, content)| format!("{line} {}", content.escape_ascii()))
        .collect()
}

/// One padded entry of user 7 and time 9, after `change` of its header.
fn entry(path: &str, content: &[u8], change: impl FnOnce(&mut tar::Header)) -> Vec<u8> {
    let mut header = tar::Header::new_ustar();
    header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
    header.set_entry_type(EntryType::Regular);
    header.set_size(content.len() as u64);
    header.set_uid(7);
    header.set_mtime(9);
    change(&mut header);
    header.set_cksum();

    let mut bytes = [header.as_bytes(), content].concat();
    bytes.resize(bytes.len().next_multiple_of(BLOCK), 0);
    bytes
}

fn records(kind: EntryType, text: &str) -> Vec<u8> {
    entry("records", text.as_bytes(), |header| {
        header.set_entry_type(kind)
    })
}

/// Packs a file with this many holes and another file with GNU tar. Returns the archive and the first content.
fn sparse_archive(options: &[&str], holes: u64) -> (Vec<u8>, Vec<u8>) {
    let folder = tempfile::tempdir().unwrap();
    let file = File::create(folder.path().join("data")).unwrap();
    for number in 1..holes {
        file.write_all_at(&number.to_le_bytes(), number << 13)
            .unwrap();
    }
    file.set_len((holes << 13) + 5).unwrap();
    std::fs::write(folder.path().join("next"), "text").unwrap();

    let packed = Command::new("tar")
        .args(["--create", "--sparse", "--hole-detection=raw"])
        .args(options)
        .args(["data", "next"])
        .current_dir(&folder)
        .output()
        .unwrap();
    assert!(packed.status.success(), "{packed:?}");
    (
        packed.stdout,
        std::fs::read(folder.path().join("data")).unwrap(),
    )
}

const SPARSE_FORMATS: [&[&str]; 4] = [
    &["--format=gnu"],
    &["--format=posix", "--sparse-version=0.0"],
    &["--format=posix", "--sparse-version=0.1"],
    &["--format=posix", "--sparse-version=1.0"],
];

#[test]
fn sparse_files_of_all_formats_have_their_name_and_content() {
    for options in SPARSE_FORMATS {
        for holes in [1, 3, 2000] {
            let (archive, content) = sparse_archive(options, holes);
            assert!(holes < 2000 || archive.len() < content.len() / 4);

            let [data, next] = read(&archive).unwrap().try_into().unwrap();
            assert!(
                data.0.starts_with("data Regular"),
                "{options:?}: {}",
                data.0
            );
            assert!(data.1 == content, "{options:?} with {holes} holes");
            assert_eq!(next.1, b"text");
        }
    }
}

#[test]
fn headers_of_other_tools_are_read_as_in_docker() {
    let mut signed_sum = entry("é", b"", |_| ());
    let sum = tar::Header::from_byte_slice(&signed_sum).cksum().unwrap() - 512;
    signed_sum[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());

    let archive = [
        records(EntryType::XGlobalHeader, "12 comment=\n"),
        entry("npm", b"1", |header| header.as_old_mut().uid.fill(0)),
        entry("blank", b"2", |header| header.as_old_mut().mtime.fill(b' ')),
        entry("of-1969", b"3", |header| {
            header.as_old_mut().mtime.fill(0xff)
        }),
        entry("old/", b"", |header| header.as_old_mut().linkflag = [0]),
        entry("sized", b"", |header| {
            header.set_entry_type(EntryType::Directory);
            header.set_size(4096);
        }),
        entry("name", b"4", |header| {
            let fields = header.as_ustar_mut().unwrap();
            fields.prefix[0] = b'p';
            fields.version = *b"  ";
        }),
        records(
            EntryType::XHeader,
            "14 mtime=-1.5\n8 path=\n15 uid=3000000\n",
        ),
        entry("kept", b"5", |_| ()),
        signed_sum,
    ];
    let expected = [
        "npm Regular 0 9 1",
        "blank Regular 7 0 2",
        "of-1969 Regular 7 0 3",
        "old Directory 7 9 ",
        "sized Directory 7 9 ",
        "p/name Regular 7 9 4",
        "kept Regular 3000000 9 5",
        "é Regular 7 9 ",
    ];
    assert_eq!(listed(&archive.concat()), expected);
}

#[test]
fn an_archive_may_end_anywhere_after_its_last_content() {
    let mut archive = entry("a", b"text", |_| ());
    archive.resize(20 << 20, 0);
    for length in [
        BLOCK + 4,
        BLOCK + 9,
        2 * BLOCK,
        3 * BLOCK,
        4 * BLOCK,
        archive.len(),
    ] {
        assert_eq!(listed(&archive[..length]), ["a Regular 7 9 text"]);
    }
    for length in [100, BLOCK, BLOCK + 3] {
        let error = read(&archive[..length]).unwrap_err();
        assert!(error.to_string().contains("truncated"), "{length}: {error}");
    }

    let file = entry("a", b"", |_| ());
    let lone_zeros = [&file[..], &[0; BLOCK], &file].concat();
    assert!(
        read(&lone_zeros)
            .unwrap_err()
            .to_string()
            .contains("damaged")
    );
}

#[test]
fn compressed_files_may_have_several_members_and_filling() {
    let parts = [entry("a", b"1", |_| ()), entry("b", b"2", |_| ())];
    let mut gzip = Vec::new();
    for part in &parts {
        let mut member = flate2::write::GzEncoder::new(&mut gzip, Default::default());
        member.write_all(part).unwrap();
    }
    gzip.resize(10240, 0);

    // pzstd begins with a frame that decoders skip.
    let mut zstd = b"\x50\x2a\x4d\x18\x01\0\0\0x".to_vec();
    zstd.extend(zstd::encode_all(&*parts.concat(), 1).unwrap());

    for archive in [gzip, zstd] {
        assert_eq!(listed(&archive), ["a Regular 7 9 1", "b Regular 7 9 2"]);
    }
}

#[test]
fn changed_archives_are_read_or_refused() {
    let archives = SPARSE_FORMATS.map(|options| sparse_archive(options, 6).0);
    let change = (
        0..4 * BLOCK,
        prop::sample::select(&b"\0\n ,019=LSx\x80\xff"[..]),
    );
    let config = ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::default()
    };

    proptest!(config, |(format in 0..archives.len(), changes in prop::collection::vec(change, 1..20))| {
        let mut archive = archives[format].clone();
        for (position, byte) in changes {
            archive[position] = byte;
        }
        for position in [0, 2 * BLOCK] {
            let block = archive[position..].first_chunk_mut().unwrap();
            let mut header = *tar_core::Header::from_bytes(block);
            header.set_checksum();
            *block = *header.as_bytes();
        }

        let _any = for_each(&mut &*archive, |_, entry| {
            let length = io::copy(&mut entry.take(1 << 20), &mut io::sink())?;
            assert_eq!(length, entry.header.size.min(1 << 20));
            Ok(())
        });
    });
}

mod disk;
mod model;

use std::{error::Error as _, fs, io::Read as _, path::Path};

use tar::{EntryType, Header};

use self::disk::{Disk, settings};
use super::{
    spool::{BLOCK, Content},
    *,
};
use crate::{archive, digest};

fn header(kind: EntryType, path: &str, size: u64) -> Header {
    let mut header = Header::new_gnu();
    // `set_path` refuses the paths that some tests need.
    header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
    header.set_entry_type(kind);
    header.set_size(size);
    header.set_mode(0o4750);
    header.set_uid(100_000);
    header.set_gid(7);
    header.set_mtime(0x6000_0000);
    header.set_cksum();
    header
}

/// Packs entries of the forms `folder/`, `file=content`, `link->target` and `hard link=>target`.
fn pack(entries: &[&str]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for entry in entries {
        let forms = [
            ("->", EntryType::Symlink),
            ("=>", EntryType::Link),
            ("=", EntryType::Regular),
        ];
        let form = forms
            .iter()
            .find_map(|(mark, kind)| Some((*kind, entry.split_once(mark)?)));
        let (kind, (path, rest)) = form.unwrap_or((EntryType::Directory, (entry, "")));
        let content = if kind.is_file() { rest } else { "" };
        let mut header = header(kind, path, content.len() as u64);
        if !kind.is_file() {
            header.set_link_name_literal(rest).unwrap();
            header.set_cksum();
        }
        archive
            .append_pax_extensions([("SCHILY.xattr.user.a", &b"b"[..])])
            .unwrap();
        archive.append(&header, content.as_bytes()).unwrap();
    }
    archive.into_inner().unwrap()
}

fn blob(bytes: &[u8], scratch: &Scratch) -> Blob {
    let (path, _) = scratch
        .store(&mut &*zstd::encode_all(bytes, 1).unwrap())
        .unwrap();
    Blob::whole(path).unwrap()
}

fn layer(bytes: &[u8], scratch: &Scratch) -> Input {
    Input::Layer(Layer {
        number: 1,
        blob: blob(bytes, scratch),
        digest: digest::of(bytes),
    })
}

fn inputs(layers: &[&[&str]], scratch: &Scratch) -> Vec<Input> {
    layers
        .iter()
        .map(|entries| layer(&pack(entries), scratch))
        .collect()
}

fn convert(layers: &[&[&str]], scratch: &Scratch) -> Disk {
    Disk::convert(&inputs(layers, scratch), 1, &settings(64 << 20), scratch)
}

/// The regular files that the layers leave.
fn files(layers: &[&[&str]]) -> Vec<String> {
    fn list(tree: &Tree, id: usize, path: &Path, spool: &mut Spool<'_>) -> Vec<String> {
        match &tree.nodes[id].kind {
            NodeKind::Folder(children) => children
                .iter()
                .flat_map(|(name, child)| list(tree, child.id, &path.join(name), spool))
                .collect(),
            NodeKind::File(content) => {
                let mut text = vec![0; content.size as usize];
                spool.read(content.runs[0].in_spool, &mut text).unwrap();
                vec![format!("{}={}", path.display(), text.escape_ascii())]
            }
            _ => Vec::new(),
        }
    }
    let scratch = Scratch::new().unwrap();
    let mut root = Root::default();
    let mut spool = root.unpack(&inputs(layers, &scratch), &scratch).unwrap();
    list(&root.tree, ROOT, "".as_ref(), &mut spool)
}

fn refusal(layer: Input, scratch: &Scratch) -> String {
    let error = Root::default()
        .write_lower(&[layer], "", scratch)
        .unwrap_err();
    error.source().unwrap().to_string()
}

/// Packs an empty file with PAX records.
fn with_records(records: &[(&str, &[u8])]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    archive
        .append_pax_extensions(records.iter().copied())
        .unwrap();
    archive
        .append(&header(EntryType::Regular, "file", 0), io::empty())
        .unwrap();
    archive.into_inner().unwrap()
}

#[test]
fn upper_layers_replace_and_delete() {
    let lower = ["a/x=1", "a/y=1", "b/c/x=1", "b/x=1", "d/x=1", "e=1", "f=>e"];
    let upper = [
        "a/",
        "a/.wh.x=",
        "b/c/y=2",
        "b/.wh..wh..opq=",
        "d=2",
        "d/.wh.x=",
        "missing/.wh.x=",
        "e=2",
        ".wh.e=",
    ];
    assert_eq!(
        files(&[&lower, &upper]),
        ["a/y=1", "b/c/y=2", "d=2", "e=2", "f=1"]
    );
}

#[test]
fn links_are_followed_inside_the_root() {
    let links = ["a/up->../../..", "a/top->/etc"];
    let through = ["a/up/x=1", "a/top/y=2", "/z=3"];
    assert_eq!(files(&[&links, &through]), ["etc/y=2", "x=1", "z=3"]);
}

#[test]
fn two_thousand_layers_are_applied_in_order() {
    let entries: Vec<_> = (1..=2000).map(|number| format!("n={number}")).collect();
    let entries: Vec<_> = entries.iter().map(String::as_str).collect();
    assert_eq!(files(&entries.chunks(1).collect::<Vec<_>>()), ["n=2000"]);
}

#[test]
fn bad_layers_are_refused() {
    let scratch = Scratch::new().unwrap();
    let huge = header(EntryType::Regular, "huge", 1 << 60);
    for (bytes, problem) in [
        (pack(&["a/../../x=1"]), "outside the root"),
        (pack(&["x=>../y"]), "outside the root"),
        (pack(&["a/", "b=>a"]), "is no file"),
        (pack(&["a->a", "a/x=1"]), "too many links"),
        (pack(&["a=1", "a/x=1"]), "not a directory"),
        (huge.as_bytes().to_vec(), "TMPDIR"),
        (
            with_records(&[("path", b"a\0b")]),
            "does not allow this name",
        ),
        (
            with_records(&[("SCHILY.xattr.user.", b"a")]),
            "invalid name",
        ),
        (
            with_records(&[("SCHILY.xattr.user.a", &[1; 4041])]),
            "larger than 4 KiB",
        ),
    ] {
        let said = refusal(layer(&bytes, &scratch), &scratch);
        assert!(said.contains(problem), "{said}");
    }
    let changed = Input::Layer(Layer {
        number: 1,
        digest: digest::of(b""),
        blob: blob(&pack(&["a=1"]), &scratch),
    });
    assert!(refusal(changed, &scratch).contains("checksum"));
}

#[test]
fn endless_names_and_padding_are_refused() {
    let name = header(EntryType::GNULongName, "name", 1 << 40);
    for start in [&name.as_bytes()[..], &[]] {
        let read = archive::for_each(&mut start.chain(io::repeat(0)), |_, _| Ok(()));
        assert!(read.unwrap_err().to_string().contains("belong to no file"));
    }
}

#[test]
fn large_folders_get_an_index_and_are_only_written_when_they_change() {
    let scratch = Scratch::new().unwrap();
    let mut root = Root::default();
    // More inodes than a group has, and more leaves than one level of the index has room for.
    for number in 0..8300 {
        let width = if number < 500 { number / 2 } else { 250 };
        put(
            &mut root.tree,
            &format!("big/é{number:0width$}"),
            Node::new(NodeKind::Pipe, 0o600),
        )
        .unwrap();
    }
    let mut chain = Vec::new();
    for input in inputs(
        &[
            &["big/sub/a=1"],
            &["big/sub/b=2"],
            &["big/.wh.é0=", "big/c=3"],
        ],
        &scratch,
    ) {
        chain.push(root.write_lower(&[input], "", &scratch).unwrap().qcow2);
    }
    chain.push(root.write_top(&[], &settings(0), &scratch).unwrap());

    let disk = Disk::check(chain);
    disk.shows("htree /big", &["Indirect levels: 1"]);
    assert_eq!(disk.ask("cat /big/sub/../c"), "3");
    assert_eq!(disk.ask("ls -p /big").matches("/010600/").count(), 8299);
    assert!(disk.chain[1].metadata().unwrap().len() < 100 << 10);
}

#[test]
fn the_disk_is_sound_and_has_names_owners_and_links() {
    let scratch = Scratch::new().unwrap();
    let links: Vec<_> = (0..300)
        .map(|number| format!("bin/{number:090}=>a"))
        .collect();
    let links: Vec<_> = links.iter().map(String::as_str).collect();
    let lower = [
        "a=text",
        "odd/line\nbreak é=",
        "l->a b",
        "m=>l",
        "lost+found/x=",
    ];
    let disk = convert(&[&lower, &[], &links], &scratch);

    disk.shows(
        "stat /a",
        &[
            "04750",
            "User: 100000",
            "Group: 7",
            "Links: 301",
            "mtime: 0x60000000",
            "user.a",
        ],
    );
    disk.shows("stat /etc/hosts", &["0644", "User: 0 Group: 0"]);
    disk.shows("stat /l", &["\"a b\"", "Links: 2"]);
    disk.shows("ls -p /odd", &["line break é"]);
    disk.shows("htree /bin", &["Indirect levels: 0"]);
}

#[test]
fn the_folders_of_the_configuration_exist() {
    let scratch = Scratch::new().unwrap();
    let config = r#"{"WorkingDir": "/app", "Volumes": {"/var/data": {}, "/file": {}}}"#;
    let settings = TopSettings {
        config: serde_json::from_str(config).unwrap(),
        ..settings(64 << 20)
    };
    let disk = Disk::convert(&inputs(&[&["file=1"]], &scratch), 1, &settings, &scratch);

    disk.shows("stat /app", &["directory", "0755"]);
    disk.shows("stat /var/data", &["directory", "0755"]);
    disk.shows("stat /file", &["regular"]);
}

#[test]
fn a_flat_disk_has_devices_huge_files_late_times_and_attributes() {
    let scratch = Scratch::new().unwrap();
    let mut root = Root::default();
    for (path, kind) in [
        (
            "null",
            NodeKind::Device {
                is_block: false,
                major: 1,
                minor: 3,
            },
        ),
        (
            "nvme",
            NodeKind::Device {
                is_block: true,
                major: 259,
                minor: 300,
            },
        ),
        (
            "huge",
            NodeKind::File(Content {
                size: 43 << 30,
                runs: Vec::new(),
            }),
        ),
    ] {
        put(
            &mut root.tree,
            path,
            Node {
                modified: 5_000_000_000,
                ..Node::new(kind, 0o600)
            },
        )
        .unwrap();
    }
    let file = with_records(&[
        ("SCHILY.xattr.user.empty", b""),
        ("SCHILY.xattr.user.z", &[7; 3000]),
        ("SCHILY.xattr.security.capability", b"abcde"),
    ]);

    let disk = Disk::check(vec![
        root.write_top(&[layer(&file, &scratch)], &settings(2 << 30), &scratch)
            .unwrap(),
    ]);
    disk.shows("stat /null", &["01:03", "2128"]);
    disk.shows("stat /nvme", &["block special", "259:300"]);
    disk.shows("stat /huge", &["Size: 46170898432", "ETB0"]);
    disk.shows(
        "ea_list /file",
        &[
            "user.empty (0)",
            "user.z (3000)",
            "security.capability (5) = \"abcde\"",
        ],
    );

    let totals = disk.ask("stats -h");
    let free = totals
        .split_once("Free blocks: ")
        .unwrap()
        .1
        .split(' ')
        .next()
        .unwrap();
    assert!(
        (2048..2200).contains(&(free.parse::<u64>().unwrap() / 256)),
        "{totals}"
    );
}

#[test]
fn deleted_files_cannot_be_read_on_the_disk() {
    let scratch = Scratch::new().unwrap();
    let disk = convert(&[&["a=secret", "b=public"], &[".wh.a="]], &scratch);

    let raw = fs::read(disk.raw).unwrap();
    let has = |text: &[u8]| raw.chunks(BLOCK).any(|block| block.starts_with(text));
    assert!(has(b"public") && !has(b"secret"));
}

#[test]
fn the_top_file_adds_modules_and_opens_folders_without_copying_them() {
    let scratch = Scratch::new().unwrap();
    let module = format!("lib/modules/6/a.ko={}", "m".repeat(1 << 20));
    let settings = TopSettings {
        open_folders: vec!["/usr/local".into()],
        ..settings(2 << 30)
    };
    for entries in [
        &[".wh..wh..opq="][..],
        &["lib->usr/lib"],
        &["lib/modules/6/a.ko=old"],
    ] {
        let mut all = vec![Input::Modules(blob(&pack(&[&module]), &scratch))];
        all.extend(inputs(&[entries, &["usr/local/a/b=1"]], &scratch));
        let disk = Disk::convert(&all, 1, &settings, &scratch);

        assert_eq!(disk.ask("cat /lib/modules/6/a.ko").len(), 1 << 20);
        disk.shows("stat /usr/local/a/b", &["0777"]);
        assert!(disk.chain[3].metadata().unwrap().len() < 256 << 10);
    }
}

#[test]
fn damaged_outlines_are_refused_or_harmless() {
    let scratch = Scratch::new().unwrap();
    let extra = Input::Extra(blob(&pack(&["a/b=1", "c=>a/b", "d->e"]), &scratch));
    let outline = fs::read(
        Root::default()
            .write_lower(&[extra], "", &scratch)
            .unwrap()
            .outline,
    )
    .unwrap();
    assert_eq!(OutlineHeader::read(&outline).unwrap().extra_paths.len(), 3);
    for length in 0..outline.len() {
        assert!(Root::resume(&[outline[..length].to_vec()]).is_err());
    }

    let plain = zstd::decode_all(&*outline).unwrap();
    let upper = inputs(&[&[".wh.a=", "d=2"]], &scratch);
    for (index, value) in
        (0..plain.len()).flat_map(|index| [0, 1, 2, 0x7f, 0xff].map(|value| (index, value)))
    {
        let mut changed = plain.clone();
        changed[index] = value;
        if let Ok(root) = Root::resume(&[zstd::encode_all(&*changed, 1).unwrap()]) {
            let _must_not_panic = root.write_top(&upper, &settings(0), &scratch);
        }
    }
}

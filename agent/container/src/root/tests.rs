use std::{fs, io::Read as _, path::Path, process::Command};

use tar::{EntryType, Header};

use super::{tree::ROOT, *};
use crate::{archive, digest, image::Blob};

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

fn layer(bytes: &[u8], scratch: &Scratch) -> Layer {
    let (path, _) = scratch
        .store(&mut &*zstd::encode_all(bytes, 1).unwrap())
        .unwrap();
    Layer {
        blob: Blob::whole(path).unwrap(),
        digest: digest::of(bytes),
    }
}

fn unpack(layers: &[&[&str]], scratch: &Scratch) -> Result<Root, LayerError> {
    let layers: Vec<_> = layers
        .iter()
        .map(|entries| layer(&pack(entries), scratch))
        .collect();
    Root::unpack(&layers, scratch)
}

/// The regular files that the layers leave.
fn files(layers: &[&[&str]]) -> Vec<String> {
    fn list(tree: &Tree, id: usize, path: &Path) -> Vec<String> {
        match &tree.nodes[id].kind {
            NodeKind::Folder(children) => children
                .iter()
                .flat_map(|(name, child)| list(tree, child.id, &path.join(name)))
                .collect(),
            NodeKind::File { content, .. } => vec![format!(
                "{}={}",
                path.display(),
                fs::read_to_string(content).unwrap()
            )],
            _ => Vec::new(),
        }
    }
    let scratch = Scratch::new().unwrap();
    list(&unpack(layers, &scratch).unwrap().0, ROOT, "".as_ref())
}

fn refusal(layer: Layer, scratch: &Scratch) -> String {
    Root::unpack(&[layer], scratch)
        .err()
        .unwrap()
        .source
        .to_string()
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
    ] {
        let said = refusal(layer(&bytes, &scratch), &scratch);
        assert!(said.contains(problem), "{said}");
    }
    let changed = Layer {
        digest: digest::of(b""),
        ..layer(&pack(&["a=1"]), &scratch)
    };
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
fn large_folders_keep_all_kinds_of_entries() {
    let scratch = Scratch::new().unwrap();
    // `big/z` is large itself, and is created in a staging folder.
    let mut entries = vec![
        "big/z/sub/deep=text".to_owned(),
        "link=>big/z/sub/deep".to_owned(),
    ];
    for number in 0..600 {
        entries.extend([
            format!("big/{number}={number}"),
            format!("big/z/{number}->a"),
        ]);
    }
    let entries: Vec<_> = entries.iter().map(String::as_str).collect();
    let root = unpack(&[&entries], &scratch).unwrap();
    let disk = root.write_disk(64 << 20, &scratch).unwrap();
    let run = |program: &str, arguments: &[&str]| {
        let ran = Command::new(program)
            .args(arguments)
            .arg(&disk)
            .output()
            .unwrap();
        assert!(ran.status.success(), "{ran:?}");
        String::from_utf8(ran.stdout).unwrap()
    };
    run("/sbin/e2fsck", &["-fn"]);
    let ask = |command: &str| run("/sbin/debugfs", &["-R", command]);
    assert_eq!(ask("cat /big/z/sub/../../99") + &ask("cat /link"), "99text");
    let counts = ["/big", "/big/z", "/lost+found"].map(|folder| {
        let listed = ask(&format!("ls -p {folder}"));
        let is_entry = |line: &&str| line.starts_with('/') && !line.starts_with("/0/");
        listed.lines().filter(is_entry).count() - 2
    });
    assert_eq!(counts, [601, 601, 0]);
}

#[test]
fn the_disk_is_sound_and_has_names_owners_and_links() {
    let scratch = Scratch::new().unwrap();
    let links: Vec<_> = (0..300)
        .map(|number| format!("bin/{number:090}=>a"))
        .collect();
    let mut entries = vec![
        "a=text",
        "<2>/",
        "<2>/-f \"x\" é\\=odd",
        "l->a b",
        "m=>l",
        "lost+found/",
    ];
    entries.extend(links.iter().map(String::as_str));
    let mut root = unpack(&[&entries], &scratch).unwrap();
    let device = NodeKind::Device {
        is_block: false,
        major: 1,
        minor: 3,
    };
    root.0
        .put("null".as_ref(), Node::new(device, 0o666))
        .unwrap();
    root.0
        .put("pipe".as_ref(), Node::new(NodeKind::Pipe, 0o600))
        .unwrap();
    root.make_bootable(&Config::default(), &scratch).unwrap();
    let disk = root.write_disk(64 << 20, &scratch).unwrap();

    let checked = Command::new("/sbin/e2fsck")
        .arg("-fn")
        .arg(&disk)
        .output()
        .unwrap();
    assert!(checked.status.success(), "{checked:?}");
    for (command, words) in [
        (
            "stat /a",
            &[
                "04750",
                "User: 100000",
                "Group: 7",
                "Links: 301",
                "mtime: 0x60000000",
                "user.a",
            ][..],
        ),
        ("stat /etc/hosts", &["0644", "User: 0 Group: 0"]),
        ("stat /l", &["\"a b\"", "Links: 2"]),
        ("stat /null", &["01:03"]),
        ("cat \"/<2>/-f \"\"x\"\" é\\\"", &["odd"]),
    ] {
        let said = Command::new("/sbin/debugfs")
            .args(["-R", command])
            .arg(&disk)
            .output()
            .unwrap();
        let said = String::from_utf8(said.stdout).unwrap();
        let said = said.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(
            words.iter().all(|word| said.contains(word)),
            "{command}: {said}"
        );
    }
}

#[test]
fn a_name_cannot_start_another_command() {
    let scratch = Scratch::new().unwrap();
    let write = |root: Root| root.write_disk(64 << 20, &scratch).unwrap_err().to_string();
    for entry in ["a\nmkdir b=", "a->b\rmkdir c"] {
        assert!(write(unpack(&[&[entry]], &scratch).unwrap()).contains("line breaks"));
    }
    let mut tree = Tree::new();
    tree.put(
        "a".as_ref(),
        Node::new(NodeKind::Link("\"".repeat(4095).into()), 0o777),
    )
    .unwrap();
    assert!(write(Root(tree)).contains("too long"));
}

//! Converts random layers, and compares the disk with a map of paths.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use proptest::{collection::vec, prelude::*, sample::Index};
use tar::EntryType;

use super::{
    disk::{Disk, settings},
    header, layer,
};
use crate::scratch::Scratch;

#[derive(Debug, Clone)]
enum Action {
    Folder,
    /// For each 3,000 bytes, whether they are zeros.
    File(Vec<bool>),
    /// The length of the target.
    Link(usize),
    HardLink(Index),
    Whiteout,
    Opaque,
}

#[derive(Debug, Clone)]
struct Step {
    folder: Index,
    name: String,
    action: Action,
}

fn step() -> impl Strategy<Value = Step> {
    let action = prop_oneof![
        8 => Just(Action::Folder),
        6 => vec(any::<bool>(), 0..7).prop_map(Action::File),
        2 => (57..63_usize).prop_map(Action::Link),
        5 => any::<Index>().prop_map(Action::HardLink),
        3 => Just(Action::Whiteout),
        1 => Just(Action::Opaque),
    ];
    (any::<Index>(), "[a-d]", action).prop_map(|(folder, name, action)| Step {
        folder,
        name,
        action,
    })
}

#[derive(Clone)]
struct File {
    /// Gives the owner, the time and the attribute. Only hard links share it.
    serial: u64,
    kind: EntryType,
    content: String,
}

#[derive(Default)]
struct Model {
    files: BTreeMap<PathBuf, File>,
    serial: u64,
}

type Archive = tar::Builder<Vec<u8>>;

impl Model {
    fn layer(&mut self, steps: &[Step]) -> Vec<u8> {
        let mut archive = Archive::new(Vec::new());
        self.put(
            "top".into(),
            EntryType::Directory,
            String::new(),
            &mut archive,
        );

        // Whiteouts affect only lower layers, and only folders that the layer does not name.
        let mut deletions: Vec<_> = steps.iter().map(|step| (self.folder(step), step)).collect();
        deletions.sort_by_key(|(folder, _)| folder.clone());
        for (folder, step) in deletions {
            self.delete(&folder, step, &mut archive);
        }

        for step in steps {
            self.create(step, &mut archive);
        }
        archive.into_inner().unwrap()
    }

    fn paths(&self, is_folder: bool) -> Vec<PathBuf> {
        self.files
            .iter()
            .filter(|(_, file)| file.kind.is_dir() == is_folder)
            .map(|(path, _)| path.clone())
            .collect()
    }

    fn folder(&self, step: &Step) -> PathBuf {
        step.folder.get(&self.paths(true)).clone()
    }

    fn remove(&mut self, top: &Path) {
        self.files.retain(|path, _| !path.starts_with(top));
    }

    fn delete(&mut self, folder: &Path, step: &Step, archive: &mut Archive) {
        let name = match step.action {
            _ if !self.files.contains_key(folder) => return,
            Action::Whiteout => {
                self.remove(&folder.join(&step.name));
                step.name.as_str()
            }
            Action::Opaque => {
                self.files
                    .retain(|path, _| path == folder || !path.starts_with(folder));
                ".wh..opq"
            }
            _ => return,
        };
        let path = format!("{}/.wh.{name}", folder.display());
        archive
            .append(&header(EntryType::Regular, &path, 0), &b""[..])
            .unwrap();
    }

    fn create(&mut self, step: &Step, archive: &mut Archive) {
        let path = self.folder(step).join(&step.name);
        match &step.action {
            Action::Folder => self.put(path, EntryType::Directory, String::new(), archive),
            Action::Link(length) => {
                self.put(path, EntryType::Symlink, "x".repeat(*length), archive)
            }
            Action::File(parts) => {
                let text = format!("{:03}", self.serial);
                let parts = parts
                    .iter()
                    .map(|is_zero| if *is_zero { "\0\0\0" } else { &text }.repeat(1000));
                self.put(path, EntryType::Regular, parts.collect(), archive);
            }
            Action::HardLink(target) if !self.paths(false).is_empty() => {
                let target = target.get(&self.paths(false)).clone();
                archive
                    .append_link(&mut header(EntryType::Link, "", 0), &path, &target)
                    .unwrap();
                let file = self.files[&target].clone();
                self.remove(&path);
                self.files.insert(path, file);
            }
            _ => {}
        }
    }

    fn put(&mut self, path: PathBuf, kind: EntryType, content: String, archive: &mut Archive) {
        self.serial += 1;
        let serial = self.serial;
        if serial.is_multiple_of(3) {
            archive
                .append_pax_extensions([("SCHILY.xattr.user.n", serial.to_string().as_bytes())])
                .unwrap();
        }

        let mut header = header(kind, "", 0);
        header.set_uid(serial);
        header.set_mtime(serial);
        if kind.is_symlink() {
            archive.append_link(&mut header, &path, &content).unwrap();
        } else {
            header.set_size(content.len() as u64);
            archive
                .append_data(&mut header, &path, content.as_bytes())
                .unwrap();
        }

        if !kind.is_dir() {
            self.remove(&path);
        }
        self.files.insert(
            path,
            File {
                serial,
                kind,
                content,
            },
        );
    }

    fn compare(&self, disk: &Disk) {
        let mut commands = Vec::new();
        for (path, file) in &self.files {
            let read = if file.kind.is_dir() { "ls -p" } else { "cat" };
            commands.extend(["stat", read].map(|command| format!("{command} {}", path.display())));
        }
        let answers = disk.ask_all(&commands);
        assert_eq!(answers.len(), commands.len());

        for ((path, file), answers) in self.files.iter().zip(answers.chunks(2)) {
            self.compare_file(path, file, &answers[0], &answers[1]);
        }
    }

    fn compare_file(&self, path: &Path, file: &File, status: &str, content: &str) {
        let serial = file.serial;
        let shows = |words: String| assert!(status.contains(&words), "{path:?}: {words}: {status}");
        shows(format!("User: {serial} "));
        shows(format!("mtime: {serial:#010x}:"));
        assert_eq!(status.contains("user.n"), serial.is_multiple_of(3));
        if serial.is_multiple_of(3) {
            shows(format!("= \"{serial}\""));
        }

        if file.kind.is_dir() {
            let children = self
                .files
                .keys()
                .filter(|child| child.parent() == Some(path));
            assert_eq!(
                content.split(' ').count(),
                2 + children.count(),
                "{path:?}: {content}"
            );
            return;
        }

        shows(format!(
            "Links: {} ",
            self.files
                .values()
                .filter(|other| other.serial == serial)
                .count()
        ));
        shows(format!(
            "Type: {}",
            if file.kind.is_file() {
                "regular"
            } else {
                "symlink"
            }
        ));
        assert!(
            content == file.content || status.contains(&format!("dest: \"{}\"", file.content)),
            "{path:?}"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: ProptestConfig::default().cases / 16, ..Default::default() })]

    #[test]
    fn the_disk_equals_the_model(layers in vec(vec(step(), 0..30), 1..7), per_file in 1..3_usize, free in 0..400_u64) {
        let scratch = Scratch::new().unwrap();
        let mut model = Model::default();
        let inputs: Vec<_> = layers.iter().map(|steps| layer(&model.layer(steps), &scratch)).collect();
        model.compare(&Disk::convert(&inputs, per_file, &settings(free << 20), &scratch));
    }
}

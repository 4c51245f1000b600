//! Describes a temporary fork for `fpagent diff`. `client::diff` asks the questions.

mod activity;
mod content;
mod ext4;
mod inodes;
mod mounts;
mod walk;

use std::{
    ffi::OsStr,
    io::{self, Write},
    os::unix::ffi::OsStrExt as _,
    path::Path,
};

use tree::Question;

pub use self::activity::stop_programs;
use self::{inodes::Inodes, mounts::Mounts, walk::Walk};

pub struct Survey {
    mounts: Mounts,
    inodes: Inodes,
    walk: Walk,
}

impl Survey {
    pub fn begin() -> io::Result<Self> {
        Ok(Self {
            mounts: Mounts::read()?,
            inodes: Inodes::default(),
            walk: Walk::default(),
        })
    }

    pub fn answer(&mut self, question: &Question, out: &mut dyn Write) -> io::Result<()> {
        let Self {
            mounts,
            inodes,
            walk,
        } = self;

        match question {
            Question::Freeze => {
                walk.mapped = activity::freeze(out)?;
                Ok(())
            }
            Question::Digests { root, parted, salt } => {
                *inodes = Inodes::read(mounts, path(root), *parted, *salt)?;
                inodes.print_digests(out)
            }
            Question::Inodes(ranges) => inodes.print_ranges(ranges, out),
            Question::Paths(numbers) => inodes::print_paths(numbers, out),
            Question::Search(numbers) => inodes::search(mounts, numbers, out),
            Question::Names(folders) => folders
                .iter()
                .try_for_each(|folder| inodes::print_names(mounts, path(folder), out)),
            Question::Untracked => walk.print_untracked(mounts, out),
            Question::Root(root) => walk.begin_at(mounts, path(root)),
            Question::Places(places) => walk.begin_with(mounts, places),
            Question::Files => walk.print_page(mounts, out),
            Question::Sums(files) => files
                .iter()
                .try_for_each(|file| content::print(path(file), content::sum, out)),
            Question::Texts(files) => files
                .iter()
                .try_for_each(|file| content::print(path(file), content::text, out)),
        }
    }
}

fn path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

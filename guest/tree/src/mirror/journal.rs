//! Keeps the base through a boot of the guest. An update writes only its own paths and texts.
//!
//! | file | content |
//! |---|---|
//! | `journal` | An [`Entry`] for each update, after its length |
//! | `texts` | The texts of the base, and the earlier ones that are retained, for merges with edits on the user's computer |
//!
//! Any other text is erased, because images and shares of the VM have this file too. New texts fill the gaps.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashSet},
    fs::{DirBuilder, File},
    io::{self, BufWriter, Read as _, Seek as _, SeekFrom, Write as _},
    ops::Range,
    os::unix::fs::{DirBuilderExt as _, FileExt as _},
    path::Path,
};

use rustix::fs::{FallocateFlags, fallocate};
use serde::{Deserialize, Serialize};

use super::{Base, Revision, Update, revise};
use crate::{
    message::{Hash, LENGTH, Piece, Place, decode, encode},
    record::Held,
    root::{Root, read_range},
};

const MAX_GAPS: usize = 64;
const APPEND_BUFFER: usize = 256 << 10;

pub struct Journal {
    file: File,
    texts: File,
    /// Where each text is.
    ranges: BTreeMap<Hash, Range<u64>>,
    retained: Vec<Hash>,
    pub base: Base,
    pub token: u128,
    pub notes: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
struct Entry {
    token: u128,
    revisions: Vec<Revision>,
    ranges: BTreeMap<Hash, Range<u64>>,
    retained: Vec<Hash>,
    notes: Option<Vec<u8>>,
}

impl Journal {
    pub fn open(directory: &Path) -> io::Result<Self> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory)?;
        let open = |name, appends| {
            let mut options = File::options();
            options
                .read(true)
                .write(true)
                .append(appends)
                .truncate(false)
                .create(true)
                .open(directory.join(name))
        };
        let mut journal = Self {
            file: open("journal", true)?,
            texts: open("texts", false)?,
            ranges: BTreeMap::new(),
            retained: Vec::new(),
            base: Base::new(),
            token: 0,
            notes: Vec::new(),
        };

        let mut bytes = Vec::new();
        journal.file.read_to_end(&mut bytes)?;
        let mut rest = bytes.as_slice();
        while let Some((length, body)) = rest.split_first_chunk::<LENGTH>()
            && let Some((entry, next)) = body.split_at_checked(u32::from_le_bytes(*length) as usize)
        {
            journal.replay(decode(entry)?);
            rest = next;
        }
        // A power cut may have left a part of an entry.
        journal.file.set_len((bytes.len() - rest.len()) as u64)?;

        // It may also have prevented an erasure.
        journal.forget_unused();
        journal.erase(journal.gaps())?;
        Ok(journal)
    }

    /// Records an update whose files are in `root` already. Of the texts that the base no longer has, only the `retained` stay.
    pub fn append(
        &mut self,
        root: &mut Root,
        mut update: Update,
        held: &Held,
        mut retained: Vec<Hash>,
    ) -> io::Result<()> {
        let mut gaps = self.gaps();
        // Only the largest are tried, so that many files take no more time each than a few.
        gaps.sort_by_key(|gap| Reverse(gap.end - gap.start));
        gaps.truncate(MAX_GAPS);
        let mut end = (&self.texts).seek(SeekFrom::End(0))?;
        let mut appended = BufWriter::with_capacity(APPEND_BUFFER, &self.texts);
        let mut ranges = BTreeMap::new();
        for Revision { path, synced, .. } in &mut update.entries {
            let node = &mut synced.node;
            if !node.is_text
                || self.ranges.contains_key(&node.hash)
                || ranges.contains_key(&node.hash)
            {
                continue;
            }
            let mut text = held.get(&node.hash).unwrap_or_default().to_vec();
            if !text.is_empty()
                || root.read(path, &(0..node.size), &mut text).is_ok()
                    && blake3::hash(&text) == node.hash
            {
                let gap = gaps.iter_mut().find(|gap| gap.end - gap.start >= node.size);
                let next = if let Some(gap) = gap {
                    self.texts.write_all_at(&text, gap.start)?;
                    &mut gap.start
                } else {
                    appended.write_all(&text)?;
                    &mut end
                };
                ranges.insert(node.hash, *next..*next + node.size);
                *next += node.size;
            } else {
                // A program has changed the file again. Without this version, an edit on both sides is a conflict.
                node.is_text = false;
            }
        }
        appended.flush()?;
        drop(appended);

        // The next boot must not take an erased text for a retained one.
        retained.retain(|hash| self.ranges.contains_key(hash));
        let entry = Entry {
            token: update.token,
            revisions: update.entries,
            ranges,
            retained,
            notes: update.notes,
        };
        let length = self.file.metadata()?.len();
        let written = self
            .texts
            .sync_data()
            .and_then(|()| self.file.write_all(&encode(&entry)?));
        if written.is_err() {
            self.file.set_len(length)?;
        }
        written?;
        self.replay(entry);
        self.file.sync_data()?;

        let unused = self.forget_unused();
        self.erase(unused)
    }

    pub fn has_retained(&self) -> bool {
        !self.retained.is_empty()
    }

    /// Returns the ranges of the forgotten texts.
    fn forget_unused(&mut self) -> Vec<Range<u64>> {
        let texts = self.base.values().filter(|one| one.node.is_text);
        let current = texts.map(|one| &one.node.hash);
        let needed = HashSet::<_>::from_iter(current.chain(&self.retained));
        let unused = self.ranges.extract_if(.., |hash, _| !needed.contains(hash));
        unused.map(|(_, range)| range).collect()
    }

    /// The unused parts of the file before its last text.
    fn gaps(&self) -> Vec<Range<u64>> {
        let mut used = Vec::from_iter(self.ranges.values().filter(|range| !range.is_empty()));
        used.sort_unstable_by_key(|range| range.start);
        let starts = [0].into_iter().chain(used.iter().map(|range| range.end));
        let gaps = starts.zip(&used).map(|(start, next)| start..next.start);
        gaps.filter(|gap| !gap.is_empty()).collect()
    }

    /// Also erases all after the last text.
    fn erase(&self, ranges: Vec<Range<u64>>) -> io::Result<()> {
        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        for range in ranges.iter().filter(|range| !range.is_empty()) {
            fallocate(&self.texts, hole, range.start, range.end - range.start)?;
        }
        let used = self.ranges.values().filter(|range| !range.is_empty());
        self.texts
            .set_len(used.map(|range| range.end).max().unwrap_or(0))
    }

    fn replay(&mut self, entry: Entry) {
        self.token = entry.token;
        self.ranges.extend(entry.ranges);
        self.retained = entry.retained;
        if let Some(notes) = entry.notes {
            self.notes = notes;
        }
        for revision in &entry.revisions {
            revise(&mut self.base, revision);
        }
    }

    /// Reads pieces of files, and of the base's texts.
    pub fn read(&self, root: &mut Root, pieces: &[Piece]) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        for Piece { place, range } in pieces {
            match place {
                Place::Path(path) => root.read(path, range, &mut bytes)?,
                Place::Recorded(hash) => {
                    let offset = self.ranges.get(hash).ok_or(io::ErrorKind::NotFound)?.start;
                    read_range(
                        &self.texts,
                        &(offset + range.start..offset + range.end),
                        &mut bytes,
                    )?;
                }
            }
        }
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::mirror::Synced;

    /// Makes `text` the base of the file `name`. An empty text deletes it.
    fn sync(journal: &mut Journal, top: &Path, name: &str, text: &str, retained: &[&str]) {
        fs::write(top.join(name), text).unwrap();
        if text.is_empty() {
            fs::remove_file(top.join(name)).unwrap();
        }
        let mut root = Root::open(top).unwrap();
        let revision = Revision {
            path: name.into(),
            synced: Synced {
                node: root.node(name.as_bytes()).unwrap(),
                is_guests_own: false,
            },
            replaces: None,
        };
        let update = Update {
            entries: vec![revision],
            ..Update::default()
        };
        let retained = retained.iter().map(|text| hash(text)).collect();
        journal
            .append(&mut root, update, &Held::default(), retained)
            .unwrap();
    }

    fn hash(text: &str) -> Hash {
        blake3::hash(text.as_bytes()).into()
    }

    #[test]
    fn only_needed_texts_stay_and_new_ones_fill_the_gaps() {
        let directory = tempfile::tempdir().unwrap();
        let top = directory.path();
        let texts = || fs::read_to_string(top.join("texts")).unwrap();
        let mut journal = Journal::open(top).unwrap();
        for (name, text) in [
            ("a", "secret"),
            ("b", "old"),
            ("twin", "old"),
            ("c", "last"),
        ] {
            sync(&mut journal, top, name, text, &[]);
        }

        sync(&mut journal, top, "a", "", &[]);
        sync(&mut journal, top, "twin", "", &[]);
        assert_eq!(texts(), "\0\0\0\0\0\0oldlast");
        sync(&mut journal, top, "b", "new", &["old", "secret"]);

        let mut journal = Journal::open(top).unwrap();
        assert_eq!(texts(), "new\0\0\0oldlast");
        assert_eq!(journal.ranges[&hash("old")], 6..9);
        sync(&mut journal, top, "c", "secret", &[]);
        assert_eq!(texts().replace('\0', ""), "newsecret");
        sync(&mut journal, top, "c", "", &[]);
        assert_eq!(texts(), "new");
    }
}

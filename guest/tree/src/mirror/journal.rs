//! Keeps the base through a boot of the guest. Both files only grow, so an update costs as much as its own paths.
//!
//! | file | content |
//! |---|---|
//! | `journal` | An [`Entry`] for each update, after its length |
//! | `texts` | Each text that the base has had, for merges with edits on the user's computer |

use std::{
    collections::BTreeMap,
    fs::{DirBuilder, File},
    io::{self, Read as _, Write as _},
    os::unix::fs::DirBuilderExt as _,
    path::Path,
};

use serde::{Deserialize, Serialize};

use super::{Base, Revision, revise};
use crate::{
    message::{Hash, LENGTH, Piece, Place, decode, encode},
    root::{Root, read_range},
};

pub struct Journal {
    file: File,
    texts: File,
    /// Where each text begins.
    offsets: BTreeMap<Hash, u64>,
    pub base: Base,
    pub token: u128,
    pub notes: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
struct Entry {
    token: u128,
    revisions: Vec<Revision>,
    offsets: BTreeMap<Hash, u64>,
    notes: Option<Vec<u8>>,
}

impl Journal {
    pub fn open(directory: &Path) -> io::Result<Self> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory)?;
        let open = |name| {
            let mut options = File::options();
            options
                .read(true)
                .append(true)
                .create(true)
                .open(directory.join(name))
        };
        let mut journal = Self {
            file: open("journal")?,
            texts: open("texts")?,
            offsets: BTreeMap::new(),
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
        Ok(journal)
    }

    /// Records an update whose files are in `root` already.
    pub fn append(
        &mut self,
        root: &mut Root,
        token: u128,
        mut revisions: Vec<Revision>,
        notes: Option<Vec<u8>>,
    ) -> io::Result<()> {
        let mut offsets = BTreeMap::new();
        for Revision { path, synced, .. } in &mut revisions {
            let node = &mut synced.node;
            if !node.is_text
                || self.offsets.contains_key(&node.hash)
                || offsets.contains_key(&node.hash)
            {
                continue;
            }
            let mut text = Vec::new();
            if root.read(path, &(0..node.size), &mut text).is_ok()
                && blake3::hash(&text) == node.hash
            {
                offsets.insert(node.hash, self.texts.metadata()?.len());
                self.texts.write_all(&text)?;
            } else {
                // A program has changed the file again. Without this version, an edit on both sides is a conflict.
                node.is_text = false;
            }
        }

        let entry = Entry {
            token,
            revisions,
            offsets,
            notes,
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
        self.file.sync_data()
    }

    fn replay(&mut self, entry: Entry) {
        self.token = entry.token;
        self.offsets.extend(entry.offsets);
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
                    let offset = self.offsets.get(hash).ok_or(io::ErrorKind::NotFound)?;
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

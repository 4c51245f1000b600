//! The target of a transfer. It does not trust the source, which has served guests.

use std::{
    fs::File,
    io,
    os::unix::{fs::FileExt as _, net::UnixStream},
};

use guest::volume::{Attributes, ROOT};
use rustix::fs::{AtFlags, FileType, Mode, OFlags, linkat, mkdirat, symlinkat, syncfs, unlinkat};

use super::item::{Content, Envelope, Item};
use crate::{
    disk::{
        beneath::{self, Name, numbered},
        walk,
    },
    files::{
        inode::{Access, Inode},
        ledger::BLOCK,
        records::Record,
        tree::Tree,
    },
    volume::{SESSION_FOLDERS, Volume},
    wire::FrameReader,
};

/// The folder of the content that has arrived, by id.
const INCOMING: &str = "incoming";
/// Data is written to the disk in such steps, so that little is left for the time in which the source is frozen.
const SYNC_BYTES: usize = 256 << 20;

/// Fills an empty volume. All is on disk when this returns.
pub fn import(volume: &Volume, stream: &UnixStream) -> io::Result<()> {
    let tree = &volume.tree;
    let mut import = Import {
        tree,
        incoming: beneath::ensure_folder(&tree.roots.own, INCOMING, Mode::RWXU)?,
        folder: tree.top.try_clone()?,
        depth: 0,
        file: None,
        unsynced: 0,
    };

    let mut reader = FrameReader::new(stream);
    loop {
        let (Envelope { item }, data) = reader.read()?;
        match item.ok_or(io::ErrorKind::InvalidData)? {
            Item::End(()) => break,
            item => import.apply(item, data)?,
        }
    }

    walk::clear(&import.incoming)?;
    unlinkat(&tree.roots.own, INCOMING, AtFlags::REMOVEDIR)?;
    // Invalidates a count that began before the last file arrived.
    tree.ledger.adjust(0, 0);
    volume.recount()?;
    Ok(syncfs(&tree.top)?)
}

struct Import<'a> {
    tree: &'a Tree,
    incoming: File,
    /// The present folder.
    folder: File,
    depth: usize,
    /// Where data goes.
    file: Option<File>,
    unsynced: usize,
}

impl Import<'_> {
    fn apply(&mut self, item: Item, data: &[u8]) -> io::Result<()> {
        self.tree.ledger.claim_disk(BLOCK.max(data.len() as u64))?;
        match item {
            Item::Content(content) => self.begin_content(content, data),
            Item::Data(offset) => self.write(offset, data),
            Item::Name(attributes) => self.link(&self.folder, data, &attributes),
            Item::Orphan(attributes) => self.link(
                &self.tree.orphans,
                numbered(attributes.id).as_bytes(),
                &attributes,
            ),
            Item::Enter(()) => self.enter(Name::new(data)?),
            Item::Leave(attributes) => self.leave(&attributes),
            Item::SessionFile(folder) if SESSION_FOLDERS.contains(&folder.as_str()) => {
                let folder = beneath::open(&self.tree.roots.own, folder, OFlags::DIRECTORY)?;
                self.file = Some(beneath::open(
                    &folder,
                    Name::new(data)?.bytes(),
                    OFlags::WRONLY | OFlags::CREATE,
                )?);
                Ok(())
            }
            Item::SessionFile(_) | Item::End(()) => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    fn begin_content(&mut self, content: Content, target: &[u8]) -> io::Result<()> {
        let Content { attributes, kept } = content;
        let name = numbered(attributes.id);
        self.file = None;

        if FileType::from_raw_mode(attributes.mode) == FileType::Symlink {
            return Ok(symlinkat(target, &self.incoming, name)?);
        }
        let file = beneath::open(&self.incoming, name, OFlags::WRONLY | OFlags::CREATE)?;
        if file.metadata()?.len() > kept {
            file.set_len(kept)?;
        }
        self.file.insert(file).set_len(attributes.size)
    }

    fn write(&mut self, offset: u64, data: &[u8]) -> io::Result<()> {
        let file = self.file.as_ref().ok_or(io::ErrorKind::InvalidData)?;
        file.write_all_at(data, offset)?;

        self.unsynced += data.len();
        if self.unsynced >= SYNC_BYTES {
            syncfs(file)?;
            self.unsynced = 0;
        }
        Ok(())
    }

    fn link(&self, folder: &File, name: &[u8], attributes: &Attributes) -> io::Result<()> {
        let name = Name::new(name)?;
        linkat(
            &self.incoming,
            numbered(attributes.id),
            folder,
            name.bytes(),
            AtFlags::empty(),
        )?;
        self.restore(
            self.tree.inodes.open(folder, name, Access::Read)?,
            attributes,
        )
    }

    fn enter(&mut self, name: Name<'_>) -> io::Result<()> {
        mkdirat(&self.folder, name.bytes(), Mode::RWXU)?;
        self.folder = beneath::open(&self.folder, name.bytes(), OFlags::DIRECTORY)?;
        self.depth += 1;
        Ok(())
    }

    fn leave(&mut self, attributes: &Attributes) -> io::Result<()> {
        self.restore(
            self.tree.inodes.examine(self.folder.try_clone()?)?,
            attributes,
        )?;
        if self.depth > 0 {
            self.folder = walk::parent_of(&self.folder)?;
            self.depth -= 1;
        }
        Ok(())
    }

    fn restore(&self, mut inode: Inode, attributes: &Attributes) -> io::Result<()> {
        let record = Record {
            id_mask: if inode.id == ROOT {
                0
            } else {
                attributes.id ^ inode.key
            },
            mode: attributes.mode,
            uid: attributes.uid,
            gid: attributes.gid,
            device: attributes.device,
            ..Record::default()
        };
        self.tree.inodes.store(&mut inode, record)?;
        inode.set_times(Some(attributes.atime), Some(attributes.mtime))
    }
}

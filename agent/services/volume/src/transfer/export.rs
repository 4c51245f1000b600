//! The source of a transfer.

use std::{fs::File, io, ops::Range, os::unix::net::UnixStream};

use guest::volume::{Attributes, frame::MAX_DATA};
use rustix::{
    fs::{FileType, OFlags, SeekFrom, seek},
    io::Errno,
};

use super::item::{Content, Envelope, Item};
use crate::{
    disk::{
        beneath::{self, Name, if_present},
        walk::{Visitor, walk},
    },
    files::{
        content::{read_at, read_link},
        dirty::{CHUNK, DirtyLog},
        inode::{Access, Inode},
        tree::Tree,
    },
    sessions::registry::REPLIES,
    volume::{SESSION_FOLDERS, Volume},
    wire::FrameWriter,
};

/// Each further pass sends what has changed during the one before.
const LIVE_PASSES: usize = 3;

pub struct Export<'a> {
    volume: &'a Volume,
    tree: &'a Tree,
    writer: FrameWriter<'a>,
    is_frozen: bool,
}

impl<'a> Export<'a> {
    /// Sends the content of the files while clients may change them.
    pub fn begin(volume: &'a Volume, stream: &'a UnixStream) -> io::Result<Self> {
        let tree = &volume.tree;
        let mut export = Self {
            volume,
            tree,
            writer: FrameWriter::new(stream),
            is_frozen: false,
        };
        for _ in 0..LIVE_PASSES {
            walk(&tree.top, &mut export)?;
        }
        Ok(export)
    }

    /// Sends all else. The volume must have no clients.
    pub fn send_rest(&mut self) -> io::Result<()> {
        let tree = self.tree;
        self.is_frozen = true;
        walk(&tree.top, self)?;
        let top = tree.inodes.examine(tree.top.try_clone()?)?;
        self.send(Item::Leave(tree.inodes.attributes(&top)), &[])?;

        for id in self.volume.sessions.open_files()? {
            if let Some(orphan) = tree.open_orphan(&beneath::numbered(id), Access::Read)? {
                let attributes = self.send_content(orphan)?;
                self.send(Item::Orphan(attributes), &[])?;
            }
        }
        SESSION_FOLDERS
            .into_iter()
            .try_for_each(|folder| self.send_session_files(folder))
    }

    /// Tells the target that it has everything.
    pub fn end(mut self) -> io::Result<()> {
        self.send(Item::End(()), &[])?;
        self.writer.flush()
    }

    fn send(&mut self, item: Item, data: &[u8]) -> io::Result<()> {
        self.writer.write(&Envelope { item: Some(item) }, data)
    }

    fn send_content(&mut self, mut inode: Inode) -> io::Result<Attributes> {
        let guard = self.tree.lock_content(&mut inode)?;
        let attributes = self.tree.inodes.attributes(&inode);
        let outdated = self.tree.dirty.lock().take(inode.id, attributes.size);
        drop(guard);
        let Some(replica) = outdated else {
            return Ok(attributes);
        };

        let content = Item::Content(Content {
            attributes,
            kept: replica.valid,
        });
        if inode.host_type() == FileType::Symlink {
            self.send(content, &read_link(&inode)?)?;
            return Ok(attributes);
        }

        self.send(content, &[])?;
        for chunk in replica.dirty_chunks {
            let offset = chunk * CHUNK;
            let length = CHUNK.min(replica.valid.saturating_sub(offset));
            self.send(
                Item::Data(offset),
                &read_at(&inode.file, offset, length as usize)?,
            )?;
        }
        self.send_data(&inode.file, replica.valid..attributes.size)?;
        Ok(attributes)
    }

    /// Sends a range without its holes.
    fn send_data(&mut self, file: &File, mut rest: Range<u64>) -> io::Result<()> {
        while !rest.is_empty() {
            let start = seek(file, SeekFrom::Data(rest.start));
            let extent = match start
                .and_then(|start| Ok(start..seek(file, SeekFrom::Hole(start))?.min(rest.end)))
            {
                Err(Errno::NXIO) => break,
                other => other?,
            };

            for offset in extent.clone().step_by(MAX_DATA) {
                let data = read_at(file, offset, MAX_DATA.min((extent.end - offset) as usize))?;
                self.send(Item::Data(offset), &data)?;
            }
            rest.start = extent.end;
        }
        Ok(())
    }

    fn send_session_files(&mut self, folder_name: &str) -> io::Result<()> {
        let folder = beneath::open(&self.tree.roots.own, folder_name, OFlags::DIRECTORY)?;
        for name in beneath::own_names(&folder)? {
            // The agent may end sessions meanwhile.
            if let Some(file) = if_present(beneath::open(&folder, &name, OFlags::RDONLY))? {
                // After an early thaw, a client would hold the lock of its replies for ever.
                if folder_name != REPLIES {
                    file.lock_shared()?;
                }
                self.send(Item::SessionFile(folder_name.to_owned()), name.as_bytes())?;
                self.send_data(&file, 0..file.metadata()?.len())?;
            }
        }
        Ok(())
    }
}

impl Drop for Export<'_> {
    fn drop(&mut self) {
        *self.tree.dirty.lock() = DirtyLog::default();
    }
}

impl Visitor for Export<'_> {
    fn file(&mut self, parent: &File, name: Name<'_>) -> io::Result<()> {
        let inode = self.tree.inodes.open(parent, name, Access::Read);
        if self.is_frozen {
            let attributes = self.send_content(inode?)?;
            self.send(Item::Name(attributes), name.bytes())?;
        } else if let Some(inode) = if_present(inode)?.filter(|inode| !inode.is_folder()) {
            self.send_content(inode)?;
        }
        Ok(())
    }

    fn enter(&mut self, _parent: &File, name: Name<'_>) -> io::Result<bool> {
        if self.is_frozen {
            self.send(Item::Enter(()), name.bytes())?;
        }
        Ok(true)
    }

    fn leave(&mut self, parent: Option<&File>, name: Name<'_>) -> io::Result<()> {
        if self.is_frozen {
            // Fails for a folder that the walk could not read, whose files would otherwise be lost.
            let folder = self
                .tree
                .inodes
                .open(parent.ok_or(Errno::STALE)?, name, Access::Read)?;
            self.send(Item::Leave(self.tree.inodes.attributes(&folder)), &[])?;
        }
        Ok(())
    }
}

//! The side that wants the files: [`receive`].
//!
//! The receiver does not trust the sender. It opens each folder inside its parent folder by a
//! single name, never through a link, and uses the open descriptor for all operations in that
//! folder. A name cannot contain a slash or be `..`. Nothing is therefore written outside of the
//! tree. (`openat2` with `RESOLVE_BENEATH` and `RESOLVE_NO_SYMLINKS` does the same for whole paths,
//! but needs Linux 5.6.)

mod destination;
mod incoming;
mod place;
mod writer;

use std::{
    collections::VecDeque, io::Write, path::PathBuf, rc::Rc, sync::atomic::Ordering::Relaxed,
};

use rustix::fs::{FileType, Gid, Uid};

use self::{
    destination::{Root, resolve},
    incoming::Incoming,
    place::{Folder, Place},
    writer::receive_to_writer,
};
use super::{
    AHEAD, Content, CopyError, Done, Ends, Meter, Piece, PieceKind, Reply, SenderMessage, Wanted,
    check, part, shown, walk::modified_ns,
};

/// The destination of a copy.
pub enum To {
    /// A path, interpreted as `cp` does: inside an existing folder, the copy keeps the name of its
    /// source; otherwise `path` is the copy's own path.
    Path {
        path: PathBuf,
        /// The name of the source. Empty to copy only the content of a source folder.
        name: Vec<u8>,
    },
    /// A writer that receives the content of a single file.
    Writer(Box<dyn Write + Send>),
}

/// Limits for the data that a sender may send.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Mask for permission bits. Other bits are cleared.
    pub modes: u32,
    /// Whether to create links that point out of the tree.
    pub links_out: bool,
    /// Maximum number of entries in the tree.
    pub pieces: u64,
}

impl Limits {
    /// Limits for files from a guest. Set-user-id bits and links out of the tree are not accepted,
    /// because they could affect the host.
    pub const OF_GUESTS: Self = Self {
        modes: 0o777,
        links_out: false,
        pieces: 10_000_000,
    };
    /// Limits for files from the host.
    pub const OF_HOSTS: Self = Self {
        modes: 0o7777,
        links_out: true,
        pieces: u64::MAX,
    };
}

/// Receives files. Replaces existing files and merges folders.
///
/// # Errors
/// Fails if the conversation is interrupted, the sender violates the protocol, or a file cannot be
/// written. A partial file is kept only after an interruption, see [`CopyError::is_interruption`].
pub fn receive(
    to: To,
    limits: Limits,
    ends: &mut Ends<Reply, SenderMessage>,
    meter: &Meter,
) -> Result<(), CopyError> {
    let (path, name) = match to {
        To::Path { path, name } => (path, name),
        To::Writer(writer) => return receive_to_writer(writer, ends, meter),
    };
    let mut receiver = Receiver {
        path,
        name,
        limits,
        meter,
        pieces: 0,
        root: Vec::new(),
        stack: Vec::new(),
        waiting: VecDeque::new(),
    };
    let received = receiver.run(ends);
    if let Err(error) = &received
        && !error.is_interruption()
    {
        receiver.remove_part();
    }
    received
}

/// Work that must wait until all earlier entries are complete.
enum Waiting {
    File(Box<Incoming>),
    /// All entries of this folder were announced.
    Close(Folder),
}

struct Receiver<'a> {
    path: PathBuf,
    name: Vec<u8>,
    limits: Limits,
    meter: &'a Meter,
    /// Number of entries announced so far.
    pieces: u64,
    /// The path of the tree's root for display.
    root: Vec<u8>,
    /// The folders that contain the last entry, from the root down.
    stack: Vec<Folder>,
    waiting: VecDeque<Waiting>,
}

impl Receiver<'_> {
    fn run(&mut self, ends: &mut Ends<Reply, SenderMessage>) -> Result<(), CopyError> {
        loop {
            match ends.hear()? {
                SenderMessage::Piece(piece) => {
                    if let Some(wanted) = self.handle_entry(piece)? {
                        ends.say(Reply::Wanted(wanted))?;
                    }
                }
                SenderMessage::Content(content) => self.handle_content(content)?,
                SenderMessage::End(end) => {
                    if self.pieces == 0 {
                        return Err(CopyError::unsound("the tree has no entries"));
                    }
                    while let Some(folder) = self.stack.pop() {
                        self.waiting.push_back(Waiting::Close(folder));
                    }
                    self.close_complete_folders()?;
                    if !self.waiting.is_empty() {
                        return Err(CopyError::unsound(
                            "the tree ends before all content was sent",
                        ));
                    }
                    Meter::add(&self.meter.left_out, end.left_out);
                    self.meter.name(end.paths);
                    let links_left_out = self.meter.links_left_out.load(Relaxed);
                    return ends.say(Reply::Done(Done { links_left_out }));
                }
            }
        }
    }

    /// Processes an announced entry. Returns the answer if the entry is a file.
    fn handle_entry(&mut self, piece: Piece) -> Result<Option<Wanted>, CopyError> {
        let kind = check::piece(&piece).map_err(CopyError::unsound)?;
        self.pieces += 1;
        if self.pieces > self.limits.pieces {
            return Err(CopyError::unsound("the tree has too many entries"));
        }
        // The number of entries that a correct sender announces in advance, plus the folders that
        // end with them.
        if self.waiting.len() > AHEAD + check::MAX_DEPTH + 1 {
            return Err(CopyError::unsound(
                "too many entries were announced before their content",
            ));
        }
        if piece.path.is_empty() {
            if self.pieces > 1 {
                return Err(CopyError::unsound("the tree has two roots"));
            }
            return self.handle_root(&piece, kind);
        }
        self.leave_other_folders(&piece.path)?;
        let Some((inner, parent)) = piece.path.last().zip(self.stack.last()) else {
            return Err(CopyError::unsound(
                "an entry was announced before its folder",
            ));
        };
        let place = Place {
            folder: Rc::clone(&parent.folder),
            name: inner.clone(),
            path: shown(&self.root, &piece.path),
        };
        self.create_entry(place, &piece, kind)
    }

    /// Processes the root of the tree, which determines the destination.
    fn handle_root(&mut self, piece: &Piece, kind: PieceKind) -> Result<Option<Wanted>, CopyError> {
        let place = match resolve(&self.path, &self.name, kind)? {
            Root::In(place) => place,
            Root::Itself(folder, path) => {
                self.root.clone_from(&path);
                self.stack.push(Folder {
                    name: Vec::new(),
                    path,
                    folder: Rc::new(folder),
                    final_attributes: None,
                    is_new: false,
                });
                return Ok(None);
            }
        };
        self.root.clone_from(&place.path);
        self.create_entry(place, piece, kind)
    }

    /// Leaves all folders that do not contain `path`.
    fn leave_other_folders(&mut self, path: &[Vec<u8>]) -> Result<(), CopyError> {
        let inner = self.stack.iter().skip(1).zip(path);
        let common = inner.take_while(|(folder, part)| folder.name == **part);
        let stay = (1 + common.count()).min(path.len());
        while self.stack.len() > stay {
            if let Some(folder) = self.stack.pop() {
                self.waiting.push_back(Waiting::Close(folder));
            }
        }
        self.close_complete_folders()?;
        if self.stack.len() != path.len() {
            return Err(CopyError::unsound(
                "an entry was announced before its folder",
            ));
        }
        Ok(())
    }

    /// Creates a folder or a link. For a file, returns which part of its content is needed.
    fn create_entry(
        &mut self,
        place: Place,
        piece: &Piece,
        kind: PieceKind,
    ) -> Result<Option<Wanted>, CopyError> {
        match kind {
            PieceKind::File => self.request_content(place, piece).map(Some),
            PieceKind::Folder => {
                let folder = place.enter_folder(piece, self.limits.modes & piece.mode)?;
                self.stack.push(folder);
                Ok(None)
            }
            PieceKind::Link => {
                let depth = piece.path.len() - 1;
                if self.limits.links_out || check::stays_within(depth, &piece.target) {
                    place.create_link(piece)?;
                } else {
                    Meter::add(&self.meter.links_left_out, 1);
                    self.meter.name([piece.path.join(&b'/')]);
                }
                Ok(None)
            }
        }
    }

    /// Decides which part of a file is needed.
    fn request_content(&mut self, place: Place, piece: &Piece) -> Result<Wanted, CopyError> {
        let mode = piece.mode & self.limits.modes;
        Meter::add(&self.meter.total, piece.bytes.unwrap_or_default());
        let replaced = place.existing_entry()?;
        if let Some(there) = replaced {
            let is_same = FileType::from_raw_mode(there.st_mode) == FileType::RegularFile
                && piece.bytes == u64::try_from(there.st_size).ok()
                && piece.modified_ns == modified_ns(&there);
            if is_same && place.ensure_mode(&there, mode)? {
                Meter::add(&self.meter.same, 1);
                Meter::add(&self.meter.spared, piece.bytes.unwrap_or_default());
                return Ok(Wanted {
                    same: true,
                    ..Wanted::default()
                });
            }
        }

        // A stream has neither a size nor a mode of its own.
        let replaced = replaced.filter(|old| FileType::from_raw_mode(old.st_mode).is_file());
        let mode = match replaced {
            Some(old) if piece.bytes.is_none() => old.st_mode & self.limits.modes,
            _ => mode,
        };
        let owner = replaced.map(|old| (Uid::from_raw(old.st_uid), Gid::from_raw(old.st_gid)));

        let part = part::part_name(&place.name);
        let have = piece
            .bytes
            .and_then(|bytes| part::had(&*place.folder, &part, bytes));
        place.check_space(piece, have)?;
        self.waiting.push_back(Waiting::File(Box::new(Incoming {
            folder: place.folder,
            name: place.name,
            part,
            path: place.path,
            bytes: piece.bytes,
            mode,
            owner,
            modified_ns: piece.modified_ns,
            have,
            open: None,
        })));
        Ok(Wanted {
            same: false,
            have,
            holes: piece.bytes.is_some(),
        })
    }

    /// Writes a chunk of content to the first waiting file.
    fn handle_content(&mut self, content: Content) -> Result<(), CopyError> {
        check::content(&content).map_err(CopyError::unsound)?;
        let Some(Waiting::File(incoming)) = self.waiting.front_mut() else {
            return Err(CopyError::unsound("content was sent, but no file needs it"));
        };
        let ended = content.last;
        if content.gone {
            if incoming.open.is_some() {
                return Err(CopyError::unsound(
                    "a file was reported as deleted after its content had begun",
                ));
            }
            incoming.remove_part();
            Meter::add(&self.meter.gone, 1);
        } else {
            let count = content.bytes.len() as u64;
            let (spared, hole) = incoming.write(content)?;
            Meter::add(&self.meter.spared, spared);
            Meter::add(&self.meter.holes, hole);
            Meter::add(&self.meter.bytes, count);
            Meter::add(&self.meter.files, u64::from(ended));
        }
        if ended {
            self.waiting.pop_front();
            self.close_complete_folders()?;
        }
        Ok(())
    }

    /// Closes folders whose content is complete.
    fn close_complete_folders(&mut self) -> Result<(), CopyError> {
        while let Some(Waiting::Close(folder)) = self.waiting.front() {
            folder.close()?;
            self.waiting.pop_front();
        }
        Ok(())
    }

    /// Removes the partial file that is being written, if there is one.
    fn remove_part(&mut self) {
        if let Some(Waiting::File(incoming)) = self.waiting.front_mut()
            && incoming.open.is_some()
        {
            incoming.remove_part();
        }
    }
}

//! Receives files on this machine: [`receive`].
//!
//! The receiver does not trust the sender. It opens each folder inside its parent folder by a
//! single name, never through a link, and uses the open descriptor for all operations in that
//! folder. A name cannot contain a slash or be `..`. Nothing is therefore written outside of the
//! tree. (`openat2` with `RESOLVE_BENEATH` and `RESOLVE_NO_SYMLINKS` does the same for whole paths,
//! but needs Linux 5.6.)

mod case;
mod destination;
mod incoming;
mod place;
mod writer;

use std::{io::Write, path::PathBuf, rc::Rc};

use rustix::fs::{FileType, Gid, Uid};

use self::{
    destination::resolve,
    incoming::Incoming,
    place::{Folder, Place},
    writer::Output,
};
use super::{
    Content, CopyError, Ends, Limits, Meter, Piece, PieceKind, Reply, SenderMessage, Wanted, part,
    protocol::{self, Destination, Peer as _, Root, run_blocking},
    shown,
    walk::permissions,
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
    run_blocking(async {
        let done = match to {
            To::Path { path, name } => {
                let modes = limits.modes;
                let mut tree = LocalTree { path, name, modes };
                protocol::receive(&mut tree, limits, ends, meter).await?
            }
            To::Writer(writer) => {
                protocol::receive(&mut Output(writer), limits, ends, meter).await?
            }
        };
        ends.send(Reply::Done(done)).await
    })
}

/// See [`To::Path`].
struct LocalTree {
    path: PathBuf,
    name: Vec<u8>,
    /// Mask for permission bits.
    modes: u32,
}

impl Destination for LocalTree {
    type Error = CopyError;
    type Place = Place;
    type Folder = Folder;
    type File = Incoming;

    async fn root(&mut self, kind: PieceKind) -> Result<Root<Place, Folder>, CopyError> {
        resolve(&self.path, &self.name, kind)
    }

    fn place_in(folder: &Folder, name: &[u8]) -> Place {
        Place {
            folder: Rc::clone(&folder.folder),
            name: name.to_vec(),
            path: shown(&folder.path, &[name.to_vec()]),
            twin: folder.names.borrow_mut().add(name),
            is_in_new_folder: folder.is_new,
        }
    }

    async fn enter_folder(&mut self, place: Place, piece: &Piece) -> Result<Folder, CopyError> {
        place.check_case()?;
        place.enter_folder(piece)
    }

    async fn close_folder(&mut self, folder: Folder) -> Result<(), CopyError> {
        folder.close()
    }

    async fn create_link(&mut self, place: Place, piece: &Piece) -> Result<(), CopyError> {
        place.check_case()?;
        place.create_link(piece)
    }

    async fn expect_file(
        &mut self,
        place: Place,
        piece: &Piece,
    ) -> Result<(Incoming, Wanted), CopyError> {
        place.check_case()?;
        let existing = if place.is_in_new_folder {
            None
        } else {
            place.existing_entry()?
        };
        let replaced = existing.filter(|old| FileType::from_raw_mode(old.st_mode).is_file());
        let part = part::part_name(&place.name);
        let have = piece
            .bytes
            .filter(|_| !place.is_in_new_folder)
            .and_then(|bytes| part::had(&*place.folder, &part, bytes));
        let digest = replaced
            .filter(|old| have.is_none() && permissions(old) == piece.mode)
            .and_then(|old| place.digest_if_alike(&old, piece));
        if digest.is_none() {
            place.check_space(piece, have)?;
        }

        let incoming = Incoming {
            place,
            part,
            mode: match replaced {
                Some(old) if piece.is_stream() => permissions(&old) & self.modes,
                _ => piece.mode,
            },
            owner: replaced.map(|old| (Uid::from_raw(old.st_uid), Gid::from_raw(old.st_gid))),
            modified_ns: piece.modified_ns,
            open: None,
        };
        let wanted = Wanted {
            same: false,
            have,
            holes: piece.bytes.is_some(),
            digest: digest.unwrap_or_default(),
        };
        Ok((incoming, wanted))
    }

    async fn write(&mut self, file: &mut Incoming, content: &Content) -> Result<(), CopyError> {
        if content.gone {
            file.remove_part();
            return Ok(());
        }
        file.write(content)
    }

    async fn abandon(&mut self, file: Incoming, error: &CopyError) {
        // A partial file that could not be opened may be another copy's.
        if file.open.is_some() && !error.is_interruption() {
            file.remove_part();
        }
    }
}

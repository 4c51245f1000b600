//! The receiver's side of the protocol. It trusts no message, and passes on only what it has checked.

use std::{collections::VecDeque, sync::atomic::Ordering::Relaxed};

use super::{Peer, Violation};
use crate::files::{
    AHEAD, Content, Done, Meter, Piece, PieceKind, Reply, SenderMessage, TreeEnd, Wanted, check,
};

/// Where a tree is written. It must follow no link inside the tree.
pub trait Destination {
    type Error: From<Violation>;
    /// A name in a folder, which may be free.
    type Place;
    type Folder;
    /// A file whose content is awaited.
    type File;

    /// Finds out where the root of the tree goes.
    async fn root(
        &mut self,
        kind: PieceKind,
    ) -> Result<Root<Self::Place, Self::Folder>, Self::Error>;

    fn place_in(folder: &Self::Folder, name: &[u8]) -> Self::Place;

    /// Creates a folder, unless it exists.
    async fn enter_folder(
        &mut self,
        place: Self::Place,
        piece: &Piece,
    ) -> Result<Self::Folder, Self::Error>;

    /// Called when the content of a folder is complete.
    async fn close_folder(&mut self, folder: Self::Folder) -> Result<(), Self::Error>;

    async fn create_link(&mut self, place: Self::Place, piece: &Piece) -> Result<(), Self::Error>;

    /// Says which part of a file is needed. With a [digest](Wanted::digest), the file may be dropped without any content.
    async fn expect_file(
        &mut self,
        place: Self::Place,
        piece: &Piece,
    ) -> Result<(Self::File, Wanted), Self::Error>;

    /// Writes a chunk, and completes the file with the last one. The first chunk is at offset 0, or behind what the
    /// destination has. Discards the file if the content says that it is gone.
    async fn write(&mut self, file: &mut Self::File, content: &Content) -> Result<(), Self::Error>;

    /// Called for a file whose content had begun when the copy ended with `error`.
    async fn abandon(&mut self, file: Self::File, error: &Self::Error);
}

/// Where the root of a tree goes.
pub enum Root<Place, Folder> {
    At(Place),
    /// The root is a folder, and only its content goes into this existing one.
    Into(Folder),
}

/// Limits for the data that a sender may send.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Mask for permission bits. Other bits are cleared.
    pub modes: u32,
    /// Whether to create links that point out of the tree.
    pub links_out: bool,
    /// Whether to accept chunks that make no progress.
    pub empty_chunks: bool,
    /// Maximum number of entries in the tree.
    pub pieces: u64,
}

impl Limits {
    /// Limits for files from a guest. Set-user-id bits and links out of the tree are not accepted,
    /// because they could affect the host.
    pub const OF_GUESTS: Self = Self {
        modes: 0o777,
        links_out: false,
        empty_chunks: false,
        pieces: 10_000_000,
    };
    /// Limits for files from a user, for a guest or a volume.
    pub const OF_HOSTS: Self = Self {
        modes: 0o7777,
        links_out: true,
        empty_chunks: true,
        pieces: u64::MAX,
    };
}

/// Receives a tree. Returns the last reply, which the caller sends once the tree is safe.
///
/// # Errors
/// Fails if the conversation is interrupted, the sender violates the protocol, or a file cannot be written.
pub async fn receive<D: Destination>(
    destination: &mut D,
    limits: Limits,
    sender: &mut impl Peer<Reply, SenderMessage, Error = D::Error>,
    meter: &Meter,
) -> Result<Done, D::Error> {
    let mut receiver = Receiver {
        destination,
        limits,
        meter,
        pieces: 0,
        folders: Vec::new(),
        waiting: VecDeque::new(),
    };
    let error = match receiver.run(sender).await {
        Ok(done) => return Ok(done),
        Err(error) => error,
    };

    if let Some(Waiting::File(awaited)) = receiver.waiting.pop_front()
        && awaited.end.is_some()
    {
        receiver.destination.abandon(awaited.file, &error).await;
    }
    Err(error)
}

/// Work that must wait until all earlier entries are complete.
enum Waiting<D: Destination> {
    File(AwaitedFile<D::File>),
    /// All entries of this folder were announced.
    Folder(D::Folder),
}

struct AwaitedFile<File> {
    file: File,
    size: Option<u64>,
    wanted: Wanted,
    /// The end of the content so far. `None` before the first chunk.
    end: Option<u64>,
}

impl<File> AwaitedFile<File> {
    /// True if this chunk says that the sender's file has the receiver's digest.
    fn is_confirmed_by(&self, content: &Content) -> bool {
        let is_only_end = content.last && content.bytes.is_empty() && !content.gone;
        !self.wanted.digest.is_empty()
            && self.end.is_none()
            && self.size == Some(content.offset)
            && is_only_end
    }

    fn check(&self, content: &Content, limits: Limits) -> Result<(), Violation> {
        check::content(content)?;
        if content.gone {
            return self.end.map_or(Ok(()), |_| Err(Violation::GoneLate));
        }

        let offset = content.offset;
        match self.end {
            None if offset == 0 || self.wanted.have.is_some_and(|have| have.bytes == offset) => {}
            None => return Err(Violation::WrongStart),
            Some(end) if offset < end || (offset > end && !self.wanted.holes) => {
                return Err(Violation::OutOfOrder);
            }
            Some(_) if content.bytes.is_empty() && !content.last && !limits.empty_chunks => {
                return Err(Violation::EmptyChunk);
            }
            Some(_) => {}
        }

        let end = offset + content.bytes.len() as u64;
        match self.size {
            Some(size) if end > size => Err(Violation::TooLong),
            Some(size) if end < size && content.last => Err(Violation::TooShort),
            _ => Ok(()),
        }
    }
}

struct Receiver<'a, D: Destination> {
    destination: &'a mut D,
    limits: Limits,
    meter: &'a Meter,
    /// Number of entries announced so far.
    pieces: u64,
    /// The folders that contain the last entry, from the root down, with their names.
    folders: Vec<(Vec<u8>, D::Folder)>,
    waiting: VecDeque<Waiting<D>>,
}

impl<D: Destination> Receiver<'_, D> {
    async fn run(
        &mut self,
        sender: &mut impl Peer<Reply, SenderMessage, Error = D::Error>,
    ) -> Result<Done, D::Error> {
        loop {
            match sender.receive().await? {
                SenderMessage::Piece(piece) => {
                    if let Some(wanted) = self.handle_entry(piece).await? {
                        sender.send(Reply::Wanted(wanted)).await?;
                    }
                }
                SenderMessage::Content(content) => self.handle_content(&content).await?,
                SenderMessage::End(end) => return self.finish(end).await,
            }
        }
    }

    /// Processes an announced entry. Returns the answer if the entry is a file.
    async fn handle_entry(&mut self, mut piece: Piece) -> Result<Option<Wanted>, D::Error> {
        let kind = self.check_entry(&piece)?;
        piece.mode &= self.limits.modes;
        let Some(place) = self.find_place(&piece.path, kind).await? else {
            return Ok(None);
        };

        match kind {
            PieceKind::File => return self.expect_file(place, &piece).await.map(Some),
            PieceKind::Folder => {
                let folder = self.destination.enter_folder(place, &piece).await?;
                let name = piece.path.pop().unwrap_or_default();
                self.folders.push((name, folder));
            }
            PieceKind::Link => {
                let depth = piece.path.len() - 1;
                if self.limits.links_out || check::stays_within(depth, &piece.target) {
                    self.destination.create_link(place, &piece).await?;
                } else {
                    Meter::add(&self.meter.links_left_out, 1);
                    self.meter.name([piece.path.join(&b'/')]);
                }
            }
        }
        Ok(None)
    }

    fn check_entry(&mut self, piece: &Piece) -> Result<PieceKind, Violation> {
        let kind = check::piece(piece)?;
        self.pieces += 1;

        // A correct sender stays below this: the entries that it announces in advance, and the folders that end with them.
        if self.waiting.len() > AHEAD + check::MAX_DEPTH + 1 {
            Err(Violation::TooFarAhead)
        } else if self.pieces > self.limits.pieces {
            Err(Violation::TooManyEntries)
        } else if piece.path.is_empty() && self.pieces > 1 {
            Err(Violation::TwoRoots)
        } else {
            Ok(kind)
        }
    }

    /// Returns `None` for a root that needs no place.
    async fn find_place(
        &mut self,
        path: &[Vec<u8>],
        kind: PieceKind,
    ) -> Result<Option<D::Place>, D::Error> {
        let Some((name, above)) = path.split_last() else {
            return Ok(match self.destination.root(kind).await? {
                Root::At(place) => Some(place),
                Root::Into(folder) => {
                    self.folders.push((Vec::new(), folder));
                    None
                }
            });
        };

        self.leave_folders(path.len()).await?;
        let is_in_order = self.folders.iter().skip(1).map(|(name, _)| name).eq(above);
        match self.folders.last() {
            Some((_, parent)) if is_in_order => Ok(Some(D::place_in(parent, name))),
            _ => Err(Violation::BeforeFolder.into()),
        }
    }

    async fn expect_file(&mut self, place: D::Place, piece: &Piece) -> Result<Wanted, D::Error> {
        let size = piece.bytes;
        Meter::add(&self.meter.total, size.unwrap_or_default());

        let (file, wanted) = self.destination.expect_file(place, piece).await?;
        self.waiting.push_back(Waiting::File(AwaitedFile {
            file,
            size,
            wanted: wanted.clone(),
            end: None,
        }));
        Ok(wanted)
    }

    /// Writes a chunk of content to the first waiting file.
    async fn handle_content(&mut self, content: &Content) -> Result<(), D::Error> {
        let Some(Waiting::File(awaited)) = self.waiting.front_mut() else {
            return Err(Violation::ContentUnwanted.into());
        };
        if awaited.is_confirmed_by(content) {
            self.meter.add_same(content.offset);
            self.waiting.pop_front();
            return self.close_complete_folders().await;
        }
        awaited.check(content, self.limits)?;

        let count = content.bytes.len() as u64;
        let earlier_end = awaited.end.replace(content.offset + count);
        self.destination.write(&mut awaited.file, content).await?;

        if content.gone {
            Meter::add(&self.meter.gone, 1);
        } else {
            match earlier_end {
                None => Meter::add(&self.meter.spared, content.offset),
                Some(end) => Meter::add(&self.meter.holes, content.offset - end),
            }
            Meter::add(&self.meter.bytes, count);
            Meter::add(&self.meter.files, u64::from(content.last));
        }

        if content.last || content.gone {
            self.waiting.pop_front();
            self.close_complete_folders().await?;
        }
        Ok(())
    }

    async fn finish(&mut self, end: TreeEnd) -> Result<Done, D::Error> {
        if self.pieces == 0 {
            return Err(Violation::NoEntries.into());
        }
        self.leave_folders(0).await?;
        if !self.waiting.is_empty() {
            return Err(Violation::ContentMissing.into());
        }

        Meter::add(&self.meter.left_out, end.left_out);
        self.meter.name(end.paths);
        let links_left_out = self.meter.links_left_out.load(Relaxed);
        Ok(Done { links_left_out })
    }

    /// Leaves all but the outermost `depth` folders.
    async fn leave_folders(&mut self, depth: usize) -> Result<(), D::Error> {
        for (_, folder) in self.folders.drain(depth.min(self.folders.len())..).rev() {
            self.waiting.push_back(Waiting::Folder(folder));
        }
        self.close_complete_folders().await
    }

    async fn close_complete_folders(&mut self) -> Result<(), D::Error> {
        while let Some(Waiting::Folder(folder)) = self
            .waiting
            .pop_front_if(|first| matches!(first, Waiting::Folder(_)))
        {
            self.destination.close_folder(folder).await?;
        }
        Ok(())
    }
}

//! Receives a single file for a writer, such as the standard output.

use std::{
    convert::Infallible,
    io::{self, Write},
};

use crate::files::{
    Content, CopyError, Piece, PieceKind, Wanted,
    protocol::{Destination, Root},
};

pub(super) struct Output(pub Box<dyn Write + Send>);

fn not_a_file() -> CopyError {
    CopyError::at(
        "the source",
        "a directory cannot be written to standard output",
    )
}

impl Destination for Output {
    type Error = CopyError;
    type Place = ();
    type Folder = Infallible;
    type File = ();

    async fn root(&mut self, _: PieceKind) -> Result<Root<(), Infallible>, CopyError> {
        Ok(Root::At(()))
    }

    fn place_in(_: &Infallible, _: &[u8]) {}

    async fn enter_folder(&mut self, (): (), _: &Piece) -> Result<Infallible, CopyError> {
        Err(not_a_file())
    }

    async fn close_folder(&mut self, folder: Infallible) -> Result<(), CopyError> {
        match folder {}
    }

    async fn create_link(&mut self, (): (), _: &Piece) -> Result<(), CopyError> {
        Err(not_a_file())
    }

    async fn expect_file(&mut self, (): (), _: &Piece) -> Result<((), Wanted), CopyError> {
        Ok(((), Wanted::default()))
    }

    async fn write(&mut self, (): &mut (), content: &Content) -> Result<(), CopyError> {
        if content.gone {
            return Err(CopyError::at("the source", "it was deleted meanwhile"));
        }

        self.0
            .write_all(&content.bytes)
            .and_then(|()| self.0.flush())
            .map_err(|error| match error.kind() {
                io::ErrorKind::BrokenPipe => CopyError::NoReader,
                _ => CopyError::io("standard output", error),
            })
    }

    async fn abandon(&mut self, (): (), _: &CopyError) {}
}

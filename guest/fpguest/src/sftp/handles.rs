//! The files and directories that a client has open.

use std::{collections::BTreeMap, fs::File, io, os::fd::IntoRawFd as _};

use super::{
    listing::Listing,
    packet::{Request, Response, kind},
};

pub enum Open {
    File(File),
    Folder(Listing),
}

#[derive(Default)]
pub struct Handles {
    open: BTreeMap<Vec<u8>, Open>,
    last: u64,
}

impl Handles {
    /// Returns the response with the new handle.
    pub fn keep(&mut self, open: Open) -> Response {
        self.last += 1;
        let handle = self.last.to_be_bytes();
        self.open.insert(handle.into(), open);
        Response::new(kind::HANDLE).string(&handle)
    }

    pub fn file(&self, request: &mut Request<'_>) -> io::Result<&File> {
        match self.open.get(request.string()?) {
            Some(Open::File(file)) => Ok(file),
            _ => Err(io::Error::other("no such file is open")),
        }
    }

    pub fn folder(&mut self, request: &mut Request<'_>) -> io::Result<&mut Listing> {
        match self.open.get_mut(request.string()?) {
            Some(Open::Folder(folder)) => Ok(folder),
            _ => Err(io::Error::other("no such directory is open")),
        }
    }

    pub fn close(&mut self, request: &mut Request<'_>) -> io::Result<()> {
        match self.open.remove(request.string()?) {
            Some(Open::File(file)) => close(file),
            Some(Open::Folder(_)) => Ok(()),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }
}

/// Unlike a drop, this reports errors. A volume reports a failed write only here.
fn close(file: File) -> io::Result<()> {
    // SAFETY: nothing else owns the descriptor.
    match unsafe { libc::close(file.into_raw_fd()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

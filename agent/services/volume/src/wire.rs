//! Frames on a blocking socket.

use std::{
    io::{self, BufReader, BufWriter, Read as _, Write as _},
    os::unix::net::UnixStream,
};

use guest::volume::frame::{self, HEADER_BYTES};
use prost::Message;

const BUFFER_BYTES: usize = 32 << 10;

pub struct FrameReader<'a> {
    stream: BufReader<&'a UnixStream>,
    frame: Vec<u8>,
}

impl<'a> FrameReader<'a> {
    pub fn new(stream: &'a UnixStream) -> Self {
        Self {
            stream: BufReader::with_capacity(BUFFER_BYTES, stream),
            frame: Vec::new(),
        }
    }

    /// Returns the next message and its data.
    pub fn read<M: Message + Default>(&mut self) -> io::Result<(M, &[u8])> {
        let mut header = [0; HEADER_BYTES];
        self.stream.read_exact(&mut header)?;
        let (message_bytes, data_bytes) = frame::lengths(&header)?;

        let length = message_bytes + data_bytes;
        if self.frame.len() < length {
            self.frame = vec![0; length];
        }
        self.stream.read_exact(&mut self.frame[..length])?;
        let (message, data) = self.frame[..length].split_at(message_bytes);
        Ok((M::decode(message)?, data))
    }

    /// True if [`Self::read`] will not wait.
    pub fn has_frame(&self) -> bool {
        let Some((header, rest)) = self.stream.buffer().split_first_chunk() else {
            return false;
        };
        frame::lengths(header).is_ok_and(|(message, data)| message + data <= rest.len())
    }
}

pub struct FrameWriter<'a> {
    stream: BufWriter<&'a UnixStream>,
    head: Vec<u8>,
}

impl<'a> FrameWriter<'a> {
    pub fn new(stream: &'a UnixStream) -> Self {
        Self {
            stream: BufWriter::with_capacity(BUFFER_BYTES, stream),
            head: Vec::new(),
        }
    }

    pub fn write(&mut self, message: &impl Message, data: &[u8]) -> io::Result<()> {
        self.head.clear();
        frame::put_head(&mut self.head, message, data.len());
        self.stream.write_all(&self.head)?;
        self.stream.write_all(data)
    }

    pub fn is_flushed(&self) -> bool {
        self.stream.buffer().is_empty()
    }

    pub fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

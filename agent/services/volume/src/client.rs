//! A client of a volume's server for the host. It has one request under way at a time, and repeats none.

use std::io;

use bytes::{Buf as _, Bytes, BytesMut};
use guest::volume::{FileId, Hello, Operation, ROOT, Reply, Request, frame};
use rustix::io::Errno;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::UnixStream,
    sync::Mutex,
};

const READ_BYTES: usize = 4096;

#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error(transparent)]
    Refused(Errno),
    #[error("the disk of the volume's host is full")]
    DiskFull,
    /// The request may or may not have been carried out. All later calls fail too.
    #[error("the connection to the volume has ended")]
    Broken(#[from] io::Error),
}

#[derive(Debug)]
pub struct Client(Mutex<Option<Link>>);

#[derive(Debug)]
struct Link {
    stream: UnixStream,
    received: BytesMut,
    next_id: u64,
}

impl Client {
    /// Takes a connection after [`Command::Connect`](crate::control::Command::Connect).
    pub async fn start(stream: UnixStream) -> Result<Self, CallError> {
        let client = Self(Mutex::new(Some(Link {
            stream,
            received: BytesMut::new(),
            next_id: 0,
        })));
        client
            .call(ROOT, Operation::Hello(Hello::default()), &[])
            .await?;
        Ok(client)
    }

    /// Returns the reply and its data. Dropping the future ends the connection.
    pub async fn call(
        &self,
        file: FileId,
        operation: Operation,
        data: &[u8],
    ) -> Result<(Reply, Bytes), CallError> {
        let mut slot = self.0.lock().await;
        let mut link = slot
            .take()
            .ok_or(io::Error::from(io::ErrorKind::NotConnected))?;
        let (reply, data) = link.exchange(file, operation, data).await?;
        *slot = Some(link);

        match reply.errno {
            0 => Ok((reply, data)),
            _ if reply.is_disk_full => Err(CallError::DiskFull),
            errno @ 1..4096 => Err(CallError::Refused(Errno::from_raw_os_error(errno))),
            _ => Err(CallError::Refused(Errno::IO)),
        }
    }
}

impl Link {
    async fn exchange(
        &mut self,
        file: FileId,
        operation: Operation,
        data: &[u8],
    ) -> io::Result<(Reply, Bytes)> {
        let request = Request {
            id: self.next_id,
            file,
            operation: Some(operation),
            ..Request::default()
        };
        self.next_id += 1;
        let mut head = BytesMut::new();
        frame::put_head(&mut head, &request, data.len());
        self.stream.write_all_buf(&mut head.chain(data)).await?;

        loop {
            if let Some(answer) = frame::take(&mut self.received)? {
                return Ok(answer);
            }
            self.received.reserve(READ_BYTES);
            if self.stream.read_buf(&mut self.received).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}

//! The agent's connection to the egress proxy (crate `egress`): starts the proxy, or finds the one that an earlier
//! agent started.

use std::{io, os::fd::BorrowedFd, time::Duration};

use egress::control::{ToAgent, ToProxy, VERSION};
use os::lines;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    net::UnixStream,
    time::timeout,
};

use super::supervisor::{HelperProcess, is_absence, line};

/// The proxy's subcommand.
pub const NAME: &str = "egress-proxy";
/// The proxy's `GLIBC_TUNABLES`. With a fixed threshold, each large buffer of a connection is a mapping of its own, and
/// takes memory only as far as it is used. glibc would otherwise raise the threshold, and clear the buffers.
pub const ALLOCATION: &str =
    "glibc.malloc.mmap_threshold=131072:glibc.malloc.trim_threshold=1048576";
/// How long the proxy may take to answer.
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct ProxyLink {
    stream: BufReader<UnixStream>,
    /// True if the proxy was started for this link, and so knows no VM.
    pub is_new: bool,
}

impl ProxyLink {
    /// Connects to the running proxy, or starts one as the user `uid`.
    pub async fn reach(process: &HelperProcess, uid: u32) -> io::Result<Self> {
        match Self::greet(process, false).await {
            // A proxy of another version ends instead of answering.
            Err(error) if is_absence(&error) || is_end(&error) => {
                process.start([format!("--user={uid}").into()])?;
                Self::greet(process, true).await
            }
            other => other,
        }
    }

    async fn greet(process: &HelperProcess, is_new: bool) -> io::Result<Self> {
        let stream = UnixStream::connect(process.socket()?.path()).await?;
        let mut link = Self {
            stream: BufReader::new(stream),
            is_new,
        };
        link.call(&ToProxy::Hello(VERSION)).await?;
        Ok(link)
    }

    /// Sends a message, and returns its answer. After an error, or if the future is dropped, the link must not be used.
    pub async fn call(&mut self, message: &ToProxy) -> io::Result<ToAgent> {
        self.call_with(message, &[]).await
    }

    /// Like [`call`](Self::call), for a message with descriptors.
    pub async fn call_with(
        &mut self,
        message: &ToProxy,
        files: &[BorrowedFd<'_>],
    ) -> io::Result<ToAgent> {
        let mut answer = String::new();
        let asked = async {
            lines::send(self.stream.get_mut(), &line(message)?, files).await?;
            self.stream.read_line(&mut answer).await
        };
        if timeout(TIMEOUT, asked).await?? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        match serde_json::from_str(&answer)? {
            ToAgent::Failed(problem) => Err(io::Error::other(problem)),
            answer => Ok(answer),
        }
    }

    /// Returns when the proxy has ended. It sends nothing but answers.
    pub async fn ended(&mut self) {
        let _ended = self.stream.fill_buf().await;
    }
}

fn is_end(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
}

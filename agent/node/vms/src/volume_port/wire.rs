//! The host's end of a session on the port for volumes: its greeting and its packets.

use std::{io, time::Duration};

use guest::volume::port::{Greeting, Header, MAX_TO_GUEST, OVERHEAD, PacketKind, Route};
use qemu::port::Connection;
use ring::rand::{SystemRandom, generate};
use tokio::{
    io::{
        AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, ReadHalf,
        WriteHalf, split,
    },
    sync::{Mutex, Notify},
    time::timeout,
};

/// Time until a greeting is repeated. It is lost only if the guest's client is killed.
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);
/// Limit for the bytes of earlier sessions before the guest's answer.
const MAX_STALE_BYTES: usize = 32 << 20;

/// Returns an error that ends the session, but not the connection.
pub fn violation(reason: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// Begins a session.
pub async fn greet(
    port: &mut Connection,
    incarnation: u64,
) -> io::Result<(FromGuest<'_>, ToGuest<'_>)> {
    let random =
        generate(&SystemRandom::new()).map_err(|_| violation("the host has no random numbers"))?;
    // Its last byte must differ from the zeros that complete a cut packet.
    let session = u64::from_le_bytes(random.expose()) | (1 << 63);
    let greeting = Greeting {
        session,
        incarnation,
    };

    let (reader, mut writer) = split(port);
    let mut from_guest = FromGuest {
        reader: BufReader::new(reader),
        session,
    };
    let answered = Notify::new();
    let answer = async {
        from_guest.skip_past(&greeting.to_bytes()).await?;
        answered.notify_one();
        Ok(())
    };
    tokio::try_join!(repeat(&mut writer, greeting, &answered), answer)?;

    let writer = Mutex::new(writer);
    Ok((from_guest, ToGuest { writer, session }))
}

async fn repeat(
    writer: &mut WriteHalf<&mut Connection>,
    greeting: Greeting,
    answered: &Notify,
) -> io::Result<()> {
    let bytes = [vec![0; MAX_TO_GUEST + OVERHEAD], greeting.to_bytes()].concat();
    loop {
        writer.write_all(&bytes).await?;
        if timeout(GREETING_TIMEOUT, answered.notified()).await.is_ok() {
            return Ok(());
        }
    }
}

/// Reads the guest's packets.
pub struct FromGuest<'a> {
    reader: BufReader<ReadHalf<&'a mut Connection>>,
    session: u64,
}

impl FromGuest<'_> {
    async fn skip_past(&mut self, answer: &[u8]) -> io::Result<()> {
        let mut recent = Vec::new();
        let mut skipped = 0;
        while skipped < MAX_STALE_BYTES {
            let kept = recent.len();
            recent.extend_from_slice(self.reader.fill_buf().await?);
            let added = recent.len() - kept;
            if added == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }

            if let Some(start) = memchr::memmem::find(&recent, answer) {
                self.reader.consume(start + answer.len() - kept);
                return Ok(());
            }
            self.reader.consume(added);
            skipped += added;
            recent.drain(..recent.len().saturating_sub(answer.len()));
        }
        Err(violation(
            "the guest does not answer, and sends other things",
        ))
    }

    /// Returns the next header and its payload.
    pub async fn next(&mut self) -> io::Result<(Header, Vec<u8>)> {
        let mut header = [0; Header::BYTES];
        self.reader.read_exact(&mut header).await?;
        let header = Header::parse(&header).ok_or_else(|| violation("a header is invalid"))?;

        let mut payload = vec![0; header.payload_bytes()];
        self.reader.read_exact(&mut payload).await?;
        if self.reader.read_u64_le().await? != self.session {
            return Err(violation("a packet is cut off"));
        }
        Ok((header, payload))
    }
}

/// Writes packets to the guest. A call must not be cancelled while the session lasts.
pub struct ToGuest<'a> {
    writer: Mutex<WriteHalf<&'a mut Connection>>,
    pub session: u64,
}

impl ToGuest<'_> {
    /// Sends a packet without a payload.
    pub async fn send(&self, header: Header) -> io::Result<()> {
        let mut packet = Vec::with_capacity(OVERHEAD);
        self.put(&mut packet, header, &[]);
        self.writer.lock().await.write_all(&packet).await
    }

    pub async fn send_data(&self, route: Route, bytes: &[u8]) -> io::Result<()> {
        let mut packets =
            Vec::with_capacity(bytes.len() + bytes.len().div_ceil(MAX_TO_GUEST) * OVERHEAD);
        for payload in bytes.chunks(MAX_TO_GUEST) {
            let header = Header {
                kind: PacketKind::Data,
                route,
                length: payload.len(),
            };
            self.put(&mut packets, header, payload);
        }
        self.writer.lock().await.write_all(&packets).await
    }

    fn put(&self, buffer: &mut Vec<u8>, header: Header, payload: &[u8]) {
        header.put(buffer);
        buffer.extend_from_slice(payload);
        buffer.extend_from_slice(&self.session.to_le_bytes());
    }
}

#[cfg(test)]
mod tests {
    use guest::volume::port::MAX_TO_HOST;
    use tokio::net::UnixStream;

    use super::*;

    /// Lets a guest send stale bytes, its answer, and a packet of four bytes that claims `length`. Zeros follow.
    async fn receive(length: usize) -> io::Result<Vec<u8>> {
        let (near, mut far) = UnixStream::pair()?;
        tokio::spawn(async move {
            let mut heard = [0; MAX_TO_GUEST + OVERHEAD + Greeting::BYTES];
            far.read_exact(&mut heard).await.unwrap();
            let (greeting, _) = Greeting::find(&heard).unwrap();

            // The answer lies across the end of the reader's buffer.
            let parent = Greeting {
                session: 1,
                ..greeting
            };
            let mut bytes = [parent.to_bytes(), vec![9; 8150], greeting.to_bytes()].concat();
            Header {
                kind: PacketKind::Data,
                route: Route::default(),
                length,
            }
            .put(&mut bytes);
            bytes.extend([&b"data"[..], &greeting.session.to_le_bytes(), &[0; 100]].concat());
            far.write_all(&bytes).await.unwrap();
        });

        let mut port = Connection::from(near);
        let (mut from_guest, _) = greet(&mut port, 5).await?;
        Ok(from_guest.next().await?.1)
    }

    #[tokio::test]
    async fn only_whole_packets_of_this_session_are_passed_on() {
        assert_eq!(receive(4).await.unwrap(), b"data");
        for length in [3, 50, MAX_TO_HOST + 1] {
            assert_eq!(
                receive(length).await.unwrap_err().kind(),
                io::ErrorKind::InvalidData
            );
        }
    }
}

//! `fptest hostile`: replaces the agent with one that violates the protocol, for tests of the
//! host. The violation starts after the host's greeting and continues as long as the host reads.

use std::{
    fs::{File, OpenOptions},
    io::{self, Read as _, Write as _},
    os::unix::process::CommandExt as _,
    path::Path,
    process::Command,
    thread,
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use guest::{
    channel::{
        PORT,
        frame::{DELIMITER, Decoder, Frame, FrameKind, stuffed},
        message::{Hello, Identity, NEWEST, Welcome},
        mux::WINDOW,
    },
    ports,
};
use prost::Message as _;

/// Pause between two reads while no host is connected. Reads then return immediately without data.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// The size of a write in bytes.
const PIECE: usize = 32 << 10;
/// Number of frames that the kind `tiny` sends.
const TINY_FRAMES: u32 = 10_000_000;
/// Number of these frames in one write.
const TINY_AT_ONCE: u32 = 1000;

/// Misbehaves as `kind` says until an error occurs.
///
/// # Errors
/// Fails if the port does not exist or cannot be used.
pub fn run(kind: &str) -> io::Result<()> {
    let path = ports::find(Path::new(ports::FOLDER), PORT)?;
    let mut guest = Guest {
        port: OpenOptions::new().read(true).write(true).open(path)?,
        decoder: Decoder::default(),
        session: 0,
    };
    loop {
        let frame = guest.next()?;
        let Ok(hello) = Hello::decode(frame.payload) else {
            continue;
        };
        let Identity {
            incarnation, name, ..
        } = hello.identity.unwrap_or_default();
        guest.session = frame.session;
        let kind = if kind == "name" { &name } else { kind };
        guest.misbehave(kind, incarnation)?;
    }
}

struct Guest {
    port: File,
    decoder: Decoder,
    session: u64,
}

impl Guest {
    fn next(&mut self) -> io::Result<Frame> {
        loop {
            if let Some(next) = self.decoder.next_frame() {
                // Skip frames that were cut off by a fork.
                let Ok(frame) = next else { continue };
                return Ok(frame);
            }
            let mut buffer = [0; 4096];
            match self.port.read(&mut buffer)? {
                0 => thread::sleep(RETRY_PAUSE),
                count => self.decoder.push(&buffer[..count]),
            }
        }
    }

    /// Returns the number of the next stream that the host opens.
    fn next_stream(&mut self) -> io::Result<u32> {
        loop {
            let frame = self.next()?;
            if frame.kind == FrameKind::Open {
                return Ok(frame.stream);
            }
        }
    }

    fn misbehave(&mut self, kind: &str, incarnation: String) -> io::Result<()> {
        let honest = Welcome {
            version: NEWEST,
            incarnation,
            settled: true,
            ..Welcome::default()
        };
        match kind {
            // Runs the real agent. The host repeats its greeting, which the real agent then
            // answers.
            "honest" => return Err(Command::new("fpguest").arg("agent").exec()),
            "rubbish" => return self.rubbish(),
            "zeros" => return self.write_forever(&[DELIMITER; PIECE]),
            "version" => {
                return self.welcome(Welcome {
                    version: 99,
                    ..honest
                });
            }
            "another" => {
                return self.welcome(Welcome {
                    incarnation: "01ARZ3NDEKTSV4RRFFQ69G5FAV.1".to_owned(),
                    ..honest
                });
            }
            "deaf" | "length" | "endless" | "tiny" | "overrun" | "opens" | "credits"
            | "foreign" => self.welcome(honest)?,
            // The kind `silent` does not answer.
            _ => return Ok(()),
        }
        match kind {
            "length" => self.lengths(),
            "endless" => self.write_forever(&[1; PIECE]),
            "tiny" => self.tiny(),
            "overrun" => {
                let stream = self.next_stream()?;
                // Lane 0 carries the program's standard input, which only the host sends. The host
                // never reads this lane, so the data exceeds the window.
                for _ in 0..=WINDOW as usize / PIECE {
                    self.send(stream, FrameKind::Data, 0, &[7; PIECE])?;
                }
                Ok(())
            }
            "opens" => self.opens(),
            "credits" => {
                let stream = self.next_stream()?;
                self.send(stream, FrameKind::Credit, 0, &u32::MAX.to_le_bytes())
            }
            "foreign" => self.send(7777, FrameKind::Data, 1, b"of nobody"),
            // The kind `deaf` stops reading.
            _ => loop {
                thread::park();
            },
        }
    }

    fn frame(
        &self,
        stream: u32,
        kind: FrameKind,
        lane: u8,
        payload: &[u8],
    ) -> io::Result<BytesMut> {
        let frame = Frame {
            session: self.session,
            stream,
            kind,
            lane,
            payload: Bytes::copy_from_slice(payload),
        };
        let mut out = BytesMut::new();
        frame.encode(&mut out).map_err(io::Error::other)?;
        Ok(out)
    }

    fn send(&mut self, stream: u32, kind: FrameKind, lane: u8, payload: &[u8]) -> io::Result<()> {
        let frame = self.frame(stream, kind, lane, payload)?;
        self.port.write_all(&frame)
    }

    fn welcome(&mut self, welcome: Welcome) -> io::Result<()> {
        self.send(0, FrameKind::Welcome, 0, &welcome.encode_to_vec())
    }

    fn write_forever(&mut self, bytes: &[u8]) -> io::Result<()> {
        loop {
            self.port.write_all(bytes)?;
        }
    }

    /// Sends random bytes, including delimiters.
    fn rubbish(&mut self) -> io::Result<()> {
        let mut state = self.session | 1;
        loop {
            let piece: Vec<u8> = (0..PIECE)
                .map(|_| {
                    state ^= state << 13;
                    state ^= state >> 7;
                    state ^= state << 17;
                    state as u8
                })
                .collect();
            self.port.write_all(&piece)?;
        }
    }

    /// Sends frames whose header contains a wrong length.
    fn lengths(&mut self) -> io::Result<()> {
        let mut body = self.session.to_le_bytes().to_vec();
        body.extend_from_slice(&1u32.to_le_bytes());
        body.extend_from_slice(&u32::MAX.to_le_bytes());
        body.extend_from_slice(&[FrameKind::Data as u8, 1]);
        let mut frame = stuffed(&body).to_vec();
        frame.push(DELIMITER);
        self.write_forever(&frame.repeat(100))
    }

    fn tiny(&mut self) -> io::Result<()> {
        let note = self.frame(0, FrameKind::Note, 0, b"")?;
        let many = note.repeat(TINY_AT_ONCE as usize);
        for _ in 0..TINY_FRAMES / TINY_AT_ONCE {
            self.port.write_all(&many)?;
        }
        Ok(())
    }

    /// Opens streams without limit and reads no answers.
    fn opens(&mut self) -> io::Result<()> {
        for stream in (2..u32::MAX).step_by(2) {
            self.send(stream, FrameKind::Open, 0, b"")?;
        }
        Ok(())
    }
}

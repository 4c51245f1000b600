//! An HTTP relay that delays, throttles, holds, refuses and breaks requests, and counts their bytes.

use std::{
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use crate::random::Random;

/// Bytes that a connection sends in its turn on a limited link.
const PIECE: usize = 16 << 10;
const REFUSAL: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 36\r\n\r\n<Error><Code>SlowDown</Code></Error>";

#[derive(Debug, Clone, Copy, Default)]
pub struct Faults {
    /// Added to each request.
    pub delay: Duration,
    /// One in this many requests gets a 503. Zero means none.
    pub refuse_every: u64,
    /// One in this many requests loses its connection within its body or its answer. Zero means none.
    pub break_every: u64,
    /// One in this many requests gets no answer, and its connection stays open. Zero means none.
    pub hold_every: u64,
    /// Requests wait until this is false again.
    pub is_silent: bool,
    /// Bytes per second that all connections share. Zero means no limit.
    pub rate: u64,
    /// With a seed, the faulty requests and each delay are chosen at random.
    pub seed: Option<u64>,
}

impl Faults {
    /// Returns the number by which a request meets the faults, and its delay.
    fn draw(&self, request: u64) -> (u64, Duration) {
        let Some(seed) = self.seed else {
            return (request, self.delay);
        };
        let mut random = Random::new((seed << 32) + request);
        let share = random.below(200) as f64 / 100.0;
        (1 + random.below(u32::MAX.into()), self.delay.mul_f64(share))
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub struct Traffic {
    pub requests: u64,
    /// Bytes in the bodies of requests.
    pub uploaded: u64,
    /// Bytes of answers.
    pub downloaded: u64,
}

#[derive(Debug, Default)]
struct Control {
    faults: Faults,
    traffic: Traffic,
    /// When the link has sent all pieces that have their turn.
    free_at: Option<Instant>,
    has_ended: bool,
}

#[derive(Debug, Clone, Default)]
struct SharedControl(Arc<Mutex<Control>>);

impl SharedControl {
    fn lock(&self) -> MutexGuard<'_, Control> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a request, and returns its number.
    fn count(&self, body_bytes: usize) -> u64 {
        let traffic = &mut self.lock().traffic;
        traffic.requests += 1;
        traffic.uploaded += body_bytes as u64;
        traffic.requests
    }

    /// Writes at the link's rate.
    fn send(&self, mut stream: &TcpStream, bytes: &[u8]) -> io::Result<()> {
        if self.lock().faults.rate == 0 {
            return stream.write_all(bytes);
        }

        for piece in bytes.chunks(PIECE) {
            let now = Instant::now();
            let mut control = self.lock();
            let duration =
                (Duration::from_secs(piece.len() as u64)).checked_div(control.faults.rate as u32);
            let sent_at = control.free_at.unwrap_or(now).max(now) + duration.unwrap_or_default();
            control.free_at = Some(sent_at);
            drop(control);

            thread::sleep(sent_at - now);
            stream.write_all(piece)?;
        }
        Ok(())
    }
}

/// The relay stops listening when this is dropped.
#[derive(Debug)]
pub struct Relay {
    address: SocketAddr,
    control: SharedControl,
}

impl Relay {
    pub(super) fn start(server: &'static str) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let relay = Self {
            address: listener.local_addr()?,
            control: SharedControl::default(),
        };

        let control = relay.control.clone();
        thread::spawn(move || {
            for client in listener
                .incoming()
                .flatten()
                .take_while(|_| !control.lock().has_ended)
            {
                let control = control.clone();
                thread::spawn(move || Connection::serve(client, server, control));
            }
        });
        Ok(relay)
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    pub fn set(&self, faults: Faults) {
        self.control.lock().faults = faults;
    }

    pub fn traffic(&self) -> Traffic {
        self.control.lock().traffic
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.set(Faults::default());
        self.control.lock().has_ended = true;
        let _wakes_the_listener = TcpStream::connect(self.address);
    }
}

struct Connection {
    client: TcpStream,
    server: TcpStream,
    control: SharedControl,
    breaks_answer: AtomicBool,
}

impl Connection {
    fn serve(client: TcpStream, server: &str, control: SharedControl) -> io::Result<()> {
        let server = TcpStream::connect(server)?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let connection = Self {
            client,
            server,
            control,
            breaks_answer: AtomicBool::new(false),
        };

        thread::scope(|scope| {
            scope.spawn(|| connection.close_after(Self::pass_answers));
            connection.close_after(Self::pass_requests);
        });
        Ok(())
    }

    fn close_after(&self, pass: fn(&Self) -> io::Result<()>) {
        let _either_side_may_leave = pass(self);

        for stream in [&self.client, &self.server] {
            let _may_be_closed = stream.shutdown(Shutdown::Both);
        }
    }

    fn pass_requests(&self) -> io::Result<()> {
        let mut requests = BufReader::new(&self.client);

        loop {
            let (head, body) = read_request(&mut requests)?;
            let number = self.control.count(body.len());

            while self.control.lock().faults.is_silent {
                thread::sleep(Duration::from_millis(50));
            }
            let faults = self.control.lock().faults;
            let (number, delay) = faults.draw(number);
            thread::sleep(delay);

            if number.is_multiple_of(faults.hold_every) {
                return io::copy(&mut requests, &mut io::sink()).map(drop);
            }
            if number.is_multiple_of(faults.refuse_every) {
                (&self.client).write_all(REFUSAL)?;
                continue;
            }

            let breaks = number.is_multiple_of(faults.break_every);
            self.breaks_answer.store(breaks, Ordering::Release);
            (&self.server).write_all(head.as_bytes())?;

            // Every other broken write still takes effect, without its sender's knowledge.
            if breaks && !body.is_empty() && number.is_multiple_of(2 * faults.break_every) {
                return (&self.server).write_all(&body[..body.len() / 2]);
            }
            self.control.send(&self.server, &body)?;
        }
    }

    fn pass_answers(&self) -> io::Result<()> {
        let mut buffer = vec![0; 256 << 10];

        loop {
            let count = (&self.server).read(&mut buffer)?;
            if count == 0 || self.breaks_answer.load(Ordering::Acquire) {
                return (&self.client).write_all(&buffer[..count / 2]);
            }

            self.control.lock().traffic.downloaded += count as u64;
            self.control.send(&self.client, &buffer[..count])?;
        }
    }
}

/// Returns the head and the body of the next request.
fn read_request(requests: &mut BufReader<&TcpStream>) -> io::Result<(String, Vec<u8>)> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if requests.read_line(&mut head)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }

    let length = head
        .to_lowercase()
        .lines()
        .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or_default()];
    requests.read_exact(&mut body)?;

    Ok((head, body))
}

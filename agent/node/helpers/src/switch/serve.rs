//! The switch: the process `fpagent switch`. The agent starts it for the first member. It ends after the last member
//! has disconnected.
//!
//! Each of its threads forwards a few frames from each member in turn. Frames for which a receiver has no room are
//! dropped, as on any network, so no member blocks another. Only members with a rate have a queue.

use std::{
    io,
    os::fd::{AsFd as _, OwnedFd},
    sync::Arc,
    time::Duration,
};

use anyhow::Context as _;
use os::{
    lines::{self, Line},
    rate::{Bandwidth, RateLimit},
    sizing::Sizing,
    sys::spawn::{become_user, given_listener},
};
use parking_lot::RwLock;
use rustix::net::{RecvFlags, SendFlags, recv, send, sockopt::socket_type};
use tokio::{
    io::{AsyncWriteExt as _, Interest},
    net::{UnixListener, UnixStream},
    runtime::Builder,
    sync::{Notify, mpsc},
    task::{JoinSet, yield_now},
};

use super::{
    segments::Segments,
    wire::{LONGEST, ToAgent, ToSwitch},
};
use crate::{log::say, supervisor::line};

/// Number of frames from one member before other members get their turn.
const BURST: usize = 32;
/// Maximum length of a frame, as in QEMU.
const FRAME: usize = 4096 + 65_536;
/// Number of frames that wait for a receiver's rate. TCP reaches the rate only with some queue.
const QUEUE: usize = 128;
/// How long the switch waits for its first member.
const TIMEOUT: Duration = Duration::from_secs(20);
/// How long the switch runs after the last member has disconnected, because another one may follow.
const LINGER: Duration = Duration::from_secs(1);

/// The connection to a member.
struct Port {
    socket: Arc<UnixStream>,
    /// The frames to a member with a rate.
    queue: Option<mpsc::Sender<Vec<u8>>>,
    /// They end with the port.
    _tasks: JoinSet<()>,
}

/// Bytes that one direction of a member has acquired from its limit. With one frame in each turn, the group would get
/// almost nothing beside a download on another path.
struct Credit {
    limit: Arc<RateLimit>,
    unused: usize,
}

impl Credit {
    fn new(limit: &Arc<RateLimit>) -> Self {
        Self {
            limit: Arc::clone(limit),
            unused: 0,
        }
    }

    /// Waits until `bytes` may pass.
    async fn spend(&mut self, bytes: usize) {
        if self.unused < bytes {
            let turn = (bytes - self.unused).max(self.limit.turn_bytes());
            self.limit.acquire(turn).await;
            self.unused += turn;
        }
        self.unused -= bytes;
    }
}

#[derive(Default)]
struct Shared {
    segments: RwLock<Segments<Port>>,
    /// Notified when a member connects or disconnects.
    changed: Notify,
}

impl Shared {
    fn has_members(&self) -> bool {
        !self.segments.read().is_empty()
    }
}

/// Runs the switch until no member is connected. The listening socket comes from the agent that started the process.
pub fn run(user: Option<(u32, u32)>) -> anyhow::Result<()> {
    let listener = given_listener().context("no listening socket was given")?;
    if let Some((uid, gid)) = user {
        become_user(uid, gid).context("cannot change to another user")?;
    }
    let runtime = Builder::new_multi_thread()
        .worker_threads(Sizing::here().switch_threads)
        .enable_all()
        .build()
        .context("cannot create the async runtime")?;
    runtime.block_on(serve(listener))
}

async fn serve(listener: std::os::unix::net::UnixListener) -> anyhow::Result<()> {
    listener.set_nonblocking(true)?;
    let listener = UnixListener::from_std(listener)?;
    let shared = Arc::new(Shared::default());
    let agents = Arc::clone(&shared);
    let listening = async move {
        loop {
            match listener.accept().await {
                Ok((agent, _)) => {
                    let shared = Arc::clone(&agents);
                    tokio::spawn(async move {
                        if let Err(error) = talk(&shared, agent).await {
                            say(format_args!("cannot talk to an agent: {error}"));
                        }
                    });
                }
                Err(error) => return error,
            }
        }
    };
    tokio::select! {
        error = listening => Err(error).context("cannot accept connections from agents"),
        () = unused(&shared) => Ok(()),
    }
}

/// Returns once no member has been connected for a while.
async fn unused(shared: &Shared) {
    let mut timeout = TIMEOUT;
    loop {
        while shared.has_members() {
            shared.changed.notified().await;
            timeout = LINGER;
        }
        let came = async {
            while !shared.has_members() {
                shared.changed.notified().await;
            }
        };
        if tokio::time::timeout(timeout, came).await.is_err() {
            return;
        }
    }
}

/// Serves an agent until it disconnects.
async fn talk(shared: &Arc<Shared>, mut agent: UnixStream) -> io::Result<()> {
    while let Some(request) = lines::receive(&agent, LONGEST).await? {
        let answer = ToAgent::Done {
            problem: carry_out(shared, request)
                .err()
                .map(|error| error.to_string()),
        };
        agent.write_all(&line(&answer)?).await?;
    }
    Ok(())
}

fn carry_out(shared: &Arc<Shared>, mut request: Line) -> io::Result<()> {
    let ToSwitch::Plug {
        segment,
        number,
        has_rate,
    } = serde_json::from_slice(&request.text)?;
    let socket = request.files.pop();
    let rate = request.files.pop();
    let socket = match socket {
        Some(socket) if rate.is_some() == has_rate => socket,
        _ => return Err(io::Error::other("the message came without its descriptors")),
    };

    let bandwidth = Bandwidth::default();
    bandwidth.join(rate.as_ref().map(|file| file.as_fd()))?;
    plug(
        shared,
        segment,
        number,
        has_rate.then_some(bandwidth),
        socket,
    )
}

/// Connects a member through `socket`. `bandwidth` is `None` for a member without a rate.
fn plug(
    shared: &Arc<Shared>,
    segment: String,
    number: u8,
    bandwidth: Option<Bandwidth>,
    socket: OwnedFd,
) -> io::Result<()> {
    if socket_type(&socket)? != rustix::net::SocketType::SEQPACKET {
        return Err(io::Error::other("the socket has the wrong type"));
    }
    let socket = std::os::unix::net::UnixStream::from(socket);
    socket.set_nonblocking(true)?;
    // The type is for byte streams, but serves here only to wait until the socket is readable, which works for packets,
    // too.
    let socket = Arc::new(UnixStream::from_std(socket)?);

    // Locked first: the reader may end at once, and must then find its port.
    let mut segments = shared.segments.write();
    let from = Arc::clone(shared);
    let own_socket = Arc::clone(&socket);
    let name = segment.clone();
    let outbound = Credit::new(&bandwidth.clone().unwrap_or_default().outbound);
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        read(&from, &name, number, &own_socket, outbound).await;

        let mut segments = from.segments.write();
        // Another process of the member may have replaced this one.
        if segments
            .get(&name, number)
            .is_some_and(|port| Arc::ptr_eq(&port.socket, &own_socket))
        {
            segments.unplug(&name, number);
        }
        drop(segments);
        from.changed.notify_one();
    });

    let queue = bandwidth.map(|bandwidth| {
        let inbound = Credit::new(&bandwidth.inbound);
        let (queue, frames) = mpsc::channel(QUEUE);
        tasks.spawn(deliver_queued(frames, Arc::clone(&socket), inbound));
        queue
    });

    let port = Port {
        socket,
        queue,
        _tasks: tasks,
    };
    segments.plug(&segment, number, port);
    shared.changed.notify_one();
    Ok(())
}

/// Forwards a member's frames until its QEMU has ended.
async fn read(shared: &Shared, segment: &str, number: u8, socket: &UnixStream, mut credit: Credit) {
    let mut frame = vec![0; FRAME];
    let flags = RecvFlags::DONTWAIT | RecvFlags::TRUNC;
    loop {
        if socket.readable().await.is_err() {
            return;
        }
        for _ in 0..BURST {
            let received = socket.try_io(Interest::READABLE, || {
                Ok(recv(socket, &mut frame[..], flags)?)
            });
            match received {
                Ok((_, 0)) => return,
                // With `TRUNC`, a frame that is too long is reported with its full length. It is dropped.
                Ok((_, length)) => {
                    if let Some(frame) = frame.get(..length) {
                        credit.spend(length).await;
                        forward(shared, segment, number, frame);
                    }
                }
                Err(error) => match error.kind() {
                    io::ErrorKind::WouldBlock => break,
                    io::ErrorKind::Interrupted => {}
                    _ => return,
                },
            }
        }
        yield_now().await;
    }
}

fn forward(shared: &Shared, segment: &str, from: u8, frame: &[u8]) {
    for port in shared.segments.read().receivers(segment, from, frame) {
        match &port.queue {
            Some(queue) => drop(queue.try_send(frame.to_vec())),
            None => deliver(&port.socket, frame),
        }
    }
}

async fn deliver_queued(
    mut frames: mpsc::Receiver<Vec<u8>>,
    socket: Arc<UnixStream>,
    mut credit: Credit,
) {
    while let Some(frame) = frames.recv().await {
        credit.spend(frame.len()).await;
        deliver(&socket, &frame);
    }
}

/// A receiver without room, or that has ended, misses the frame.
fn deliver(socket: &UnixStream, frame: &[u8]) {
    let _lost = send(socket, frame, SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
}

#[cfg(test)]
mod tests {
    use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
    use tokio::time::sleep;

    use super::*;

    fn pair() -> (OwnedFd, OwnedFd) {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None).unwrap()
    }

    fn frame(to: u8, text: &str) -> Vec<u8> {
        let mut frame = guest::group::mac(to).to_vec();
        frame.resize(14, 0);
        frame.extend_from_slice(text.as_bytes());
        frame
    }

    /// Returns all received frames, once no more arrive for a while.
    async fn came(socket: &OwnedFd) -> Vec<String> {
        let mut all = Vec::new();
        let mut bytes = [0; 2000];
        for _ in 0..20 {
            sleep(Duration::from_millis(5)).await;
            while let Ok((_, length)) = recv(socket, &mut bytes[..], RecvFlags::DONTWAIT) {
                if length == 0 {
                    all.push("end".to_owned());
                    return all;
                }
                all.push(String::from_utf8_lossy(&bytes[14..length]).into_owned());
            }
        }
        all
    }

    fn local(test: impl Future<Output = ()>) {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(test);
    }

    #[test]
    fn frames_reach_the_members_of_their_group_and_who_has_gone_is_forgotten() {
        local(async {
            let shared = Arc::new(Shared::default());
            let mut qemus = Vec::new();
            for (segment, number) in [("a", 1), ("a", 2), ("b", 1), ("b", 2)] {
                let (qemu, ours) = pair();
                plug(&shared, segment.to_owned(), number, None, ours).unwrap();
                qemus.push(qemu);
            }
            let write = |from: usize, frame: &[u8]| {
                send(&qemus[from], frame, SendFlags::NOSIGNAL).unwrap();
            };
            write(0, &frame(2, "to a2"));
            write(3, &frame(1, "to b1"));
            let mut to_all = frame(9, "to all");
            to_all[..6].fill(0xff);
            write(1, &to_all);
            write(2, &[0xff; 3]);
            assert_eq!(came(&qemus[0]).await, ["to all"]);
            assert_eq!(came(&qemus[1]).await, ["to a2"]);
            assert_eq!(came(&qemus[2]).await, ["to b1"]);
            assert!(came(&qemus[3]).await.is_empty());

            drop(qemus.pop());
            sleep(Duration::from_millis(50)).await;
            assert!(shared.segments.read().get("b", 2).is_none());
            drop(qemus);
            sleep(Duration::from_millis(50)).await;
            assert!(shared.segments.read().is_empty());
        });
    }

    #[test]
    fn one_that_does_not_read_holds_nobody_up_and_one_that_is_plugged_in_anew_is_its_successor() {
        local(async {
            let shared = Arc::new(Shared::default());
            let (sender, ours) = pair();
            plug(&shared, "a".to_owned(), 1, None, ours).unwrap();
            let (slow, ours) = pair();
            plug(&shared, "a".to_owned(), 2, None, ours).unwrap();
            let (other, ours) = pair();
            plug(&shared, "a".to_owned(), 3, None, ours).unwrap();
            for _ in 0..5_000 {
                let _full = send(&sender, &frame(2, "x"), SendFlags::NOSIGNAL);
                yield_now().await;
            }
            send(&sender, &frame(3, "past it"), SendFlags::NOSIGNAL).unwrap();
            assert_eq!(came(&other).await, ["past it"]);
            let (new, ours) = pair();
            plug(&shared, "a".to_owned(), 2, None, ours).unwrap();
            send(&sender, &frame(2, "anew"), SendFlags::NOSIGNAL).unwrap();
            assert_eq!(came(&new).await, ["anew"]);
            assert_eq!(came(&slow).await.last().unwrap(), "end");
        });
    }

    /// The agent's tasks write the shared rate from states of different ages, so it can be 0 for a moment.
    #[test]
    fn a_member_with_a_rate_gets_a_queue_whatever_its_bucket_says() {
        local(async {
            let bandwidth = Bandwidth::default();
            let rate = bandwidth.share(1000).unwrap().unwrap();
            bandwidth.set(0);

            let shared = Arc::new(Shared::default());
            let (_qemu, ours) = pair();
            let request = Line {
                text: br#"{"plug": {"segment": "a", "number": 1, "hasRate": true}}"#.into(),
                files: vec![rate.try_clone().unwrap(), ours],
            };
            carry_out(&shared, request).unwrap();
            assert!(shared.segments.read().get("a", 1).unwrap().queue.is_some());
        });
    }

    #[test]
    fn a_socket_of_another_kind_is_refused() {
        local(async {
            let shared = Arc::new(Shared::default());
            let flags = SocketFlags::CLOEXEC;
            let (stream, _other) =
                socketpair(AddressFamily::UNIX, SocketType::STREAM, flags, None).unwrap();
            assert!(plug(&shared, "a".to_owned(), 1, None, stream).is_err());
            assert!(shared.segments.read().is_empty());
        });
    }
}

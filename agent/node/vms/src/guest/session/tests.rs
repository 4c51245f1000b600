//! Tests of the host's side with guests that follow the protocol, and with guests that violate it.

use bytes::BytesMut;
use guest::channel::frame::Decoder;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::UnixStream,
    task::JoinHandle,
    time::timeout,
};

use super::{
    super::{Guest, GuestUnreachable},
    *,
};

const TIMEOUT: Duration = Duration::from_secs(20);

/// A guest's end of the connection, driven by the test.
struct Fake {
    socket: UnixStream,
    decoder: Decoder,
}

impl Fake {
    async fn frame(&mut self) -> Frame {
        loop {
            if let Some(frame) = self.decoder.next_frame() {
                return frame.unwrap();
            }
            let mut buffer = [0; 4096];
            let count = self.socket.read(&mut buffer).await.unwrap();
            assert!(count > 0, "the host has closed the connection");
            self.decoder.push(&buffer[..count]);
        }
    }

    async fn send(&mut self, frame: &Frame) {
        let mut out = BytesMut::new();
        frame.encode(&mut out).unwrap();
        self.socket.write_all(&out).await.unwrap();
    }

    /// Receives the greeting and answers it.
    async fn welcome(&mut self, change: impl FnOnce(&mut Welcome)) -> Hello {
        let frame = self.frame().await;
        assert_eq!(frame.kind, FrameKind::Hello);
        let hello = Hello::decode(frame.payload.clone()).unwrap();
        let mut welcome = Welcome {
            version: 1,
            incarnation: hello.identity.clone().unwrap().incarnation,
            ..Welcome::default()
        };
        change(&mut welcome);
        let answer = Frame {
            kind: FrameKind::Welcome,
            payload: welcome.encode_to_vec().into(),
            ..frame
        };
        self.send(&answer).await;
        hello
    }
}

fn identity(incarnation: &str) -> Introduction {
    let identity = Identity {
        incarnation: incarnation.to_owned(),
        fork_id: "vm".to_owned(),
        ..Identity::default()
    };
    Introduction {
        identity,
        secrets: None,
        is_qemu: false,
        is_withheld: false,
        first_boot: None,
        volumes: None,
    }
}

struct Host {
    guest: Guest,
    asked: mpsc::Receiver<GuestRequest>,
    _task: JoinHandle<()>,
}

async fn connect(guest: &Guest) -> Fake {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("port");
    let listener = tokio::net::UnixListener::bind(&path).unwrap();
    guest.line().connect_to(&path).await.unwrap();
    let (socket, _) = listener.accept().await.unwrap();
    Fake {
        socket,
        decoder: Decoder::default(),
    }
}

async fn host() -> (Host, Fake) {
    let (guest, ends) = Guest::new(PendingIdentities::default());
    let (sender, asked) = mpsc::channel(4);
    let task = tokio::spawn(run(ends, sender));
    let fake = connect(&guest).await;
    let host = Host {
        guest,
        asked,
        _task: task,
    };
    (host, fake)
}

async fn unsound(guest: &Guest) -> String {
    let mut contact = guest.watch();
    let found = contact.wait_for(|contact| matches!(contact, Contact::Unsound(_)));
    let found = timeout(TIMEOUT, found).await.unwrap().unwrap();
    match &*found {
        Contact::Unsound(why) => why.clone(),
        other => panic!("{other:?}"),
    }
}

async fn speaking(guest: &Guest, incarnation: &str) -> Arc<Session> {
    let identity_applied = guest.identity_applied(incarnation, Instant::now() + TIMEOUT);
    identity_applied.await.expect("the guest did not answer");
    guest.session().unwrap()
}

#[tokio::test]
async fn a_guest_is_greeted_again_until_it_answers_and_is_told_the_time() {
    let (host, mut fake) = host().await;
    host.guest.introduce(identity("vm.1"));
    let first = fake.frame().await;
    let second = fake.frame().await;
    assert_eq!(first.session, second.session);
    let hello = fake.welcome(|_| ()).await;
    assert_eq!(hello.entropy.len(), ENTROPY);
    assert!(now_ns().abs_diff(hello.clock_ns) < TIMEOUT.as_nanos() as u64);
    speaking(&host.guest, "vm.1").await;
    host.guest.send_time();
    loop {
        // Repeated greetings may arrive first.
        let frame = fake.frame().await;
        if frame.kind == FrameKind::Note {
            match Note::decode(frame.payload).unwrap().what {
                Some(note::What::ClockNs(_)) => break,
                // The host also asks for the guest's time.
                Some(note::What::AskClock(_)) => {}
                other => panic!("{other:?}"),
            }
        }
    }
}

#[tokio::test]
async fn the_settings_of_a_first_boot_wait_for_no_other_guest() {
    let pending = PendingIdentities::default();
    let _slow_fork = pending.one();
    let (guest, ends) = Guest::new(pending);
    let _task = tokio::spawn(run(ends, mpsc::channel(4).0));
    let mut fake = connect(&guest).await;

    let first_boot = Some(guest::channel::message::FirstBoot {
        ssh_keys: vec!["key".to_owned()],
        ..Default::default()
    });
    guest.introduce(Introduction {
        first_boot: first_boot.clone(),
        ..identity("vm.1")
    });
    fake.welcome(|_| ()).await;

    let settle = async {
        loop {
            let frame = fake.frame().await;
            if frame.kind == FrameKind::Note
                && let Some(note::What::Settle(settle)) = Note::decode(frame.payload).unwrap().what
            {
                return settle;
            }
        }
    };
    assert_eq!(
        timeout(TIMEOUT, settle).await.unwrap().first_boot,
        first_boot
    );
}

#[tokio::test]
async fn what_is_left_of_a_parents_session_is_passed_over() {
    let (host, mut fake) = host().await;
    host.guest.introduce(identity("vm.1"));
    // The end of a frame, and a complete frame, of another session.
    fake.socket.write_all(&[7, 7, 7, 0]).await.unwrap();
    let stale = Frame {
        session: 1,
        stream: 3,
        kind: FrameKind::Data,
        lane: 1,
        payload: "old".into(),
    };
    fake.send(&stale).await;
    fake.welcome(|_| ()).await;
    speaking(&host.guest, "vm.1").await;
}

#[tokio::test]
async fn a_guest_that_becomes_somebody_else_is_greeted_anew_and_streams_end() {
    let (host, mut fake) = host().await;
    host.guest.introduce(identity("vm.1"));
    fake.welcome(|_| ()).await;
    let session = speaking(&host.guest, "vm.1").await;
    let stream = session.link.open(&Request::default()).unwrap();
    host.guest.introduce(identity("vm.2"));
    assert!(matches!(stream.take(0).await, Err(Broken::Lost(_))));
    loop {
        let frame = fake.frame().await;
        if frame.kind == FrameKind::Hello && frame.session != session.link.session() {
            let hello = Hello::decode(frame.payload).unwrap();
            assert_eq!(hello.identity.unwrap().incarnation, "vm.2");
            break;
        }
    }
}

#[tokio::test]
async fn streams_end_with_their_vm_although_the_connection_is_still_open() {
    let (host, mut fake) = host().await;
    host.guest.introduce(identity("vm.1"));
    fake.welcome(|_| ()).await;
    let session = speaking(&host.guest, "vm.1").await;
    let stream = session.link.open(&Request::default()).unwrap();

    drop(host.guest);

    let taken = timeout(TIMEOUT, stream.take(0)).await.unwrap();
    assert!(matches!(taken, Err(Broken::Lost(_))));
}

#[tokio::test]
async fn a_guests_agent_that_is_started_anew_is_greeted_anew_and_streams_end() {
    let (host, mut fake) = host().await;
    host.guest.introduce(identity("vm.1"));
    // The first frame after a boot: the host has no session yet.
    fake.send(&Frame::begun()).await;
    fake.welcome(|_| ()).await;
    let session = speaking(&host.guest, "vm.1").await;
    let stream = session.link.open(&Request::default()).unwrap();
    fake.send(&Frame::begun()).await;
    assert!(matches!(stream.take(0).await, Err(Broken::Lost(_))));
    loop {
        let frame = fake.frame().await;
        if frame.kind == FrameKind::Hello && frame.session != session.link.session() {
            break;
        }
    }
}

#[tokio::test]
async fn guests_that_speak_another_version_or_lie_about_who_they_are_are_not_spoken_to() {
    let (one, mut fake) = host().await;
    one.guest.introduce(identity("vm.1"));
    fake.welcome(|welcome| welcome.version = 99).await;
    assert!(unsound(&one.guest).await.contains("protocol"));
    let (other, mut fake) = host().await;
    other.guest.introduce(identity("vm.1"));
    fake.welcome(|welcome| welcome.incarnation = "vm.7".to_owned())
        .await;
    assert!(unsound(&other.guest).await.contains("another VM"));
    assert!(matches!(
        other.guest.session(),
        Err(GuestUnreachable::Unsound(_))
    ));
}

#[tokio::test]
async fn rubbish_ends_a_session_with_an_error_on_that_vm() {
    for rubbish in [&[9u8, 9, 0][..], &[1; 200 << 10], &[0; 2 << 20]] {
        let (host, mut fake) = host().await;
        host.guest.introduce(identity("vm.1"));
        fake.welcome(|_| ()).await;
        let session = speaking(&host.guest, "vm.1").await;
        let stream = session.link.open(&Request::default()).unwrap();
        // The host may stop reading before all is written.
        let writing = tokio::spawn(async move {
            let _cut_off = fake.socket.write_all(rubbish).await;
            fake
        });
        assert!(unsound(&host.guest).await.contains("frame"));
        assert!(matches!(stream.take(0).await, Err(Broken::Lost(_))));
        drop(writing);
    }
}

#[tokio::test]
async fn a_guest_that_floods_is_held_to_a_pace() {
    let (host, mut fake) = host().await;
    host.guest.introduce(identity("vm.1"));
    fake.welcome(|_| ()).await;
    let session = speaking(&host.guest, "vm.1").await;
    let note = Frame {
        session: session.link.session(),
        stream: 0,
        kind: FrameKind::Note,
        lane: 0,
        payload: Note::default().encode_to_vec().into(),
    };
    let mut one = BytesMut::new();
    note.encode(&mut one).unwrap();
    let flood: Vec<u8> = one.repeat(1000);
    let mut frames = 0;
    let begun = Instant::now();
    let flooding = async {
        loop {
            fake.socket.write_all(&flood).await.unwrap();
            frames += 1000;
        }
    };
    let _never_ends = timeout(Duration::from_secs(1), flooding).await;
    let periods = begun.elapsed().as_millis() / PERIOD.as_millis() + 1;
    // Frames in the socket's buffers have not been counted by the host yet.
    let unseen = 20_000;
    assert!(
        frames <= u128::from(MAX_FRAMES) * periods + unseen,
        "{frames} in {periods}"
    );
    assert!(matches!(host.guest.contact(), Contact::Speaking(_)));
}

#[tokio::test]
async fn what_a_guest_asks_for_is_passed_on_and_too_much_is_refused() {
    let (mut host, mut fake) = host().await;
    host.guest.introduce(identity("vm.1"));
    fake.welcome(|_| ()).await;
    let session = speaking(&host.guest, "vm.1").await;
    let request = Request::from(What::Exit(guest::channel::message::Exit { code: 3 }));
    for number in 1..=6 {
        let open = Frame {
            session: session.link.session(),
            stream: 2 * number,
            kind: FrameKind::Open,
            lane: 0,
            payload: request.encode_to_vec().into(),
        };
        fake.send(&open).await;
    }
    let asked = timeout(TIMEOUT, host.asked.recv()).await.unwrap().unwrap();
    assert_eq!(asked.vm, "vm");
    // The queue holds four requests, so two of six are refused.
    for _ in 0..2 {
        let frame = loop {
            let frame = fake.frame().await;
            if !matches!(frame.kind, FrameKind::Hello | FrameKind::Note) {
                break frame;
            }
        };
        assert_eq!(frame.kind, FrameKind::Reset);
    }
}

/// A guest's clock that answers questions and takes corrections.
struct FakeClock {
    /// How far the clock is ahead, in nanoseconds.
    off: i64,
    /// Number of questions for the time.
    looks: u32,
}

impl FakeClock {
    /// Handles the next message, if one arrives soon. Returns `true` if the host asked for the time. Both the question
    /// and the answer are delayed by `slow`.
    async fn answer(&mut self, fake: &mut Fake, slow: Duration) -> bool {
        let Ok(frame) = timeout(Duration::from_millis(20), fake.frame()).await else {
            return false;
        };
        if frame.kind != FrameKind::Note {
            return false;
        }
        match Note::decode(frame.payload.clone()).unwrap().what {
            Some(note::What::AskClock(ask)) => {
                self.looks += 1;
                sleep(slow).await;
                let clock = guest::channel::message::Clock {
                    ask,
                    ns: now_ns().saturating_add_signed(self.off),
                };
                let answer = Note {
                    what: Some(note::What::Clock(clock)),
                };
                let payload = answer.encode_to_vec().into();
                sleep(slow).await;
                fake.send(&Frame { payload, ..frame }).await;
                true
            }
            Some(note::What::ShiftClockNs(by)) => {
                self.off += by;
                false
            }
            _ => false,
        }
    }
}

#[tokio::test]
async fn a_guests_clock_is_set_right_however_late_it_is_told() {
    let (host, mut fake) = host().await;
    host.guest.introduce(identity("vm.1"));
    fake.welcome(|_| ()).await;
    let session = speaking(&host.guest, "vm.1").await;
    // The clock is 300 ms behind. After the second answer, the host sends the time again, but the guest's clock falls
    // behind further.
    let mut clock = FakeClock {
        off: -300_000_000,
        looks: 0,
    };
    while timeout(Duration::ZERO, session.clock.is_right())
        .await
        .is_err()
    {
        if clock.answer(&mut fake, Duration::ZERO).await && clock.looks == 2 {
            host.guest.send_time();
            clock.off -= 200_000_000;
        }
    }
    assert!(
        clock.looks > 2 && clock.off.abs() < 20_000_000,
        "{} ns off after {} looks",
        clock.off,
        clock.looks
    );
}

#[tokio::test]
async fn a_clock_of_which_too_little_is_known_for_long_is_set_right_later() {
    let (host, mut fake) = host().await;
    host.guest.introduce(identity("vm.1"));
    fake.welcome(|_| ()).await;
    let session = speaking(&host.guest, "vm.1").await;
    let mut clock = FakeClock {
        off: -25_000_000,
        looks: 0,
    };
    // Each answer takes so long that the clock may be right.
    while timeout(Duration::ZERO, session.clock.is_right())
        .await
        .is_err()
    {
        clock.answer(&mut fake, Duration::from_millis(20)).await;
    }
    assert_eq!(clock.off, -25_000_000);
    let end = Instant::now() + TIMEOUT;
    while clock.off.abs() > 20_000_000 {
        assert!(Instant::now() < end, "{} ns off", clock.off);
        clock.answer(&mut fake, Duration::ZERO).await;
    }
}

#[tokio::test]
async fn an_agent_that_ignores_its_volumes_is_reported() {
    for mounts_volumes in [false, true] {
        let (host, mut fake) = host().await;
        let mut known = identity("vm.1");
        known.identity.volumes.push(Default::default());
        host.guest.introduce(known);

        fake.welcome(|welcome| welcome.mounts_volumes = mounts_volumes)
            .await;
        speaking(&host.guest, "vm.1").await;
        let problem = host.guest.volume_problem();
        assert_eq!(
            problem.is_some_and(|text| text.contains("too old")),
            !mounts_volumes
        );
    }
}

#[tokio::test]
async fn only_a_guest_that_cannot_fetch_secrets_is_greeted_with_them() {
    for fetches_secrets in [true, false] {
        let (host, mut fake) = host().await;
        host.guest.introduce(Introduction {
            secrets: secrets::take([("token".to_owned(), "sesame".into())].into()).unwrap(),
            ..identity("vm.1")
        });
        fake.welcome(|welcome| welcome.fetches_secrets = fetches_secrets)
            .await;
        speaking(&host.guest, "vm.1").await;
        host.guest.send_time();

        let mut sent = Vec::new();
        loop {
            let frame = fake.frame().await;
            if frame.kind != FrameKind::Hello {
                break;
            }
            sent.extend(
                Hello::decode(frame.payload)
                    .unwrap()
                    .identity
                    .unwrap()
                    .secrets
                    .into_values(),
            );
        }
        assert_eq!(
            sent,
            Vec::from_iter((!fetches_secrets).then_some(b"sesame"))
        );
    }
}

//! Tests of the contact with QEMU's guest agent, with fake agents.

use std::{iter, sync::Arc};

use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::UnixStream,
    sync::watch,
    task::JoinSet,
    time::timeout,
};

use super::{
    clock::{CLOCK_SETTINGS, set_clock},
    wire::{DELIMITER, TIMEOUT, synchronize},
    *,
};
use crate::guest::{Contact, Introduction, now_ns};

/// A fake agent that expects the given commands in order and sends the given answers.
async fn fake_agent(mut socket: UnixStream, answers: Vec<(&'static str, Value)>) {
    // Answers to questions of the parent VM's host, which must be ignored.
    socket.write_all(b"{\"return\": 7}\n{\"ret").await.unwrap();
    let mut wire = BufReader::new(socket);
    let mut answers = answers.into_iter();
    loop {
        let mut text = Vec::new();
        if wire.read_until(b'\n', &mut text).await.unwrap() == 0 {
            return;
        }
        let text: Vec<u8> = text.into_iter().filter(|byte| *byte != DELIMITER).collect();
        let ask: Value = serde_json::from_slice(&text).unwrap();
        let answer = match ask["execute"].as_str().unwrap() {
            "guest-sync-delimited" => {
                wire.write_all(&[DELIMITER]).await.unwrap();
                json!({"return": ask["arguments"]["id"]})
            }
            command => {
                let (expected, answer) = answers.next().unwrap();
                assert_eq!(command, expected);
                answer
            }
        };
        wire.write_all(format!("{answer}\n").as_bytes())
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn exec_returns_the_exit_code_and_the_output() {
    let (near, far) = UnixStream::pair().unwrap();
    let done = json!({"return": {"exited": true, "exitcode": 3, "out-data": STANDARD.encode("out"), "err-data": STANDARD.encode("err")}});
    let fake = tokio::spawn(fake_agent(
        far,
        vec![
            ("guest-set-time", json!({"error": {"desc": "no clock"}})),
            ("guest-get-time", json!({"return": 0})),
            ("guest-info", json!({"return": {"version": "7.2"}})),
            ("guest-exec", json!({"return": {"pid": 5}})),
            ("guest-exec-status", json!({"return": {"exited": false}})),
            ("guest-exec-status", done),
        ],
    ));
    let (qemu, _speaking) = connect(near).await;
    assert_eq!(
        (qemu.version.as_str(), &qemu.failed[..]),
        ("7.2", &["clock: no clock".to_owned()][..])
    );
    let ran = qemu.exec(&["sh".to_owned()], &[], b"in").await.unwrap();
    let expected = ProgramOutcome {
        code: Some(3),
        signal: None,
        out: b"out".to_vec(),
        err: b"err".to_vec(),
    };
    assert_eq!(ran, expected);
    fake.abort();
}

#[tokio::test]
async fn calls_fail_while_the_agent_is_silent() {
    let (near, far) = UnixStream::pair().unwrap();
    let greeting = vec![
        ("guest-set-time", json!({"error": {"desc": "no clock"}})),
        ("guest-get-time", json!({"return": 0})),
        ("guest-info", json!({"return": {"version": "7.2"}})),
    ];

    // The agent keeps its connection, but does not run after the greeting.
    let mut agent = Box::pin(fake_agent(far, greeting));
    let (qemu, _speaking) = tokio::select! {
        connected = connect(near) => connected,
        () = &mut agent => unreachable!("the connection is open"),
    };

    tokio::time::pause();
    for limit in ["20 s", "60 s"] {
        let answer = timeout(10 * TIMEOUT, qemu.ask("guest-ping", json!({}))).await;
        let error = format!("{:?}", answer.unwrap().unwrap_err());
        assert!(error.contains(limit), "{error}");
    }
}

#[tokio::test]
async fn files_are_copied_in_pieces_and_wrong_counts_are_errors() {
    let (near, far) = UnixStream::pair().unwrap();
    let fake = tokio::spawn(fake_agent(
        far,
        vec![
            ("guest-set-time", json!({"error": {"desc": "no clock"}})),
            ("guest-get-time", json!({"return": 0})),
            ("guest-info", json!({"return": {"version": "7.2"}})),
            ("guest-file-open", json!({"return": 9})),
            (
                "guest-file-write",
                json!({"return": {"count": 2, "eof": false}}),
            ),
            (
                "guest-file-write",
                json!({"return": {"count": 1, "eof": false}}),
            ),
            (
                "guest-file-read",
                json!({"return": {"count": 1, "buf-b64": STANDARD.encode("x"), "eof": false}}),
            ),
            (
                "guest-file-read",
                json!({"return": {"count": 0, "buf-b64": "", "eof": true}}),
            ),
            (
                "guest-file-read",
                json!({"return": {"count": 0, "buf-b64": "", "eof": false}}),
            ),
            (
                "guest-file-write",
                json!({"return": {"count": 7, "eof": false}}),
            ),
            ("guest-file-close", json!({"return": {}})),
            (
                "guest-file-open",
                json!({"error": {"desc": "no such file"}}),
            ),
        ],
    ));
    let (qemu, _speaking) = connect(near).await;
    let file = qemu.open("/a", "r+").await.unwrap();
    file.write(b"abc").await.unwrap();
    assert_eq!(file.read(4).await.unwrap(), b"x");
    assert_eq!(file.read(4).await.unwrap(), b"");
    for unsound in [file.read(4).await.map(drop), file.write(b"abc").await] {
        assert!(
            matches!(unsound, Err(GuestUnreachable::Unsound(_))),
            "{unsound:?}"
        );
    }
    file.close().await.unwrap();
    let refused = qemu.open("/b", "r").await.unwrap_err();
    assert!(refused.to_string().contains("no such file"), "{refused}");
    fake.abort();
}

/// A fake agent whose clock is late, because setting the time takes `takes`.
async fn fake_slow_clock(
    socket: UnixStream,
    takes: Duration,
    has_rtc: bool,
    ahead: watch::Sender<i64>,
) {
    let mut wire = BufReader::new(socket);
    loop {
        let mut text = String::new();
        if wire.read_line(&mut text).await.unwrap() == 0 {
            return;
        }
        let ask: Value = serde_json::from_str(&text).unwrap();
        let answer = match ask["execute"].as_str().unwrap() {
            "guest-set-time" => {
                sleep(takes).await;
                let time = ask["arguments"]["time"].as_u64().unwrap();
                ahead.send_replace(time as i64 - now_ns() as i64);
                match has_rtc {
                    true => json!({ "return": {} }),
                    false => {
                        json!({ "error": { "desc": "hwclock failed to set hardware clock" } })
                    }
                }
            }
            "guest-get-time" => {
                json!({ "return": now_ns().saturating_add_signed(*ahead.borrow()) })
            }
            other => panic!("unexpected command {other}"),
        };
        let line = format!("{answer}\n");
        wire.write_all(line.as_bytes()).await.unwrap();
    }
}

#[tokio::test]
async fn a_clock_is_set_right_although_messages_arrive_late() {
    // Without a real-time clock, the agent reports an error although it has set the system clock.
    for has_rtc in [true, false] {
        let (near, far) = UnixStream::pair().unwrap();
        let (ahead, known) = watch::channel(0);
        let mut fake = JoinSet::new();
        fake.spawn(fake_slow_clock(
            far,
            Duration::from_millis(300),
            has_rtc,
            ahead,
        ));
        let mut wire = BufReader::new(near.into());
        set_clock(&mut wire).await.unwrap().unwrap();
        let off = known.borrow().abs();
        assert!(off < 50_000_000, "the clock is off by {off} ns");
    }
}

#[tokio::test]
async fn attempts_to_set_a_clock_end_if_the_agent_lies() {
    let (near, far) = UnixStream::pair().unwrap();
    let lie = json!({ "return": u64::MAX });
    let pair = [
        ("guest-set-time", json!({ "return": {} })),
        ("guest-get-time", lie),
    ];
    let mut fake = JoinSet::new();
    let answers = iter::repeat_n(pair, CLOCK_SETTINGS).flatten().collect();
    fake.spawn(fake_agent(far, answers));
    let mut wire = BufReader::new(near.into());
    // Discards the answers to the parent VM's host.
    synchronize(&mut wire).await.unwrap();
    set_clock(&mut wire).await.unwrap().unwrap();
}

/// Waits for the first answer of the agent at the other end. The contact lasts until the returned tasks are dropped.
async fn connect(near: UnixStream) -> (Arc<Qemu>, JoinSet<()>) {
    let known = Arc::new(Introduction {
        identity: guest::channel::message::Identity {
            incarnation: "vm.1".to_owned(),
            ..Default::default()
        },
        secrets: None,
        is_qemu: true,
        is_withheld: false,
        first_boot: None,
        volumes: None,
    });
    let (identity, mut identities) = watch::channel(None);
    let contact = watch::Sender::new(Contact::Silent);
    let mut seen = contact.subscribe();
    let mut speaking = JoinSet::new();
    speaking.spawn(async move {
        let _keeps_the_channel_open = identity;
        speak(&mut identities, &contact, near.into(), known).await;
    });
    let heard = seen.wait_for(|contact| matches!(contact, Contact::Qemu(_)));
    let heard = timeout(TIMEOUT, heard).await.unwrap().unwrap().clone();
    match heard {
        Contact::Qemu(qemu) => (qemu, speaking),
        other => panic!("it is {other:?}"),
    }
}

use std::{cell::Cell, time::Duration};

use fp_guest::channel::{
    link::{Link, Wire},
    message::Look,
    mux::FrameOutcome,
};

use super::*;

const GIVE_UP: Duration = Duration::from_secs(30);

/// Returns the guest's end of a carrier that brings the request of `host`, and never an answer back.
async fn carrier(host: &Resumable, attempt: Attempt) -> (Link, Stream) {
    let near = Link::new(Side::Host, 1);
    let far = Link::new(Side::Guest, 1);
    let stream = near.open(&Look {}).unwrap();
    host.begin_carrier(Ticket { key: 7, attempt });
    stream.send(LANE, host.next_bytes().await).await.unwrap();

    let (near_io, far_io) = tokio::io::duplex(1 << 16);
    let mut near_wire = Wire::new(near_io);
    let mut far_wire = Wire::new(far_io);
    let mut opened = None;
    // The frame that opens the carrier, and the one with its bytes.
    for _ in 0..2 {
        let frame = tokio::select! {
            frame = far_wire.next(None) => frame.unwrap().unwrap().unwrap(),
            _ = near_wire.next(Some(&near)) => unreachable!("the guest sends nothing"),
        };
        if let FrameOutcome::Opened { stream, .. } = far.receive(frame).unwrap() {
            opened = Some(far.stream(stream));
        }
    }
    (far, opened.unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_request_that_is_repeated_late_runs_exactly_once() {
    let guest = Resumables::default();
    let runs = Cell::new(0);
    let host = Resumable::new(Side::Host);
    let _request = host.link().open(&Look {}).unwrap();

    let attempt_after = async |delay| {
        sleep(delay).await;
        let (link, stream) = carrier(&host, Attempt::Late).await;
        let given_up = async || {
            sleep(GIVE_UP).await;
            Broken::Cancelled
        };
        let moved = async {
            sleep(Duration::from_secs(1)).await;
            link.lose(&Broken::Lost("the VM has moved".to_owned()));
        };
        let begin = |_, _| runs.set(runs.get() + 1);
        tokio::join!(guest.carry(stream, begin, given_up), moved);
    };

    // The guest has given the first attempt up when the second one arrives.
    tokio::join!(attempt_after(Duration::ZERO), attempt_after(LATE_ATTEMPTS));
    assert_eq!(runs.get(), 1);
    assert!(guest.by_key().is_empty());
}

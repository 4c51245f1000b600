use std::{pin::pin, task::Context};

use proptest::{collection::vec, prelude::*};

use super::*;
use crate::channel::message::Look;

const KEY: u128 = 7;
/// More than a side keeps.
const LENGTH: usize = MAX_KEPT * 3 / 2;

fn now<T>(work: impl Future<Output = T>) -> Option<T> {
    match pin!(work).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => Some(result),
        Poll::Pending => None,
    }
}

/// One side, which sends `unsent` and collects what arrives.
struct Party {
    end: Resumable,
    stream: Option<Stream>,
    unsent: Bytes,
    arrived: Vec<u8>,
    /// What it has given to the carrier, and the other side has not taken yet.
    in_flight: BytesMut,
}

impl Party {
    fn new(side: Side, unsent: Bytes) -> Self {
        let end = Resumable::new(side);
        let stream = (side == Side::Host).then(|| end.link().open(&Look {}).unwrap());
        Self {
            end,
            stream,
            unsent,
            arrived: Vec::new(),
            in_flight: BytesMut::new(),
        }
    }

    fn work(&mut self) {
        if let Some(stream) = &self.stream {
            let piece = self.unsent.slice(..self.unsent.len().min(50_000));
            if now(stream.send(0, piece.clone())).is_some() {
                self.unsent.advance(piece.len());
            }
            if let Some(Ok(Some(bytes))) = now(stream.take(0)) {
                self.arrived.extend_from_slice(&bytes);
            }
        }
        while let Some(bytes) = now(self.end.next_bytes()) {
            self.in_flight.put(bytes);
        }
    }

    fn deliver(&mut self, most: usize, to: &mut Self) {
        self.work();
        let bytes = self.in_flight.split_to(most.min(self.in_flight.len()));
        if let Some((stream, _)) = to.end.receive(bytes.freeze()).unwrap() {
            assert!(
                to.stream.replace(stream).is_none(),
                "the request has arrived twice"
            );
        }
    }
}

fn replace_carrier(host: &mut Party, guest: &mut Party) {
    let attempt = if host.end.has_heard() {
        Attempt::Known
    } else {
        Attempt::Late
    };
    let ticket = Ticket { key: KEY, attempt };
    for party in [&mut *host, guest] {
        party.in_flight.clear();
        party.end.begin_carrier(ticket);
    }
    host.work();
    assert_eq!(Ticket::take(&mut host.in_flight), Some(ticket));
}

fn amount() -> impl Strategy<Value = usize> {
    prop_oneof![0..12_usize, 0..200_000_usize]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn all_bytes_arrive_once_wherever_carriers_break(
        steps in vec((amount(), amount(), prop::bool::weighted(0.2)), 0..80),
    ) {
        let content = Bytes::from(Vec::from_iter(0..=250).repeat(LENGTH / 251));
        let mut host = Party::new(Side::Host, content.clone());
        let mut guest = Party::new(Side::Guest, content.clone());
        replace_carrier(&mut host, &mut guest);

        let calm = [(usize::MAX, usize::MAX, false); 50];
        for (inward, outward, breaks) in steps.into_iter().chain(calm) {
            host.deliver(inward, &mut guest);
            guest.deliver(outward, &mut host);
            if breaks {
                replace_carrier(&mut host, &mut guest);
            }
        }
        prop_assert!(host.arrived == content && guest.arrived == content);
        prop_assert!(!guest.end.is_finished());

        host.stream = None;
        host.deliver(usize::MAX, &mut guest);
        prop_assert!(guest.end.is_finished());
    }

    #[test]
    fn a_guest_cannot_open_a_stream(frames in vec((0..11_u8, 0..6_u8, vec(any::<u8>(), 0..10)), 0..40)) {
        let mut host = Party::new(Side::Host, Bytes::new());
        host.end.receive(Bytes::from_static(&[0; 8])).unwrap();

        for (kind, lane, payload) in frames {
            let frame = [&[kind, lane, payload.len() as u8, 0, 0, 0], &payload[..]].concat();
            prop_assert!(!matches!(host.end.receive(frame.into()), Ok(Some(_))));
            host.work();
        }
    }
}

#[test]
fn a_guest_that_acknowledges_nothing_stops_its_stream() {
    let mut host = Party::new(Side::Host, vec![0; 4 * MAX_KEPT].into());
    let credit = [FrameKind::Credit as u8, 0, 4, 0, 0, 0, 0, 0, 0, 64];
    host.end
        .receive([&[0; 8], &credit[..]].concat().into())
        .unwrap();

    (0..200).for_each(|_| host.work());
    assert!((MAX_KEPT..MAX_KEPT + MAX_PAYLOAD).contains(&host.end.state().sent.kept()));
}

#[test]
fn a_gap_is_a_violation() {
    let host = Resumable::new(Side::Host);
    let position = Bytes::copy_from_slice(&1_u64.to_le_bytes());
    assert_eq!(host.receive(position).unwrap_err(), Violation::Sense);
}

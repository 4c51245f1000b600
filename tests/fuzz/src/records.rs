//! Decodes any bytes as data from a node's disk and as messages from other nodes. Decoded values must stay the same
//! when they are encoded and decoded again. A record with an additional byte must be refused. Decoding must use a
//! limited amount of memory.

use domain::{self, State, codec, version::NEWEST};
use raft::{
    consensus::wire::{
        Append, AppendReply, AskVote, ProposeReply, SnapshotHeader, SnapshotReply, VoteReply,
    },
    log::frame,
    records::{Entry, LogId, SnapshotMeta, Vote},
    types,
};
use serde::{Serialize, de::DeserializeOwned};

use crate::{input::Input, memory};

/// Maximum memory for decoding a record, in bytes. At each level of nesting, up to 1 MiB is allocated for a length in
/// the record before the content shows that the length is wrong. The content itself takes a small multiple of its size.
fn kept(length: usize) -> isize {
    (16 << 20) + 256 * length as isize
}

fn record(input: &mut Input<'_>) -> Vec<u8> {
    let version = input.u8();
    // Most inputs have a known version.
    let version = if version < 250 {
        1 + version % NEWEST as u8
    } else {
        version
    };
    [&[version], input.bytes(usize::MAX)].concat()
}

fn bounded<T>(record: &[u8], read: impl FnOnce(&[u8]) -> T) -> T {
    let (read, peak) = memory::peak(|| read(record));
    assert!(
        peak <= kept(record.len()),
        "decoding took {peak} bytes of memory for a record of {} bytes",
        record.len()
    );
    read
}

fn one<T: Serialize + DeserializeOwned>(record: &[u8]) -> Option<T> {
    let read = |record: &[u8]| codec::decode::<T>(record, codec::NETWORK_LIMIT).ok();
    let value = bounded(record, read)?;
    assert!(
        read(&[record, &[0]].concat()).is_none(),
        "an additional byte is accepted"
    );
    let written = codec::encode(&value);
    let again = read(&written).map(|again| codec::encode(&again));
    assert_eq!(
        again,
        Some(written),
        "the value is different when it is decoded again"
    );
    Some(value)
}

/// Decodes data that nodes store on disk.
pub fn stored(bytes: &[u8]) {
    let mut input = Input::new(bytes);
    let kind = input.u8();
    match kind % 8 {
        0 => framed(&mut input),
        1 => drop(one::<Vote>(&record(&mut input)).map(types::Vote::from)),
        2 => drop(one::<Entry>(&record(&mut input)).map(types::Entry::from)),
        3 => drop(one::<SnapshotMeta>(&record(&mut input)).map(types::SnapshotMeta::from)),
        4 => drop(one::<LogId>(&record(&mut input)).map(types::LogId::from)),
        5 => outcome(&record(&mut input)),
        6 => proposals(&mut input, 1 + u32::from(kind / 8) % NEWEST),
        _ => whole_state(&record(&mut input)),
    }
}

/// Decodes a record of the log at any index. Some records are valid, others have one changed byte.
fn framed(input: &mut Input<'_>) {
    let index = u64::from(input.u32());
    let (right, changed, by) = (input.u8(), input.below(32), input.u8());
    let bytes = match right % 2 {
        0 => input.bytes(usize::MAX).to_vec(),
        _ => frame::frame(index, input.bytes(usize::MAX)),
    };
    let mut bytes = bytes;
    if let Some(byte) = bytes.get_mut(changed) {
        *byte ^= by;
    }
    if let Ok(body) = frame::unframe(index, &bytes) {
        assert_eq!(
            frame::frame(index, body),
            bytes,
            "a changed record was accepted"
        );
        assert!(
            frame::unframe(index + 1, &bytes).is_err(),
            "the record is also valid at another index"
        );
    }
}

fn outcome(record: &[u8]) {
    if let Ok(outcome) = bounded(record, codec::decode_outcome) {
        let again = codec::decode_outcome(&codec::encode_outcome(&outcome));
        assert!(again.is_ok_and(|again| again == outcome), "{outcome:?}");
    }
}

/// Applies several proposals in a row. A refused proposal may change only the list of remembered requests.
fn proposals(input: &mut Input<'_>, version: u32) {
    let mut state = State {
        version,
        ..State::new()
    };
    for _ in 0..4 {
        let length = input.length();
        let record = [&[version as u8], input.bytes(length)].concat();
        let Ok(proposal) = bounded(&record, codec::decode_proposal) else {
            return;
        };
        let written = codec::encode_proposal(&proposal);
        assert!(codec::decode_proposal(&written).is_ok_and(|again| again == proposal));
        let before = state.clone();
        if domain::apply(&mut state, &proposal).is_err() {
            state.requests = before.requests.clone();
            assert!(
                state == before,
                "{proposal:?} was refused, but changed the state"
            );
        }
        same_again(&state);
    }
}

fn same_again(state: &State) {
    let again = codec::decode_state(&codec::encode_state(state));
    assert!(again.is_ok_and(|again| again == *state), "{state:?}");
}

fn whole_state(record: &[u8]) {
    if let Ok(state) = bounded(record, codec::decode_state) {
        same_again(&state);
        assert_eq!(codec::digest(&state).len(), 64);
    }
}

/// Decodes messages that other nodes send.
pub fn peers(bytes: &[u8]) {
    let mut input = Input::new(bytes);
    let kind = input.u8() % 8;
    let record = record(&mut input);
    match kind {
        0 => drop(one::<Append>(&record).map(openraft::raft::AppendEntriesRequest::from)),
        1 => drop(one::<AppendReply>(&record).map(|reply| reply.into_result(None, None))),
        2 => drop(one::<AskVote>(&record).map(openraft::raft::VoteRequest::from)),
        3 => drop(one::<VoteReply>(&record).map(openraft::raft::VoteResponse::from)),
        4 => drop(
            one::<SnapshotHeader>(&record).map(|header| types::SnapshotMeta::from(header.meta)),
        ),
        5 => drop(one::<SnapshotReply>(&record)),
        6 => drop(one::<ProposeReply>(&record)),
        // A forwarded proposal is encoded twice.
        _ => {
            if let Some(proposal) = one::<bytes::Bytes>(&record) {
                drop(codec::decode_proposal(&proposal));
            }
        }
    }
}

//! Encodes everything that is written to disk or sent to other members. A record is a version byte followed by bincode.
//!
//! The log, the state machine and the transport call this module. Replicated values are written by their layouts, in
//! the newest format, and read in any. All other values are written through serde, in one format.

use std::collections::BTreeSet;

use bincode::Options as _;
use serde::{Serialize, de::DeserializeOwned};
use sha2::{Digest as _, Sha256};

use crate::{
    Outcome, Proposal, State, features,
    layout::{Reader, Stored as _, Writer, bincode_options},
    migrate::formats,
    version::{FIRST, NEWEST, THIRD},
};

pub use crate::layout::LayoutError;

/// Largest size in bytes to which a record from the network may decode.
pub const NETWORK_LIMIT: u64 = 32 << 20;

/// Largest size of a proposal in bytes.
pub const PROPOSAL_LIMIT: u64 = 4 << 20;

/// A record cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    #[error("the record is empty")]
    Empty,
    /// A newer agent wrote the record.
    #[error(
        "the record has version {0}, which this agent does not support: a newer agent is needed"
    )]
    Version(u8),
    /// The state has enabled a feature of a newer agent.
    #[error(
        "the cluster uses the feature {0:?}, which this agent does not support: a newer agent is needed"
    )]
    Feature(String),
    /// The record is malformed or too large, or has a field of a newer agent.
    #[error("the record cannot be decoded")]
    Malformed(#[from] LayoutError),
}

/// Starts a record.
fn begin(version: u32) -> Writer {
    let mut writer = Writer::default();
    debug_assert!(
        version <= u32::from(u8::MAX),
        "the versions of the stored format fit a byte"
    );
    writer.bytes.push(version as u8);
    writer
}

/// Splits a record into its version and its body.
fn split(record: &[u8]) -> Result<(u32, &[u8]), CodecError> {
    let (&version, body) = record.split_first().ok_or(CodecError::Empty)?;
    match u32::from(version) {
        known @ FIRST..=NEWEST => Ok((known, body)),
        _ => Err(CodecError::Version(version)),
    }
}

/// Decodes a whole record with `read`.
fn read_all<T>(
    record: &[u8],
    read: impl FnOnce(&mut Reader<'_>) -> Result<T, LayoutError>,
) -> Result<T, CodecError> {
    let (version, body) = split(record)?;
    let mut reader = Reader::new(version, body);
    let value = read(&mut reader)?;
    reader.finish()?;
    Ok(value)
}

/// Encodes a value that is not replicated, in the format that every version of this program supports.
///
/// # Panics
///
/// If the type's `Serialize` implementation fails. No type of this crate does.
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    let mut writer = begin(FIRST);
    writer.plain(value);
    writer.bytes
}

/// Decodes a value that is not replicated, from a record of at most `limit` bytes.
pub fn decode<T: DeserializeOwned>(record: &[u8], limit: u64) -> Result<T, CodecError> {
    let (_, body) = split(record)?;
    let decoded = bincode_options().with_limit(limit).deserialize(body);
    Ok(decoded.map_err(LayoutError::from)?)
}

/// Encodes a proposal.
pub fn encode_proposal(proposal: &Proposal) -> Vec<u8> {
    encode_proposal_with_features(proposal).0
}

/// Like [`encode_proposal`]. Also returns the features that the proposal needs beyond those of a migrated state.
pub fn encode_proposal_with_features(proposal: &Proposal) -> (Vec<u8>, BTreeSet<&'static str>) {
    let mut writer = begin(NEWEST);
    proposal.write(&mut writer);
    writer
        .features
        .retain(|feature| !features::UP_TO_0_7.contains(feature));
    (writer.bytes, writer.features)
}

/// Decodes a proposal.
pub fn decode_proposal(record: &[u8]) -> Result<Proposal, CodecError> {
    read_all(record, |reader| match reader.version {
        ..THIRD => formats::read_proposal(reader),
        _ => reader.read(),
    })
}

/// Encodes an outcome.
pub fn encode_outcome(outcome: &Outcome) -> Vec<u8> {
    let mut writer = begin(NEWEST);
    outcome.write(&mut writer);
    writer.bytes
}

/// Decodes an outcome.
pub fn decode_outcome(record: &[u8]) -> Result<Outcome, CodecError> {
    read_all(record, |reader| reader.read())
}

/// Encodes a state. An old state keeps its [`State::version`], and so the rules for the entries that follow it.
pub fn encode_state(state: &State) -> Vec<u8> {
    let mut writer = begin(NEWEST);
    state.write(&mut writer);
    writer.bytes
}

/// Decodes a state.
pub fn decode_state(record: &[u8]) -> Result<State, CodecError> {
    let state = read_all(record, |reader| {
        let mut state: State = reader.read()?;
        if state.version > reader.version {
            let problem = "the state has a newer version than its record";
            return Err(LayoutError::Invalid(problem));
        }
        formats::read_side_tables(&mut state, reader)?;
        Ok(state)
    })?;
    check_features(&state)?;
    Ok(state)
}

/// Refuses a state whose commands this agent would not apply as the other members do.
pub fn check_features(state: &State) -> Result<(), CodecError> {
    match state.features.difference(features::supported()).next() {
        Some(feature) => Err(CodecError::Feature(feature.clone())),
        None => Ok(()),
    }
}

/// Returns the SHA-256 of the encoded state, in hexadecimal. Members compare their copies of the state by it.
///
/// The hash leaves out the texts of refusals that were stored in versions 1 and 2. Each member has
/// these texts in the words of the release that applied the command.
pub fn digest(state: &State) -> String {
    let mut writer = begin(NEWEST);
    writer.omits_wording = true;
    state.write(&mut writer);
    let hash = Sha256::digest(writer.bytes);
    hash.iter().map(|byte| format!("{byte:02x}")).collect()
}

//! The format of a record's files. They are stored data, so each version that a release has written stays readable.

use std::io;

use serde::{Deserialize, Serialize};

use crate::message::{self, Applied, Change, Commit, LENGTH, Node, decode};

/// Each file begins with this and its version. Only those of version 1, from release 0.7.0, have no header.
const MAGIC: &[u8] = b"fpapply ";
/// Changes with the stored types. `agent/tools/apply/tests/like_git/records/` has a sample of each version.
const VERSION: u8 = 2;

/// The file `applied`.
#[derive(Default, Serialize, Deserialize)]
pub struct Log {
    /// The directory in which the paths begin, without its first slash. Version 1 does not have it.
    pub target: Option<Vec<u8>>,
    pub applied: Vec<Applied>,
}

/// Version 1 has one entry for each path: the path, the last apply, and `[base, source, original, before, result]`.
/// `original` is the target's version before the first apply.
type AppliedV1 = (Vec<u8>, u128, [Node; 5]);

pub fn encode(value: &impl Serialize) -> io::Result<Vec<u8>> {
    Ok([MAGIC, &[VERSION], &message::encode(value)?[LENGTH..]].concat())
}

pub fn decode_log(bytes: &[u8]) -> io::Result<Log> {
    match current(bytes)? {
        Some(body) => decode(body),
        None => Ok(Log {
            target: None,
            applied: upgrade(decode(bytes)?),
        }),
    }
}

pub fn decode_commit(bytes: &[u8]) -> io::Result<Commit> {
    if let Some(body) = current(bytes)? {
        return decode(body);
    }
    let (writes, earlier, applied): (Vec<Change>, _, _) = decode(bytes)?;
    Ok(Commit {
        writes,
        earlier: upgrade(earlier),
        applied: upgrade(applied),
    })
}

/// Returns what follows the header, or `None` for version 1.
fn current(bytes: &[u8]) -> io::Result<Option<&[u8]>> {
    match bytes.strip_prefix(MAGIC) {
        None => Ok(None),
        Some([VERSION, body @ ..]) => Ok(Some(body)),
        Some(_) => Err(io::Error::other("a newer release has written it")),
    }
}

/// All applies before the last one become a single entry.
fn upgrade(entries: Vec<AppliedV1>) -> Vec<Applied> {
    let mut all = Vec::new();
    for (path, at, [base, source, original, before, result]) in entries {
        if original != before {
            all.push(Applied {
                path: path.clone(),
                at: 0,
                base: original,
                source: base,
                before: original,
                result: before,
            });
        }
        all.push(Applied {
            path,
            at,
            base,
            source,
            before,
            result,
        });
    }
    all
}

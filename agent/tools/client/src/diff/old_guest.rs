//! Speaks to the `fpguest` of 0.7.0, which stored snapshots and images have.
//!
//! A node normally copies its own `fpguest` into such a guest. This is for a node that has none, as after `cargo install`.

use std::{collections::BTreeSet, io};

use tree::{Applied, LENGTH, Node, Question, Reply, Request, encode};

pub const ADVICE: &str =
    "install the package fpagent on the nodes, which gives old guests the present fpguest";

/// The commands that answered [`Request::Survey`], and all other requests.
pub const SURVEY: [&str; 2] = ["survey", "serve-3"];
pub const TREE: [&str; 2] = ["tree", "tree-1"];

/// The path, the last apply, and `[base, source, original, before, result]`.
type OldApplied = (Vec<u8>, u128, [Node; 5]);

/// Encodes a question as records: its name, its arguments, and an empty one.
pub fn encode_question(question: &Question) -> Vec<u8> {
    let decimal = |number: &u32| number.to_string().into_bytes();
    let all = |numbers: &BTreeSet<u32>| numbers.iter().map(decimal).collect();
    let (name, arguments) = match question.clone() {
        Question::Freeze => ("freeze", vec![]),
        Question::Digests { root, parted, salt } => {
            ("digests", vec![root, decimal(&parted), decimal(&salt)])
        }
        Question::Inodes(ranges) => ("inodes", all(&ranges)),
        Question::Paths(numbers) => ("paths", all(&numbers)),
        Question::Search(numbers) => ("search", all(&numbers)),
        Question::Names(paths) => ("names", paths),
        Question::Untracked => ("untracked", vec![]),
        Question::Root(root) => ("root", vec![root]),
        Question::Places(places) => ("places", places),
        Question::Files => ("files", vec![]),
        Question::Sums(paths) => ("sums", paths),
        Question::Texts(paths) => ("texts", paths),
    };
    [vec![name.into()], arguments, vec![vec![0]]]
        .concat()
        .join(&0)
}

/// Encodes a request with the numbers that its variants had then.
pub fn encode_request(request: &Request) -> io::Result<Vec<u8>> {
    match request {
        Request::Open(_) | Request::Lock | Request::Stat(_) | Request::List(_) => encode(request),
        Request::StatWithSize(paths, _) => encode(&(2u32, paths)),
        Request::Ignored(paths, _) => encode(&(4u32, paths)),
        Request::OpenFiles(paths) => encode(&(5u32, paths)),
        Request::Read(pieces) => encode(&(6u32, pieces)),
        Request::Recall { key, from } => encode(&(7u32, key, from)),
        Request::Applied(range) => encode(&(8u32, range)),
        Request::Put(chunks) => encode(&(9u32, chunks)),
        Request::Commit(commit) => encode(&(
            10u32,
            &commit.writes,
            last_applies(&commit.earlier),
            last_applies(&commit.applied),
        )),
        Request::Mounts | Request::RecallLast | Request::Survey(_) | Request::Mirror(_) => {
            Err(io::ErrorKind::Unsupported.into())
        }
    }
}

/// The old record has one entry for each path.
fn last_applies(all: &[Applied]) -> Vec<OldApplied> {
    let logs = all.chunk_by(|one, next| one.path == next.path);
    logs.map(|log| {
        let last = &log[log.len() - 1];
        (
            last.path.clone(),
            last.at,
            [
                last.base,
                last.source,
                log[0].before,
                last.before,
                last.result,
            ],
        )
    })
    .collect()
}

pub fn decode_reply(bytes: &[u8]) -> io::Result<Reply> {
    match tree::decode::<u32>(bytes)? {
        ..=5 => tree::decode(bytes),
        9 => {
            let (_, page): (u32, Vec<OldApplied>) = tree::decode(bytes)?;
            let page = page
                .into_iter()
                .map(|(path, at, [base, source, _, before, result])| Applied {
                    path,
                    at,
                    base,
                    source,
                    before,
                    result,
                });
            Ok(Reply::Applied(page.collect()))
        }
        // `Reply::Mounts` has moved the later variants up by one.
        variant => {
            tree::decode(&[&variant.saturating_add(1).to_le_bytes(), &bytes[LENGTH..]].concat())
        }
    }
}

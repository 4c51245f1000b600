//! Uploads and downloads. Both are streams of any length.

use std::{io, pin::pin};

use bytes::Bytes;
use domain::VmId;
use futures::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _, channel::mpsc, stream};
use guest::sandbox::{ByteRange, FilePart, Frame, Pairs, PayloadKind, What};
use hyper::{HeaderMap, StatusCode, header};
use multer::Multipart;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tokio_util::io::ReaderStream;
use tonic::Status;

use super::guest::{Call, parse};
use crate::{
    answer::{self, Answer},
    body::{self, Query, Request, invalid},
    caller::Caller,
};

/// The size of a read in bytes.
const READ: usize = 64 << 10;
/// Maximum number of files in one request.
const MAX_FILES: usize = 10_000;

pub async fn download(
    caller: &Caller,
    vm: VmId,
    query: &Query,
    headers: &HeaderMap,
) -> Result<Answer, Status> {
    let path = query.get("path").ok_or_else(no_path)?;
    // Answers have no validator, so the condition of `If-Range` is never met.
    let range = byte_range(body::header(headers, "range"))
        .filter(|_| !headers.contains_key(header::IF_RANGE));
    let what = What::Read {
        path: path.to_owned(),
        range: Some(range.unwrap_or(ByteRange::WHOLE)),
    };
    let mut call = Call::open(caller, vm, query.get("username").unwrap_or_default(), what).await?;
    // The first frame decides the HTTP status.
    let (part, first) = match call.next().await? {
        Some(Frame(PayloadKind::Message, part)) => (Some(parse::<FilePart>(&part)?), None),
        first => (None, Some(first)),
    };
    let has_ended = first == Some(None);
    let rest = stream::try_unfold(call, |mut call| async {
        Ok(call.next().await?.map(|frame| (frame.1, call)))
    });
    let kind = mime_guess::from_path(path)
        .first_raw()
        .unwrap_or("application/octet-stream");
    let mut answer = match has_ended {
        true => answer::whole(StatusCode::OK, kind, ""),
        false => answer::streamed(
            kind,
            stream::iter(first.flatten().map(|frame| Ok(frame.1))).chain(rest),
        ),
    };
    if let Some(part) = part {
        describe_part(&mut answer, part, range.is_some())?;
    }
    // The file comes from a guest. A browser that shows it must not run its scripts.
    answer::set(&mut answer, header::CONTENT_SECURITY_POLICY, "sandbox");
    let name = utf8_percent_encode(
        path.rsplit('/').next().unwrap_or_default(),
        NON_ALPHANUMERIC,
    );
    let disposition = format!("attachment; filename*=UTF-8''{name}")
        .parse()
        .map_err(invalid)?;
    answer
        .headers_mut()
        .insert(header::CONTENT_DISPOSITION, disposition);
    Ok(answer)
}

/// Reads `Range`. `None` for all but one range of bytes: the answer is then the whole file (RFC 9110, section 14.2).
pub fn byte_range(text: &str) -> Option<ByteRange> {
    match text.strip_prefix("bytes=")?.split_once('-')? {
        ("", count) => count.parse().ok().map(ByteRange::Last),
        (first, "") => Some(ByteRange::Between(first.parse().ok()?, u64::MAX)),
        (first, last) => Some(ByteRange::Between(first.parse().ok()?, last.parse().ok()?)),
    }
}

fn describe_part(
    answer: &mut Answer,
    FilePart {
        offset,
        length,
        size,
    }: FilePart,
    is_range: bool,
) -> Result<(), Status> {
    answer::set(answer, header::ACCEPT_RANGES, "bytes");
    answer
        .headers_mut()
        .insert(header::CONTENT_LENGTH, length.into());
    if is_range {
        let (status, range) = match length.checked_sub(1) {
            Some(rest) => (
                StatusCode::PARTIAL_CONTENT,
                format!("{offset}-{}", offset.saturating_add(rest)),
            ),
            None => (StatusCode::RANGE_NOT_SATISFIABLE, "*".to_owned()),
        };
        *answer.status_mut() = status;
        let range = format!("bytes {range}/{size}").parse().map_err(invalid)?;
        answer.headers_mut().insert(header::CONTENT_RANGE, range);
    }
    Ok(())
}

pub async fn upload(
    caller: &Caller,
    vm: VmId,
    query: &Query,
    request: Request,
) -> Result<Answer, Status> {
    let metadata: Pairs = request
        .headers()
        .iter()
        .filter_map(|(name, value)| {
            Some((
                name.as_str().strip_prefix("x-metadata-")?.to_owned(),
                value.to_str().ok()?.to_owned(),
            ))
        })
        .collect();
    let user = query.get("username").unwrap_or_default();
    let open = |path: &str| {
        Call::open(
            caller,
            vm,
            user,
            What::Write {
                path: path.to_owned(),
                metadata: metadata.clone(),
            },
        )
    };
    // The path in the URL comes before those in the body: only it is signed.
    let path = query.get("path").filter(|path| !path.is_empty());
    let boundary = multer::parse_boundary(body::header(request.headers(), "content-type"));
    let content = ReaderStream::with_capacity(body::reader(request)?, READ);
    let mut written: Vec<Value> = Vec::new();
    if let Ok(boundary) = boundary {
        let (parser, input) = mpsc::unbounded();
        let (mut parts, mut feeder) = (Multipart::new(input, boundary), Feeder { content, parser });
        while let Some(part) = feeder.complete(parts.next_field()).await? {
            if written.len() == MAX_FILES {
                return Err(invalid(format_args!(
                    "only the first {MAX_FILES} files were written"
                )));
            }
            if part.name() == Some("file") {
                let call = open(path.or(part.file_name()).ok_or_else(no_path)?).await?;
                let data = stream::try_unfold((part, &mut feeder), |(mut part, feeder)| async {
                    Ok(feeder
                        .complete(part.chunk())
                        .await?
                        .map(|bytes| (bytes, (part, feeder))))
                });
                written.push(entry(&call.upload(data.boxed()).await?)?);
            }
        }
    } else {
        let call = open(path.ok_or_else(no_path)?).await?;
        written.push(entry(&call.upload(content.map_err(invalid)).await?)?);
    }
    Ok(answer::json(StatusCode::OK, &written.into()))
}

/// Reads the guest's description of a written file. Clients expect no `metadata` for a file that has none.
fn entry(answer: &[u8]) -> Result<Value, Status> {
    let mut entry: Map<String, Value> = parse(answer)?;
    entry.retain(|name, value| name != "metadata" || *value != json!({}));
    Ok(entry.into())
}

#[derive(Deserialize)]
pub struct Compose {
    source_paths: Vec<String>,
    destination: String,
    username: Option<String>,
}

/// Joins the parts of a file that were uploaded separately.
pub async fn compose(caller: &Caller, vm: VmId, asked: Compose) -> Result<Answer, Status> {
    let what = What::Compose {
        sources: asked.source_paths,
        destination: asked.destination,
    };
    let mut call = Call::open(caller, vm, &asked.username.unwrap_or_default(), what).await?;
    Ok(answer::json(StatusCode::OK, &entry(&call.answer().await?)?))
}

/// Gives the multipart parser input only when it needs more. By itself, it would buffer all input that is ready, and
/// look for the end of a header without a limit.
struct Feeder<S> {
    content: S,
    parser: mpsc::UnboundedSender<io::Result<Bytes>>,
}

impl<S: Stream<Item = io::Result<Bytes>> + Unpin> Feeder<S> {
    async fn complete<T>(
        &mut self,
        step: impl Future<Output = multer::Result<T>>,
    ) -> Result<T, Status> {
        let (mut step, mut fed) = (pin!(step), 0);
        loop {
            if let Some(done) = step.as_mut().now_or_never() {
                return done.map_err(invalid);
            }
            if fed > 2 * READ || self.parser.is_closed() {
                return Err(invalid(
                    "a part of the form is incomplete, or is large and not named \"file\"",
                ));
            }
            match self.content.try_next().await.map_err(invalid)? {
                Some(bytes) => {
                    fed += bytes.len();
                    self.parser.unbounded_send(Ok(bytes)).map_err(invalid)?;
                }
                None => self.parser.close_channel(),
            }
        }
    }
}

fn no_path() -> Status {
    invalid("the path is missing")
}

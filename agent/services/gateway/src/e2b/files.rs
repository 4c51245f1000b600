//! Uploads and downloads. Both are streams of any length.

use std::{future::ready, io, pin::pin};

use bytes::Bytes;
use domain::VmId;
use futures::{
    FutureExt as _, StreamExt as _, TryStreamExt as _,
    channel::mpsc,
    stream::{self, BoxStream},
};
use guest::sandbox::{ByteRange, FilePart, Frame, Pairs, PayloadKind, What};
use hyper::{HeaderMap, StatusCode, header};
use multer::{Field, Multipart};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tokio::{io::AsyncRead, time::timeout};
use tokio_util::io::ReaderStream;
use tonic::Status;

use super::guest::{Call, parse};
use crate::{
    answer::{self, Answer},
    body::{self, Query, Request, invalid},
    caller::Caller,
    limits::READ_TIMEOUT,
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
    let range = if headers.contains_key(header::IF_RANGE) {
        None
    } else {
        byte_range(body::header(headers, "range"))
    };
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
    let mut answer = if has_ended {
        answer::whole(StatusCode::OK, kind, "")
    } else {
        answer::streamed(
            kind,
            stream::iter(first.flatten().map(|frame| Ok(frame.1))).chain(rest),
        )
    };
    if let Some(part) = part {
        describe_part(&mut answer, part, range.is_some())?;
    }

    // The file comes from a guest. A browser that shows it must not run its scripts.
    answer::set(&mut answer, header::CONTENT_SECURITY_POLICY, "sandbox");
    set_file_name(&mut answer, path)?;
    Ok(answer)
}

/// Makes a browser save the answer under the last part of `path`.
fn set_file_name(answer: &mut Answer, path: &str) -> Result<(), Status> {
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
    Ok(())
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
    let upload = Upload {
        caller,
        vm,
        user: query.get("username").unwrap_or_default(),
        path: query.get("path").filter(|path| !path.is_empty()),
        metadata: metadata_in(request.headers()),
    };
    let boundary = multer::parse_boundary(body::header(request.headers(), "content-type"));
    let content = ReaderStream::with_capacity(body::reader(request)?, READ);

    let written = match boundary {
        Ok(boundary) => {
            let mut form = Form::new(content, boundary);
            let written = upload.write_form(&mut form).await;
            // A client that is still sending would report a closed connection, and not the failure.
            let rest = form.feeder.content.try_for_each(|_| ready(Ok(())));
            let _too_long = timeout(READ_TIMEOUT, rest).await;
            written?
        }
        Err(_) => vec![upload.write_file(content).await?],
    };
    Ok(answer::json(StatusCode::OK, &written))
}

fn metadata_in(headers: &HeaderMap) -> Pairs {
    headers
        .iter()
        .filter_map(|(name, value)| {
            let key = name.as_str().strip_prefix("x-metadata-")?;
            Some((key.to_owned(), value.to_str().ok()?.to_owned()))
        })
        .collect()
}

/// The decompressed body of an upload.
type Content = ReaderStream<Box<dyn AsyncRead + Send + Unpin>>;

/// The step of an upload of several files.
struct Batch {
    call: Call,
    /// The [boot](domain::Vm::boot) in which it began.
    boot: Option<u64>,
}

/// Where the files of one request are written.
struct Upload<'a> {
    caller: &'a Caller,
    vm: VmId,
    user: &'a str,
    /// The path in the URL. It overrides the paths in the body, which are not signed.
    path: Option<&'a str>,
    metadata: Pairs,
}

impl Upload<'_> {
    fn path(&self, name_in_form: Option<&str>) -> Result<String, Status> {
        match (self.path, name_in_form) {
            (Some(path), _) => Ok(path.to_owned()),
            (None, Some(name)) => unescaped(name),
            (None, None) => Err(no_path()),
        }
    }

    fn request(&self, name_in_form: Option<&str>) -> Result<What, Status> {
        Ok(What::Write {
            path: self.path(name_in_form)?,
            metadata: self.metadata.clone(),
            // The clients name the path in the address if there is only one file.
            takes_more: self.path.is_none(),
        })
    }

    async fn open(&self, what: What) -> Result<Call, Status> {
        Call::open(self.caller, self.vm, self.user, what).await
    }

    /// Opens the upload of one of several files. All of them are one step, which `batch` keeps open.
    async fn open_in_batch(&self, what: What, batch: &mut Option<Batch>) -> Result<Call, Status> {
        let batch = match batch {
            Some(batch) => batch,
            None => {
                let step = format!("{} …", guest::steps::of_sandbox_call(&what));
                let call = Call::connect(self.caller, self.vm, &step, String::new()).await?;
                batch.insert(Batch {
                    call,
                    boot: self.boot(),
                })
            }
        };

        // A new call follows its VM through an undo, where the rest of an undone step must not arrive.
        let call = Call::connect(self.caller, self.vm, "", String::new()).await?;
        if let Some(Err(broken)) = batch.call.next().now_or_never() {
            return Err(broken);
        }
        if self.boot() != batch.boot {
            return Err(Status::aborted(
                "the sandbox was set back or paused during the upload",
            ));
        }
        call.ask(self.user, what).await
    }

    fn boot(&self) -> Option<u64> {
        self.caller
            .agent
            .state()
            .vms
            .get(&self.vm)
            .map(|vm| vm.boot)
    }

    async fn write_file(&self, content: Content) -> Result<Value, Status> {
        let mut call = self.open(self.request(None)?).await?;
        entry(&call.upload(content.map_err(invalid)).await?)
    }

    /// Writes each part named `file` of a multipart form.
    async fn write_form(&self, form: &mut Form) -> Result<Vec<Value>, Status> {
        let mut written = Vec::new();
        let mut batch = None;
        while let Some(part) = form.next_file().await? {
            let what = self.request(part.file_name())?;
            let mut call = match self.path {
                Some(_) => self.open(what).await?,
                None => self.open_in_batch(what, &mut batch).await?,
            };
            written.push(entry(&call.upload(form.data_of(part)).await?)?);

            if self.path.is_none() && call.next().await?.is_some() {
                written.extend(self.write_rest(form, call).await?);
                break;
            }
        }
        if form.has_too_many_files {
            return Err(invalid(format_args!(
                "only the first {MAX_FILES} files were written"
            )));
        }

        // Any answer ends the step, and does so before the client can begin its next one.
        if let Some(batch) = batch {
            let what = What::Environment {
                about: Pairs::new(),
            };
            batch.call.ask("root", what).await?.answer().await?;
        }
        Ok(written)
    }

    /// Sends the remaining files of a form in one call, without a round trip for each.
    async fn write_rest(&self, form: &mut Form, mut call: Call) -> Result<Vec<Value>, Status> {
        let answers = call.upload_all(MAX_FILES, async |sender| {
            while let Some(part) = sender.wait_for(form.next_file()).await? {
                let path = self.path(part.file_name())?;
                sender.put(Frame::json(PayloadKind::Message, &path)?).await;
                sender.send_data(form.data_of(part)).await?;
            }
            Ok(())
        });
        answers.await?.iter().map(|answer| entry(answer)).collect()
    }
}

/// Returns the path that a file name in a form stands for. Clients escape quotes and control characters with `%`, but not `%` itself.
fn unescaped(name: &str) -> Result<String, Status> {
    let mut escapes = (0..b' ').chain(*b"\"").map(|byte| format!("%{byte:02X}"));
    if escapes.any(|escape| name.contains(&escape)) {
        return Err(invalid(format_args!(
            "the name {name:?} is ambiguous in an upload of several files; write this file by itself"
        )));
    }
    Ok(name.replace(r"\\", r"\"))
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
pub async fn compose(caller: &Caller, vm: VmId, request: Compose) -> Result<Answer, Status> {
    let what = What::Compose {
        sources: request.source_paths,
        destination: request.destination,
    };
    let mut call = Call::open(caller, vm, &request.username.unwrap_or_default(), what).await?;
    Ok(answer::json(StatusCode::OK, &entry(&call.answer().await?)?))
}

/// The files of a multipart form.
struct Form {
    parts: Multipart<'static>,
    feeder: Feeder,
    files: usize,
    has_too_many_files: bool,
}

impl Form {
    fn new(content: Content, boundary: String) -> Self {
        let (parser, input) = mpsc::unbounded();
        Self {
            parts: Multipart::new(input, boundary),
            feeder: Feeder { content, parser },
            files: 0,
            has_too_many_files: false,
        }
    }

    /// Returns `None` at the end, and after [`MAX_FILES`].
    async fn next_file(&mut self) -> Result<Option<Field<'static>>, Status> {
        while let Some(part) = self.feeder.complete(self.parts.next_field()).await? {
            if part.name() == Some("file") {
                self.files += 1;
                self.has_too_many_files = self.files > MAX_FILES;
                return Ok((!self.has_too_many_files).then_some(part));
            }
        }
        Ok(None)
    }

    fn data_of(&mut self, part: Field<'static>) -> BoxStream<'_, Result<Bytes, Status>> {
        let data = stream::try_unfold((part, &mut self.feeder), |(mut part, feeder)| async {
            let chunk = feeder.complete(part.chunk()).await?;
            Ok(chunk.map(|bytes| (bytes, (part, feeder))))
        });
        data.boxed()
    }
}

/// Gives the multipart parser input only when it needs more. By itself, it would buffer all input that is ready, and
/// look for the end of a header without a limit.
struct Feeder {
    content: Content,
    parser: mpsc::UnboundedSender<io::Result<Bytes>>,
}

impl Feeder {
    async fn complete<T>(
        &mut self,
        step: impl Future<Output = multer::Result<T>>,
    ) -> Result<T, Status> {
        let mut step = pin!(step);
        let mut fed = 0;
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

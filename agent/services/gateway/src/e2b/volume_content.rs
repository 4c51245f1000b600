//! Answers the requests to `E2B_VOLUME_API_URL`, with calls of `VolumeContentService`.

use bytes::Bytes;
use domain::VolumeId;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use hyper::StatusCode;
use proto::v1::{
    CreateFolderRequest, FileKind, FilePermissions, ListFolderRequest, ReadFileRequest,
    RemovePathRequest, StatPathRequest, UpdatePathRequest, VolumeEntry, WriteFileRequest,
    volume_content_service_client::VolumeContentServiceClient,
};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tonic::{Code, Status};

use super::{fields::NoOthers, upload};
use crate::{
    admission::Unauthenticated,
    answer::{self, Answer},
    body::{self, Query, Request, invalid},
    token::Purpose,
};

pub const PREFIX: &str = "/volumecontent/";
/// The default modes. As with E2B, every user of a sandbox may change what a client has uploaded.
const FILE_MODE: u32 = 0o666;
const FOLDER_MODE: u32 = 0o777;

/// Unlike in E2B's other APIs, the code is a text.
#[derive(Serialize)]
struct ContentProblem {
    code: &'static str,
    message: String,
}

pub async fn answer(unauthenticated: Unauthenticated<'_>, request: Request) -> Answer {
    route(unauthenticated, request)
        .await
        .unwrap_or_else(|status| {
            let (mut http_status, message) = answer::explain(&status);
            if status.code() == Code::OutOfRange {
                http_status = StatusCode::INSUFFICIENT_STORAGE;
            }
            let code = answer::meaning(status.code()).0;
            answer::json(http_status, &ContentProblem { code, message })
        })
}

async fn route(unauthenticated: Unauthenticated<'_>, request: Request) -> Result<Answer, Status> {
    let method = request.method().clone();
    let address = request.uri().path().trim_start_matches(PREFIX).to_owned();
    let (id, resource) = address.split_once('/').unwrap_or((&address, ""));
    let volume: VolumeId = id
        .parse()
        .map_err(|_| Status::not_found(format!("volume {id:?} was not found")))?;

    let token = body::authorization(request.headers(), "bearer").unwrap_or_default();
    let caller = unauthenticated.count(
        unauthenticated
            .with_token(token, volume.0, Purpose::Volume)
            .await?,
    )?;

    let query = Query::of(&request);
    let path = query.get("path").filter(|path| !path.is_empty());
    let target = Target {
        client: VolumeContentServiceClient::new(caller),
        volume: volume.to_string(),
        path: path
            .ok_or_else(|| invalid("the parameter path is missing"))?
            .to_owned(),
    };

    match (method.as_str(), resource) {
        ("GET", "path") => target.stat().await,
        ("PATCH", "path") => target.update(body::json(request).await?).await,
        ("DELETE", "path") => target.remove().await,
        ("GET", "dir") => target.list(&query).await,
        ("POST", "dir") => target.create_folder(&query).await,
        ("GET", "file") => target.read().await,
        ("PUT", "file") => target.write(&query, request).await,
        _ => Err(Status::unimplemented(format!(
            "Forky Pig does not support {method} {PREFIX}{address}"
        ))),
    }
}

#[derive(Deserialize)]
struct Update {
    mode: Option<u32>,
    uid: Option<u32>,
    gid: Option<u32>,
    #[serde(flatten)]
    _others: NoOthers,
}

/// The path that a request is about.
struct Target {
    client: VolumeContentServiceClient,
    volume: String,
    path: String,
}

impl Target {
    async fn stat(mut self) -> Result<Answer, Status> {
        let request = StatPathRequest {
            volume: self.volume,
            path: self.path,
        };
        let entry = self.client.stat_path(request).await?;
        Ok(answer::json(StatusCode::OK, &describe(entry.get_ref())))
    }

    async fn update(mut self, Update { mode, uid, gid, .. }: Update) -> Result<Answer, Status> {
        let request = UpdatePathRequest {
            volume: self.volume,
            path: self.path,
            permissions: Some(FilePermissions { mode, uid, gid }),
        };
        let entry = self.client.update_path(request).await?;
        Ok(answer::json(StatusCode::OK, &describe(entry.get_ref())))
    }

    async fn remove(mut self) -> Result<Answer, Status> {
        let request = RemovePathRequest {
            volume: self.volume,
            path: self.path,
            recursive: true,
        };
        self.client.remove_path(request).await?;
        Ok(answer::nothing())
    }

    /// Streams the array, because a folder may have any size.
    async fn list(mut self, query: &Query) -> Result<Answer, Status> {
        let request = ListFolderRequest {
            volume: self.volume,
            path: self.path,
            depth: query.parse("depth")?.unwrap_or(0),
        };
        let parts = self.client.list_folder(request).await?.into_inner();

        let mut separator = "";
        let items = parts.map_ok(move |part| {
            let mut text = String::new();
            for entry in &part.entries {
                text.push_str(separator);
                text.push_str(&json!(describe(entry)).to_string());
                separator = ",";
            }
            Bytes::from(text)
        });

        let [open, close] = ["[", "]\n"].map(|text| stream::iter([Ok(Bytes::from(text))]));
        Ok(answer::streamed(
            answer::JSON,
            open.chain(items).chain(close),
        ))
    }

    async fn create_folder(mut self, query: &Query) -> Result<Answer, Status> {
        let request = CreateFolderRequest {
            volume: self.volume,
            path: self.path,
            permissions: Some(permissions(query, Some(FOLDER_MODE))?),
            parents: query.parse("force")?.unwrap_or(false),
        };
        let entry = self.client.create_folder(request).await?;
        Ok(answer::json(
            StatusCode::CREATED,
            &describe(entry.get_ref()),
        ))
    }

    async fn read(mut self) -> Result<Answer, Status> {
        let request = ReadFileRequest {
            volume: self.volume,
            path: self.path,
            ..Default::default()
        };
        let parts = self.client.read_file(request).await?.into_inner();
        Ok(answer::streamed(
            "application/octet-stream",
            parts.map_ok(|part| part.chunk),
        ))
    }

    async fn write(self, query: &Query, request: Request) -> Result<Answer, Status> {
        let Self {
            mut client,
            volume,
            path,
        } = self;
        let is_forced = query.parse("force")?.unwrap_or(false);
        let first = WriteFileRequest {
            volume,
            path,
            permissions: Some(permissions(query, None)?),
            default_mode: Some(FILE_MODE),
            replace: is_forced,
            parents: is_forced,
            parents_mode: Some(FOLDER_MODE),
            ..Default::default()
        };

        let entry = upload::pass(
            request,
            first,
            |chunk, complete| WriteFileRequest {
                chunk,
                complete,
                ..Default::default()
            },
            |parts| async move { client.write_file(parts).await },
        )
        .await?;
        Ok(answer::json(
            StatusCode::CREATED,
            &describe(entry.get_ref()),
        ))
    }
}

fn permissions(query: &Query, default_mode: Option<u32>) -> Result<FilePermissions, Status> {
    Ok(FilePermissions {
        mode: query.parse("mode")?.or(default_mode),
        uid: query.parse("uid")?,
        gid: query.parse("gid")?,
    })
}

#[derive(Serialize)]
struct EntryView<'a> {
    name: &'a str,
    #[serde(rename = "type")]
    kind: &'static str,
    path: &'a str,
    size: u64,
    mode: u32,
    uid: u32,
    gid: u32,
    atime: String,
    mtime: String,
    ctime: String,
    #[serde(skip_serializing_if = "str::is_empty")]
    target: &'a str,
}

fn describe(entry: &VolumeEntry) -> EntryView<'_> {
    EntryView {
        name: entry
            .path
            .rsplit('/')
            .find(|name| !name.is_empty())
            .unwrap_or("/"),
        kind: match entry.kind() {
            FileKind::File => "file",
            FileKind::Folder => "directory",
            FileKind::Link => "symlink",
            FileKind::Unspecified => "unknown",
        },
        path: &entry.path,
        size: entry.bytes,
        mode: entry.mode,
        uid: entry.uid,
        gid: entry.gid,
        atime: entry.accessed_at.unwrap_or_default().to_string(),
        mtime: entry.modified_at.unwrap_or_default().to_string(),
        ctime: entry.changed_at.unwrap_or_default().to_string(),
        target: &entry.target,
    }
}

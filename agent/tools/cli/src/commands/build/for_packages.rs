//! `fpagent read-project`: reads a Dockerfile or a Compose project for the Python package, which has a node build it.
//!
//! The request is JSON on standard input, and the answer JSON on standard output. Both change with the package.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
};

use builder::work::{about, refused};
use client::failure::Failure;
use container::{dockerfile::Variables, scratch::Scratch};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    compose::{self, Found, Selection},
    exclusions::Exclusions,
    sources::Sources,
};

/// Where the guest has a project without a directory.
const NO_FOLDER: &str = "/project/default";
/// Directories that the guest gets only if the project names them.
const CLUTTER: &str = "**/.git\n**/.venv\n**/__pycache__";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Request {
    /// An absolute path without links.
    folder: Option<PathBuf>,
    exclude: Vec<String>,
    kind: Kind,
    /// Where to put the files, as a tar archive. It must be on the file system of `TMPDIR`.
    archive: Option<PathBuf>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum Kind {
    Dockerfile(DockerfileRequest),
    Compose(ComposeRequest),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DockerfileRequest {
    /// If empty, `file` has it.
    text: String,
    file: PathBuf,
    arguments: Variables,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ComposeRequest {
    files: Vec<String>,
    profiles: Vec<String>,
    environment: Variables,
    added_files: BTreeMap<PathBuf, String>,
    guest_paths: Vec<PathBuf>,
    whole_folder: bool,
}

#[derive(Default, Serialize)]
struct Answer {
    /// The text of the Dockerfile.
    text: String,
    /// The variables of the environment that Compose reads.
    variables: Variables,
    /// The enabled services.
    services: BTreeMap<String, Value>,
    folder_name: String,
    /// The folder's path, if the guest must use the same.
    folder_in_place: String,
    absent: Vec<String>,
    outside: BTreeSet<PathBuf>,
    images: BTreeSet<String>,
    pulled_images: BTreeSet<String>,
    /// Covers the archive or, without one, only the files that the project is known to need.
    digest: String,
}

pub(in crate::commands) fn read_project() -> Result<(), Failure> {
    let request: Request = serde_json::from_reader(io::stdin().lock()).map_err(refused)?;
    let mut answer = Answer::default();
    let folder = request.folder.clone().unwrap_or(NO_FOLDER.into());
    answer.folder_name = folder.file_name().unwrap_or_default().display().to_string();
    let mut sources = Sources::new(folder, Exclusions::patterns(&request.exclude)?);

    let own_folder = request.folder.as_deref();
    match request.kind {
        Kind::Dockerfile(kind) => answer.text = add_dockerfile(&mut sources, own_folder, kind)?,
        Kind::Compose(kind) => {
            let found = add_compose(&mut sources, own_folder, kind)?;
            answer.variables = found.variables;
            answer.services = found.services;
        }
    }

    answer.digest = pack(&mut sources, request.archive.as_deref())?;
    answer.folder_in_place = sources.folder_in_place();
    answer.absent = sources.absent;
    answer.outside = sources.outside;
    answer.images = sources.images;
    answer.pulled_images = sources.pulled_images;
    serde_json::to_writer(io::stdout().lock(), &answer).map_err(refused)
}

/// Returns the text of the Dockerfile.
fn add_dockerfile(
    sources: &mut Sources,
    folder: Option<&Path>,
    request: DockerfileRequest,
) -> Result<String, Failure> {
    let file = folder.unwrap_or("".as_ref()).join(&request.file);
    let mut text = request.text;
    if text.is_empty() {
        let missing = Failure::refused("there is no such file", "");
        text = super::read(&file)?.ok_or_else(|| about(file.display(), &missing))?;
    }
    sources.add_images(&text, request.arguments, false);

    if let Some(folder) = folder {
        let ignore = super::read_ignore(folder, &file)?;
        sources.add_context("".as_ref(), &ignore, &text)?;
        // The node reads only `.dockerignore`, so that file gets the rules that apply, even if there are none.
        if !ignore.is_empty() || folder.join(".dockerignore").exists() {
            sources.add_text(".dockerignore".as_ref(), ignore);
        }
    }
    Ok(text)
}

fn add_compose(
    sources: &mut Sources,
    folder: Option<&Path>,
    request: ComposeRequest,
) -> Result<Found, Failure> {
    sources.guest_paths = request.guest_paths;
    for (path, text) in request.added_files {
        sources.add_text(&path, text);
    }

    let selection = Selection {
        working_folder: "",
        files: &request.files,
        profiles: &request.profiles,
    };
    let found = compose::add_project(sources, request.environment, &selection)?;
    if request.whole_folder && folder.is_some() {
        sources.add_rest("".as_ref(), "")?;
    }
    Ok(found)
}

/// Writes the archive, if one is wanted, and returns [`Answer::digest`].
fn pack(sources: &mut Sources, archive: Option<&Path>) -> Result<String, Failure> {
    let scratch = Scratch::new()?;
    let Some(archive) = archive else {
        return Ok(sources.bundle(&scratch)?.digest(&scratch)?);
    };

    sources.complete(CLUTTER)?;
    let (digest, written) = sources.bundle(&scratch)?.pack(&scratch)?;
    fs::rename(written, archive)?;
    Ok(digest)
}

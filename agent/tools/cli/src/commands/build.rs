//! `fpagent image build`: reads a Dockerfile or a Compose project and its options, and runs the build engine.

mod compose;
mod exclusions;
mod for_packages;
mod sources;

use std::{env, fs, io, path::Path, time::Duration};

use builder::{
    cluster::{CALL_TIMEOUT, Cluster},
    compose::{ComposeBuild, Project, ProjectFiles},
    dockerfile::{self, DockerfileBuild, Secrets},
    import::{kernel, pull},
    steps::{CacheOptions, VmOptions},
    work::{about, refused},
};
use client::{failure::Failure, map::lease::Lease};
use container::dockerfile::{Dockerfile, Scope, Variables};
use serde_json::json;

pub(super) use self::{
    for_packages::read_project,
    sources::{Consulted, clean},
};
use crate::{
    args::{build::BuildArgs, choices::accelerator},
    context::Context,
    guest_files,
    signals::interruptible,
    text,
    views::{image::ImageView, snapshot::SnapshotView},
};

/// The VMs of a build are deleted this long after the command was killed.
const LEASE: Duration = Duration::from_secs(60);

pub(super) async fn run(context: &Context, args: BuildArgs) -> Result<(), Failure> {
    if let Some(path) = &args.save_project {
        return save_project(context, &args, path).await;
    }
    let (snapshot, image) = if args.compose.is_empty() {
        let inputs = read_dockerfile(context, &args).await?;
        let built = with_cluster(context, async |cluster| {
            dockerfile::build(cluster, &inputs).await
        });
        built
            .await
            .map(|(snapshot, image)| (snapshot, Some(image)))?
    } else {
        let (inputs, _) = read_compose(context, &args).await?;
        let built = with_cluster(context, async |cluster| {
            builder::compose::build(cluster, &inputs).await
        });
        (built.await?, None)
    };

    let name = snapshot.name.clone();
    let mut result = json!({"snapshot": SnapshotView::from(snapshot)});
    let mut advice = format!("fork it with `fpagent fork @{name}`");
    if let Some(image) = image {
        result["image"] = json!(ImageView::from(image));
        advice += &format!(", or boot it with `fpagent vm create NAME --image {name}`");
    }

    if context.for_people() {
        context.say(format_args!("{name} built: {advice}"))
    } else {
        context.data(&result)
    }
}

async fn save_project(context: &Context, args: &BuildArgs, path: &Path) -> Result<(), Failure> {
    let (project, files, _) = pack_project(args).await?;
    fs::copy(&files.archive, path).map_err(|error| about(path.display(), &refused(error)))?;
    let config = project.config();
    context.data(&json!({
        "destination": project.destination(),
        "working_dir": config.working_dir,
        "variables": config.env,
    }))
}

async fn pack_project(args: &BuildArgs) -> Result<(Project, ProjectFiles, Consulted), Failure> {
    let (project, sources) = compose::read_project(args, arguments(&args.arguments))?;
    let consulted = sources.consulted();
    let files = ProjectFiles::pack(move |scratch| sources.bundle(scratch));
    Ok((project, interruptible(files).await?, consulted))
}

/// Runs `work` under a lease, which deletes its VMs at the end, also after an interruption.
pub(super) async fn with_cluster<T>(
    context: &Context,
    work: impl AsyncFnOnce(Cluster<'_>) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let lease_reach = context.reach()?;
    let reach = context.reach_for(CALL_TIMEOUT)?;
    let lease = Lease::take(&lease_reach, LEASE).await?;
    let cluster = Cluster {
        reach: &reach,
        lease: &lease,
    };
    // A build's future is large, and an unoptimized program copies it on the stack at each level above.
    let work = Box::pin(work(cluster));
    let done = tokio::select! {
        done = interruptible(work) => done,
        lost = lease.keep() => Err(lost),
    };

    // The lease ends after a failure too, but that failure is the one to report.
    let ended = lease.end().await;
    done.and_then(|done| ended.map(|()| done))
}

/// Reads all that the options name, before the cluster is changed.
pub(super) async fn read_compose(
    context: &Context,
    args: &BuildArgs,
) -> Result<(ComposeBuild, Consulted), Failure> {
    let (project, files, consulted) = pack_project(args).await?;
    let inputs = ComposeBuild {
        name: name(args, &project.folder_name)?,
        project,
        files,
        ready: String::new(),
        tiny: kernel(&guest_files::folder(context, &args.tiny).await?)?,
        pull: pull(&args.tiny.mirrors, args.pull),
        vm: vm_options(args),
        cache: cache_options(args),
        ready_timeout: args.ready_timeout,
        is_on_node: false,
    };
    Ok((inputs, consulted))
}

/// Like [`read_compose`].
pub(super) async fn read_dockerfile(
    context: &Context,
    args: &BuildArgs,
) -> Result<DockerfileBuild, Failure> {
    let folder = args.context.as_deref().unwrap_or(Path::new("."));
    let path = args
        .file
        .clone()
        .unwrap_or_else(|| folder.join("Dockerfile"));
    let in_file = |failure| about(path.display(), &failure);
    let text = read(&path)?.ok_or_else(|| {
        in_file(Failure::refused(
            "there is no such file",
            "name the Dockerfile with -f",
        ))
    })?;

    let file = Dockerfile::parse(&text).map_err(refused).map_err(in_file)?;
    let global = Scope::global(&file, arguments(&args.arguments))
        .map_err(refused)
        .map_err(in_file)?;
    let target = match &args.target {
        None => file.stages.len() - 1,
        Some(name) => file
            .stage(name, usize::MAX)
            .ok_or_else(|| in_file(Failure::usage(format!("there is no stage {name:?}"), "")))?,
    };

    Ok(DockerfileBuild {
        files: files(folder, &path)?.into(),
        secrets: Secrets::read(&args.secrets)?,
        name: name(
            args,
            &folder
                .canonicalize()?
                .file_name()
                .unwrap_or_default()
                .to_string_lossy(),
        )?,
        tiny: kernel(&guest_files::folder(context, &args.tiny).await?)?,
        file,
        path: path.display().to_string(),
        target,
        global,
        pull: pull(&args.tiny.mirrors, args.pull),
        vm: vm_options(args),
        cache: cache_options(args),
        ready_timeout: args.ready_timeout,
        is_on_node: false,
    })
}

fn vm_options(args: &BuildArgs) -> VmOptions {
    VmOptions {
        cpus: args.cpus,
        memory_bytes: args.memory,
        max_cpus: args.max_cpus.unwrap_or(0),
        max_memory_bytes: args.max_memory.unwrap_or(0),
        free_bytes: args.disk,
        accelerator: accelerator(args.accel),
        cpu_model: args.cpu_model.clone().unwrap_or_default(),
        is_nested: args.nested,
        screen: args.screen,
        publish: args.publish.clone(),
        egress: args.policy.policy(),
    }
}

fn cache_options(args: &BuildArgs) -> CacheOptions {
    CacheOptions {
        is_skipped: args.no_cache,
        ttl: args.cache_ttl,
    }
}

/// Reads a text file, if it exists.
fn read(path: &Path) -> Result<Option<String>, Failure> {
    let text = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        bytes => bytes
            .and_then(|bytes| text::decode(&bytes))
            .and_then(text::check_lines),
    };
    text.map(Some)
        .map_err(|error| about(path.display(), &refused(error)))
}

/// Returns the text of the `.dockerignore` that applies to a Dockerfile.
fn read_ignore(folder: &Path, dockerfile: &Path) -> Result<String, Failure> {
    match read(&dockerfile.with_added_extension("dockerignore"))? {
        Some(own) => Ok(own),
        None => Ok(read(&folder.join(".dockerignore"))?.unwrap_or_default()),
    }
}

pub(super) fn files(
    folder: &Path,
    dockerfile: &Path,
) -> Result<container::context::Context, Failure> {
    container::context::Context::new(folder, &read_ignore(folder, dockerfile)?)
        .map_err(|error| about(folder.display(), &refused(error)))
}

pub(super) fn arguments(assignments: &[String]) -> Variables {
    assignments
        .iter()
        .filter_map(|text| match text.split_once('=') {
            Some((name, value)) => Some((name.to_owned(), value.to_owned())),
            None => Some((text.clone(), env::var(text).ok()?)),
        })
        .collect()
}

fn name(args: &BuildArgs, default: &str) -> Result<String, Failure> {
    let name = args
        .name
        .clone()
        .unwrap_or_else(|| default.to_lowercase().replace(['_', '.', ' '], "-"));
    credentials::names::check_name(&name)
        .map_err(|error| Failure::usage(error, "choose a name with -t"))?;
    Ok(name)
}

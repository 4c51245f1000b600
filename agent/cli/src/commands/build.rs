//! `fpagent image build`: reads a Dockerfile and its options, and runs the build engine.

use std::{env, fs, io, path::Path, time::Duration};

use builder::{
    cluster::{CALL_TIMEOUT, Cluster},
    dockerfile::{self, DockerfileBuild, Secrets},
    import::{kernel, pull},
    steps::{CacheOptions, VmOptions},
    work::{about, refused},
};
use client::{failure::Failure, map::lease::Lease};
use container::dockerfile::{Dockerfile, Scope, Variables};

use crate::{
    args::{build::BuildArgs, choices::accelerator},
    compatibility::{require_isolation, require_screens, require_volumes_and_sizes},
    context::Context,
    signals::interruptible,
    text,
    views::{image::ImageView, snapshot::SnapshotView},
};

/// The VMs of a build are deleted this long after the command was killed.
const LEASE: Duration = Duration::from_secs(60);

pub(super) async fn run(context: &Context, args: BuildArgs) -> Result<(), Failure> {
    let has_maxima = args.max_cpus.is_some() || args.max_memory.is_some();
    let inputs = read_inputs(args)?;
    if has_maxima {
        require_volumes_and_sizes(context).await?;
    }
    if inputs.vm.is_nested {
        require_isolation(context).await?;
    }
    if inputs.vm.screen.is_some() {
        require_screens(context).await?;
    }

    let lease_reach = context.reach()?;
    let reach = context.reach_for(CALL_TIMEOUT)?;
    let lease = Lease::take(&lease_reach, LEASE).await?;
    let cluster = Cluster {
        reach: &reach,
        lease: &lease,
    };
    let built = tokio::select! {
        built = interruptible(dockerfile::build(cluster, &inputs)) => built,
        lost = lease.keep() => Err(lost),
    };

    // The lease ends after a failed build too, but the build's failure is the one to report.
    let ended = lease.end().await;
    let (snapshot, image) = built?;
    ended?;

    if !context.for_people() {
        return context.data(&serde_json::json!({
            "snapshot": SnapshotView::from(snapshot),
            "image": ImageView::from(image),
        }));
    }
    let name = &inputs.name;
    context.say(format_args!(
        "{name} built: fork it with `fpagent fork @{name}`, or boot it with `fpagent vm create NAME --image {name}`"
    ))
}

/// Reads the Dockerfile and all that the options name, before any agent is called.
fn read_inputs(args: BuildArgs) -> Result<DockerfileBuild, Failure> {
    let path = args
        .file
        .clone()
        .unwrap_or_else(|| args.context.join("Dockerfile"));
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
        files: files(&args.context, &path)?.into(),
        secrets: Secrets::read(&args.secrets)?,
        name: name(&args)?,
        tiny: kernel(&args.tiny.folder)?,
        file,
        path: path.display().to_string(),
        target,
        global,
        pull: pull(&args.tiny.mirrors, args.pull),
        vm: VmOptions {
            cpus: args.cpus,
            memory_bytes: args.memory,
            max_cpus: args.max_cpus.unwrap_or(0),
            max_memory_bytes: args.max_memory.unwrap_or(0),
            free_bytes: args.disk,
            accelerator: accelerator(args.accel),
            cpu_model: args.cpu_model.unwrap_or_default(),
            is_nested: args.nested,
            screen: args.screen,
            publish: args.publish,
            egress: args.policy.policy(),
        },
        cache: CacheOptions {
            is_skipped: args.no_cache,
            ttl: args.cache_ttl,
        },
        ready_timeout: args.ready_timeout,
    })
}

/// Reads a text file, if it exists.
fn read(path: &Path) -> Result<Option<String>, Failure> {
    let text = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        bytes => {
            bytes.and_then(|bytes| String::from_utf8(text::clean(bytes)).map_err(io::Error::other))
        }
    };
    text.map(Some)
        .map_err(|error| about(path.display(), &refused(error)))
}

fn files(folder: &Path, dockerfile: &Path) -> Result<container::context::Context, Failure> {
    let ignore = match read(&dockerfile.with_added_extension("dockerignore"))? {
        Some(own) => own,
        None => read(&folder.join(".dockerignore"))?.unwrap_or_default(),
    };
    container::context::Context::new(folder, &ignore)
        .map_err(|error| about(folder.display(), &refused(error)))
}

fn arguments(assignments: &[String]) -> Variables {
    assignments
        .iter()
        .filter_map(|text| match text.split_once('=') {
            Some((name, value)) => Some((name.to_owned(), value.to_owned())),
            None => Some((text.clone(), env::var(text).ok()?)),
        })
        .collect()
}

fn name(args: &BuildArgs) -> Result<String, Failure> {
    let folder = args.context.canonicalize()?;
    let default = folder.file_name().unwrap_or_default().to_string_lossy();
    let name = args
        .name
        .clone()
        .unwrap_or_else(|| default.to_lowercase().replace(['_', '.', ' '], "-"));
    trust::names::check_name(&name)
        .map_err(|error| Failure::usage(error, "choose a name with -t"))?;
    Ok(name)
}

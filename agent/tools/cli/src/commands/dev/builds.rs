//! Runs the build of a Dockerfile or of a Compose project on a fixed copy of its files, and notes what it has used.

use std::{
    collections::BTreeSet,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use builder::{
    compose::{self, ServiceBuild},
    dockerfile,
    work::Work,
};
use client::failure::Failure;
use container::context::Context;
use guest::container::Config;
use tree::mirror::Listing;

use super::{
    copies::{Copies, is_whole, path_of},
    files::Files,
    fixed_copy::FixedCopy,
    inputs::{self, Dependencies},
    notes::Notes,
    options,
    session::Dev,
};
use crate::{
    args::build::BuildArgs,
    commands::build::{self, with_cluster},
    output::printable,
    project::{FILE, Project},
};

/// The result of the build's instructions.
pub(super) struct Built {
    pub snapshot: String,
    pub dependencies: Dependencies,
    /// Still without the dependencies.
    pub notes: Notes,
    /// The settings of a Dockerfile, which the snapshot does not have yet.
    pub config: Option<Config>,
}

/// With `pulls`, takes the newest base images.
pub(super) async fn run(
    dev: &Dev<'_>,
    project: &Project,
    files: &Listing,
    pulls: bool,
) -> Result<Built, Failure> {
    if project.is_compose() {
        Box::pin(build_compose(dev, project, files, pulls)).await
    } else {
        Box::pin(build_dockerfile(dev, project, files, pulls)).await
    }
}

async fn build_dockerfile(
    dev: &Dev<'_>,
    project: &Project,
    files: &Listing,
    pulls: bool,
) -> Result<Built, Failure> {
    let file = Path::new(project.settings.build.get_ref());
    let named = BTreeSet::from([
        file.to_owned(),
        ".dockerignore".into(),
        file.with_added_extension("dockerignore"),
    ]);
    let listed_by_user = inputs::named_inputs(project, files)?;
    let copy = Arc::new(FixedCopy::new(&project.root, files.clone())?);
    named
        .iter()
        .try_for_each(|path| copy.add_with_links(path))?;
    listed_by_user.iter().try_for_each(|path| copy.add(path))?;

    let mut report = ServiceBuild {
        dockerfile: file.to_owned(),
        ..ServiceBuild::default()
    };
    let building = run_dockerfile(dev, project, &copy, report.clone(), pulls);
    let cold = building.await.map_err(|failure| copy.explain(&failure))?;
    report.sources = cold.sources;
    let directory = directory(
        project,
        copy.files(),
        &mut report,
        cold.scope.config.folder(),
    )?;
    name_missing(&listed_by_user, copy.files(), &report)?;

    let dependencies = Dependencies {
        files: named,
        builds: vec![report],
        ..Dependencies::default()
    };
    let ready = cold
        .scope
        .ready
        .clone()
        .map(|words| (words, cold.scope.environment()));
    let mut config = cold.scope.config;
    let program = config.program().first().map(|first| first.to_string());
    // These refuse to run as anything but process 1.
    config.is_supervised = program
        .as_ref()
        .is_some_and(|first| !first.ends_with("/init") && !first.ends_with("/systemd"));
    let volumes = config
        .volumes
        .keys()
        .map(|path| path.trim_end_matches('/').to_owned());
    let (around, volumes): (Vec<_>, Vec<_>) =
        volumes.partition(|volume| directory.starts_with(volume));
    for volume in around {
        let volume = printable(&volume);
        eprintln!(
            "fpagent: note: the volume {volume} contains the project, so `keep` must name any data in it"
        );
    }

    Ok(Built {
        snapshot: cold.snapshot,
        notes: Notes {
            inputs: dependencies.inputs(project, copy.files())?,
            directory,
            user: config.user.clone(),
            has_entry_point: program.is_some(),
            is_supervised: config.is_supervised,
            ready,
            volumes,
            ..Notes::default()
        },
        dependencies,
        config: Some(config),
    })
}

async fn run_dockerfile(
    dev: &Dev<'_>,
    project: &Project,
    copy: &Arc<FixedCopy>,
    build: ServiceBuild,
    pulls: bool,
) -> Result<dockerfile::Cold, Failure> {
    let mut args = options::parse(project, &copy.root)?;
    args.pull |= pulls;
    let mut inputs = build::read_dockerfile(dev.context, &args).await?;

    let context = build::files(&copy.root, &copy.root.join(&build.dockerfile))?;
    let copy = Arc::clone(copy);
    inputs.files = Arc::new(context.supplied_by(Box::new(move |source| {
        let added = copy.add_source(&build, source);
        added.map_err(|failure| std::io::Error::other(failure.message()))
    })));
    with_cluster(dev.context, async |cluster| {
        dockerfile::build_cold(cluster, &inputs).await
    })
    .await
}

/// Returns where the project's files go, and notes that in `build`.
fn directory(
    project: &Project,
    files: Files<'_>,
    build: &mut ServiceBuild,
    workdir: &str,
) -> Result<PathBuf, Failure> {
    let chosen = project.settings.dir.as_ref();
    let directory = Path::new(chosen.map_or(workdir, |dir| dir.get_ref()));
    build.mounts.insert(directory.to_owned(), PathBuf::new());
    if chosen.is_some() {
        return Ok(directory.to_owned());
    }

    let mut problem = (workdir == "/").then(|| "the Dockerfile has no WORKDIR".to_owned());
    let copies = Copies::new(files, build);
    for source in &build.sources.0 {
        let Some(destination) = source.destination.as_ref().map(Path::new) else {
            continue;
        };
        for found in copies.find(&source.path)? {
            let is_synced = copies.is_synced(source, &found, &found.real);
            if is_synced && source.path.is_empty() && workdir != "/" {
                return Ok(directory.to_owned());
            }
            let contains_workdir =
                found.is_directory && destination != "/" && directory.starts_with(destination);
            if !is_synced
                && !source.unpacks
                && (is_whole(source) || contains_workdir || destination.starts_with(directory))
            {
                let (from, to) = (&source.path, destination.display());
                problem.get_or_insert(format!(
                    "the Dockerfile copies ./{from} to {to}, and its WORKDIR is {workdir}"
                ));
            }
        }
    }

    let Some(problem) = problem else {
        return Ok(directory.to_owned());
    };
    let problem = format!("{problem}, so `dir` must say where the directory of {FILE} goes");
    Err(project.mistake(&project.settings.build, &printable(&problem)))
}

/// An ignored file reaches the machine only through the build.
fn name_missing(
    named: &BTreeSet<PathBuf>,
    files: Files<'_>,
    build: &ServiceBuild,
) -> Result<(), Failure> {
    let copies = Copies::new(files, build);
    let mut copied = Vec::new();
    for source in &build.sources.0 {
        copied.extend(copies.find(&source.path)?);
    }
    for path in named
        .iter()
        .filter(|path| !files.listed.contains_key(path.as_os_str().as_bytes()))
    {
        if copies.is_excluded(path)? || !copied.iter().any(|found| path.starts_with(&found.real)) {
            eprintln!(
                "fpagent: warning: the machine does not get {}: Git ignores it, and no COPY takes it past .dockerignore",
                printable(&path.to_string_lossy())
            );
        }
    }
    Ok(())
}

async fn build_compose(
    dev: &Dev<'_>,
    project: &Project,
    files: &Listing,
    pulls: bool,
) -> Result<Built, Failure> {
    // Other worktrees share the build, so it must not contain what Git ignores, unless its key covers that.
    let named = inputs::named_inputs(project, files)?;
    let paths = files
        .keys()
        .map(|path| path_of(path))
        .chain(named.iter().map(PathBuf::as_path));
    let mut args = BuildArgs {
        only: Some(
            paths
                .flat_map(Path::ancestors)
                .map(Path::to_owned)
                .collect(),
        ),
        ..options::parse(project, &project.root)?
    };
    args.pull |= pulls;
    args.arguments.insert(
        0,
        format!("{}={}", options::DIRECTORY, project.root.display()),
    );

    let (inputs, consulted) = build::read_compose(dev.context, &args).await?;
    let cold = with_cluster(dev.context, async |cluster| {
        compose::build_cold(cluster, &inputs).await
    })
    .await?;
    let unlisted = consulted.sent.into_iter();
    let unlisted = unlisted.filter(|path| !files.contains_key(path.as_os_str().as_bytes()));
    let dependencies = Dependencies {
        files: consulted.files.into_iter().chain(unlisted).collect(),
        variables: consulted.variables,
        builds: cold.builds,
        has_own_path: inputs.project.destination() == "/",
    };

    // The archive is the fixed copy.
    let work = Work::new()?;
    let archive = inputs.files.archive.clone();
    let unpacked = work.run("reading files", move |scratch| {
        Context::from_archive(&archive, scratch)
    });
    let top = unpacked.await?.absolute("".as_ref());
    let below = project
        .root
        .strip_prefix("/")
        .ok()
        .filter(|_| dependencies.has_own_path);
    let copy = Files {
        listed: files,
        root: &top.join(below.unwrap_or("".as_ref())),
        copy: Some(&top),
    };

    Ok(Built {
        snapshot: cold.snapshot,
        notes: Notes {
            inputs: dependencies.inputs(project, copy)?,
            directory: inputs.project.folder().into(),
            refresh: cold.refresh,
            volumes: cold.volumes,
            ..Notes::default()
        },
        dependencies,
        config: None,
    })
}

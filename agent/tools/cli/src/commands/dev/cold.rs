//! Builds the *cold* snapshot, which has all instructions and a mirror, but whose entry point has not started. It is in the cache
//! of builds, under the versions of all that its build has used, so worktrees with the same versions share it.
//!
//! Only a build can tell what it uses. The repository remembers that, so that the next worktree finds the snapshot without a build.

use std::{
    fs,
    path::{Path, PathBuf},
};

use builder::{
    cluster::{Cluster, new_name},
    dockerfile,
    machine::RunningVm,
    steps::{CacheOptions, cached, find_cached},
    work::refused,
};
use client::failure::Failure;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tree::mirror::Listing;

use super::{
    builds::{self, Built},
    copies::path_of,
    files::Files,
    inputs::{self, Dependencies, Inputs},
    notes::start_mirror,
    options,
    session::{ATTEMPTS, Dev, Renewal, UNREVIEWED, check_sent, write_file},
};
use crate::{
    commands::build::with_cluster,
    output::printable,
    project::{Project, short_hash},
};

pub(super) struct Cold {
    pub snapshot: String,
    /// See [`super::notes::Notes::volumes`].
    pub volumes: Vec<String>,
}

/// What the repository remembers of the last build of one build file.
#[derive(Serialize, Deserialize)]
struct Report {
    dependencies: Dependencies,
    volumes: Vec<String>,
}

/// Returns the cold snapshot for the worktree. Builds what is missing, or what `renewal` asks for. A build takes a while, so it
/// also brings `files` up to date.
pub(super) async fn find_or_build(
    dev: &Dev<'_>,
    files: &mut Listing,
    renewal: Renewal,
) -> Result<Cold, Failure> {
    let mut is_rebuilt = renewal == Renewal::Rebuild;
    let unreviewed = dev.worktree.state.join(UNREVIEWED);
    if is_rebuilt && unreviewed.exists() {
        fs::remove_file(&unreviewed)?;
    }

    for _ in 0..=ATTEMPTS {
        let project = dev.project()?;
        let cache = CacheOptions {
            is_skipped: is_rebuilt,
            ttl: options::parse(&project, &project.root)?.cache_ttl,
        };
        let report_file = report_file(dev, &project)?;
        if let Some(cold) = find(dev, &project, files, &report_file, cache).await? {
            return Ok(cold);
        }

        // A build file can name any file of this computer, and the guest may be hostile.
        if let Ok(path) = fs::read_to_string(&unreviewed) {
            return Err(Failure::refused(
                format!(
                    "a build is due, and a program in the machine has changed {}",
                    printable(&path)
                ),
                "check that change, and then run `fpagent dev --rebuild`, which resets all data that is neither in a volume nor in `keep`",
            ));
        }
        let mut built = builds::run(dev, &project, files, is_rebuilt).await?;

        let report = Report {
            dependencies: built.dependencies.clone(),
            volumes: built.notes.volumes.clone(),
        };
        write_file(&report_file, &serde_json::to_vec(&report).map_err(refused)?)?;
        let key = key(dev, &project, &report.dependencies, &built.notes.inputs)?;
        let inputs = built.notes.inputs.clone();
        built.notes.dependencies = Some(std::mem::take(&mut built.dependencies));
        let snapshot = with_cluster(dev.context, async |cluster| {
            cached(cluster, cache, key, async || {
                add_mirror(dev, cluster, built, files).await
            })
            .await
        })
        .await?;

        *files = dev.worktree.list().await?;
        let project = dev.project()?;
        let present = report
            .dependencies
            .inputs(&project, Files::of(&project, files))?;
        let Some(&name) = inputs::changed(&inputs, &present).first() else {
            return Ok(Cold {
                snapshot,
                volumes: report.volumes,
            });
        };
        eprintln!("==> {} has changed during the build", printable(name));
        is_rebuilt = false;
    }
    Err(Failure::refused(
        "the inputs of the build keep changing",
        "try again when they are final",
    ))
}

fn report_file(dev: &Dev<'_>, project: &Project) -> Result<PathBuf, Failure> {
    let build = fs::read(project.root.join(project.settings.build.get_ref())).map_err(refused)?;
    let name = short_hash(&[dev.identity.repository.as_bytes(), &build].concat());
    Ok(dev.identity.shared_state.join(format!("build-{name}")))
}

async fn find(
    dev: &Dev<'_>,
    project: &Project,
    files: &Listing,
    report_file: &Path,
    cache: CacheOptions,
) -> Result<Option<Cold>, Failure> {
    // The report is only a cache.
    let report = fs::read(report_file)
        .ok()
        .and_then(|bytes| serde_json::from_slice(&bytes).ok());
    let Some(Report {
        dependencies,
        volumes,
    }) = report
    else {
        return Ok(None);
    };
    // Another `--target` may need no answer, and its build says so.
    if dependencies.check_known(project).is_err() {
        return Ok(None);
    }

    let inputs = dependencies.inputs(project, Files::of(project, files))?;
    let key = key(dev, project, &dependencies, &inputs)?;
    let found = with_cluster(dev.context, async |cluster| {
        find_cached(cluster, cache, &key).await
    });
    Ok(found.await?.map(|snapshot| Cold { snapshot, volumes }))
}

/// Fails if the inputs do not describe the machine that the user wants.
fn key(
    dev: &Dev<'_>,
    project: &Project,
    dependencies: &Dependencies,
    inputs: &Inputs,
) -> Result<Value, Failure> {
    dependencies.check_known(project)?;
    if let Some(name) = inputs
        .keys()
        .find(|name| inputs::is_our_output(project, name))
    {
        return Err(Failure::refused(
            format!(
                "a build is due, and your shell has emptied its input {}",
                printable(name)
            ),
            "restore that file, and run `fpagent dev -- true` first",
        ));
    }
    Ok(json!([
        "dev",
        dev.identity.repository,
        dependencies,
        inputs
    ]))
}

/// Returns a VM in the state of the cold snapshot.
async fn add_mirror<'a>(
    dev: &Dev<'_>,
    cluster: Cluster<'a>,
    built: Built,
    files: &Listing,
) -> Result<RunningVm<'a>, Failure> {
    let machine = cluster.fork(&built.snapshot, new_name()).await?;
    if let Some(config) = &built.config {
        dockerfile::store_config(&machine, config).await?;
    }

    eprintln!("==> sending the worktree");
    let notes = built.notes;
    start_mirror(&dev.link(&machine.id)?, Some(&notes.directory)).await?;
    let mut mirror = dev.look_at(&machine).await?;
    if mirror.is_old() {
        return Err(Failure::refused(
            "the guest's files are from an earlier release",
            "upgrade the cluster, or the directory in FPAGENT_GUEST",
        ));
    }
    check_built_files(dev, &mirror.status.changes, files)?;

    let present = dev.worktree.list().await?;
    check_sent(
        mirror
            .adopt(
                files,
                &present,
                serde_json::to_vec(&notes).map_err(refused)?,
            )
            .await?,
    )?;
    if !notes.user.is_empty() {
        let (user, group) = machine.owner(&notes.user).await?;
        notes
            .give_files(&machine, &format!("{user}:{group}"), present.keys())
            .await?;
    }

    // The server now reads its events, so that no fork has to.
    dev.look_at(&machine).await?;
    Ok(machine)
}

/// Commands see the worktree's `files`, so the first sync takes back what the build has done to them. Names these files, and refuses
/// if a script would no longer start.
fn check_built_files(dev: &Dev<'_>, built: &Listing, files: &Listing) -> Result<(), Failure> {
    let mut changed = Vec::new();
    for (path, own) in files {
        let Some(built) = built.get(path).filter(|built| !built.is_like(own)) else {
            continue;
        };
        let name = tree::names::show(path);
        let is_script = || {
            let content = fs::read(dev.worktree.root.join(path_of(path)));
            content.is_ok_and(|content| content.starts_with(b"#!"))
        };
        if built.mode & !own.mode & 0o100 != 0 && is_script() {
            return Err(Failure::refused(
                format!(
                    "the build makes {name} executable, but the machine gets your version, which is not"
                ),
                &format!("run `chmod +x {name}` here"),
            ));
        }
        changed.push(name);
    }

    if let Some(first) = changed.first() {
        eprintln!(
            "==> the build has changed {} of your files, such as {}. The machine gets your versions instead",
            changed.len(),
            printable(first)
        );
    }
    Ok(())
}

//! Carries the data of a machine over to its replacement.
//!
//! The data comes from a temporary fork of the old machine's snapshot, whose servers are shut down in order. So the files are
//! consistent, and the old machine itself is unharmed if anything fails.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

use apply::mirror::Mirror;
use builder::{
    cluster::{Cluster, new_name},
    compose, dockerfile,
    machine::{RunningVm, check, show, tool},
    work::{Work, about, refused},
};
use client::{failure::Failure, progress::Progress};
use guest::container::{BUSYBOX, CONFIG, Config};
use proto::v1::exec_end::How;
use tree::{
    mirror::{Listing, below},
    names,
};

use super::{
    notes::{Notes, chown},
    session::{Dev, write_file},
};
use crate::{
    output::printable,
    project::{FILE, Project},
};

/// These get a path. Busybox's shell runs its own commands, whatever the image has.
const EXISTS: &str = r#"[ -e "$0" ]"#;
const PACK: &str = r#"path=$(realpath "$0") && cd "${path%/*}/" && tar c "./${path##*/}""#;
const UNPACK: &str = r#"set -e; mkdir -p "${0%/*}/"; path=$(realpath "$0"); new=$(mktemp -d -p "${path%/*}/")
    tar x --numeric-owner -C "$new"; rm -rf "$path"; mv "$new/$(ls -A "$new")" "$path"; rmdir "$new""#;
const LIST: &str = r#"[ ! -d "$0" ] || ls "$0""#;
const COUNT_FILES: &str = r#"find "$0/" -type f 2>/dev/null | wc -l"#;
/// Has the volumes that the present Compose project lacks, because another branch may have them. `%` stands for `/` in their names.
const PARKED: &str = "/var/lib/forkypig/parked";
/// A file in the worktree's state, with the paths of [`remember_declared`].
const DECLARED: &str = "declared";

/// The path in one machine of each place with data, by a name that it has in both.
type Places = BTreeMap<String, PathBuf>;

/// Returns all paths that were declared as data since the worktree last got a machine without any. A branch that does not name
/// one of them must not lose it.
pub(super) fn remember_declared(
    dev: &Dev<'_>,
    project: &Project,
    notes: &Notes,
) -> Result<BTreeSet<String>, Failure> {
    let file = dev.worktree.state.join(DECLARED);
    let known: BTreeSet<String> = match fs::read(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeSet::new(),
        bytes => serde_json::from_slice(&bytes?).map_err(refused)?,
    };

    let mut all = known.clone();
    all.extend(project.kept().map(|(path, _)| path.to_owned()));
    if !project.keeps_nothing() && !notes.is_compose() {
        all.extend(notes.volumes.iter().cloned());
    }
    all.retain(|path| !project.drops(path) && !notes.directory.starts_with(path));
    if all != known {
        write_file(&file, &serde_json::to_vec(&all).map_err(refused)?)?;
    }
    Ok(all)
}

pub(super) fn forget_declared(dev: &Dev<'_>) -> io::Result<()> {
    write_file(&dev.worktree.state.join(DECLARED), b"[]")
}

/// Copies the data of `snapshot` to `new`, which has `files`, and has not started its servers. Returns the mirror of `new`.
pub(super) async fn carry<'d>(
    dev: &'d Dev<'_>,
    cluster: Cluster<'_>,
    snapshot: &str,
    new: &RunningVm<'_>,
    notes: &Notes,
    files: &Listing,
) -> Result<Mirror<'d>, Failure> {
    eprintln!("==> shutting a copy of the old machine down, to take its data");
    let project = dev.project()?;
    let old = cluster.fork(snapshot, new_name()).await?;
    let old_mirror = dev.look_at(&old).await?;
    let old_notes = Notes::of(&old_mirror)?;
    if old_notes.is_compose() != notes.is_compose() {
        return Err(Failure::refused(
            "data cannot be carried between a Dockerfile's machine and a Compose project",
            "",
        ));
    }

    let mut sources = Places::new();
    let mut targets = Places::new();
    if notes.is_compose() {
        old.run(compose::function(&["stop_all"])).await?;
        new.run(compose::function(&["create"])).await?;
        sources = compose_places(&old, &old_notes, files).await?;
        targets = compose_places(new, notes, files).await?;
    } else {
        shut_down(cluster, &old).await?;
    }
    for path in remember_declared(dev, &project, notes)? {
        sources
            .entry(path.clone())
            .or_insert(old_notes.directory.join(&path));
        targets
            .entry(path.clone())
            .or_insert(notes.directory.join(&path));
    }
    sources.retain(|name, _| !project.drops(name));

    for (path, entry) in project.kept() {
        let problem = match (sources.get(path), targets.get(path)) {
            (Some(source), Some(target))
                if exists(&old, source).await? || exists(new, target).await? =>
            {
                continue;
            }
            (None, _) if notes.directory.starts_with(path) => {
                format!("{path} contains the whole project; name the directories with data")
            }
            _ => {
                format!("neither the machine nor the new build has {path}; correct or remove that")
            }
        };
        return Err(project.mistake(entry, &problem));
    }

    for (name, source) in &sources {
        if !exists(&old, source).await? {
            continue;
        }
        // Docker creates a mounted directory only when its service starts.
        let target = match (targets.get(name), source.strip_prefix(&old_notes.directory)) {
            (Some(target), _) => target.clone(),
            (None, Ok(inside)) => notes.directory.join(inside),
            (None, Err(_)) => Path::new(PARKED).join(name.replace('/', "%")),
        };
        if project.kept().all(|(path, _)| path != name) {
            check_not_built(new, notes, files, name, &target).await?;
        }

        eprintln!("==> carrying over {}", printable(name));
        let copied = copy(&old, source, new, &target).await;
        copied.map_err(|failure| about(printable(name), &failure))?;
    }
    cluster.remove(old).await?;

    let mut mirror = dev.look_at(new).await?;
    mirror.discard_copies(&old_mirror).await?;
    Ok(mirror)
}

/// A volume of packages, such as `node_modules`, would hide those that the build has just installed.
async fn check_not_built(
    new: &RunningVm<'_>,
    notes: &Notes,
    files: &Listing,
    name: &str,
    path: &Path,
) -> Result<(), Failure> {
    let listed = match path.strip_prefix(&notes.directory) {
        Ok(inside) => below(files, inside.as_os_str().as_bytes()).count(),
        Err(_) => 0,
    };
    let count = new.ask(script(COUNT_FILES, path)).await?;
    if count.trim().parse::<usize>().map_err(refused)? <= listed {
        return Ok(());
    }

    let name = printable(name);
    Err(Failure::usage(
        format!("the new build has put files into {name}, which the old machine's would replace"),
        &format!(
            "add \"!{name}\" to `keep` in {FILE} if they are the build's, as packages are, or \"{name}\" if they are data"
        ),
    ))
}

/// Stops all programs as `vm stop` does, and boots the machine without its entry point.
async fn shut_down(cluster: Cluster<'_>, machine: &RunningVm<'_>) -> Result<(), Failure> {
    let text = machine.ask(tool(&[BUSYBOX, "cat", CONFIG])).await?;
    let mut config: Config = serde_json::from_str(&text).map_err(refused)?;
    config.entrypoint.clear();
    config.cmd.clear();
    dockerfile::store_config(machine, &config).await?;
    cluster.reboot(machine).await
}

/// Asks Docker for the volumes, and for the mounted directories of the project that only the services fill.
async fn compose_places(
    machine: &RunningVm<'_>,
    notes: &Notes,
    files: &Listing,
) -> Result<Places, Failure> {
    let mut places = Places::new();
    let parked = machine.ask(script(LIST, PARKED.as_ref())).await?;
    places.extend(
        parked
            .lines()
            .map(|name| (name.replace('%', "/"), Path::new(PARKED).join(name))),
    );

    // A file such as `.gitkeep` only makes Git create the directory.
    let has_sources = |inside: &Path| {
        let mut listed = below(files, inside.as_os_str().as_bytes());
        listed.any(|(path, _)| !names::split(path).1.starts_with(b"."))
    };
    for line in machine.ask(compose::function(&["data"])).await?.lines() {
        let [kind, name, path] = line.split('\t').collect::<Vec<_>>()[..] else {
            continue;
        };
        let path = Path::new(path);
        let name = match (kind, path.strip_prefix(&notes.directory)) {
            ("volume", _) => format!("volume:{name}"),
            // The named volumes come first.
            ("image", _) if !places.values().any(|known| known == path) => name.to_owned(),
            ("bind", Ok(inside)) if !has_sources(inside) => inside.display().to_string(),
            _ => continue,
        };
        places.insert(name, path.to_owned());
    }
    Ok(places)
}

async fn exists(machine: &RunningVm<'_>, path: &Path) -> Result<bool, Failure> {
    let how = machine.exec(script(EXISTS, path), None, &mut show).await?;
    Ok(how != How::Code(1) && check(how).map(|()| true)?)
}

/// Replaces `target` with `source`, with all owners, modes and links.
async fn copy(
    old: &RunningVm<'_>,
    source: &Path,
    new: &RunningVm<'_>,
    target: &Path,
) -> Result<(), Failure> {
    let work = Work::new()?;
    let (file, archive) = work.scratch().create()?;
    let mut store = |bytes: &[u8]| work.scratch().append(&file, bytes);
    let packing = old.exec(script(PACK, source), None, &mut store);
    check(work.shown("reading", 0, packing).await?)?;

    let _progress = Progress::spinner("writing");
    check(
        new.exec(script(UNPACK, target), Some(&archive), &mut show)
            .await?,
    )?;

    // Busybox gives the links to root.
    let links = work
        .run("reading links", move |_| links_by_owner(&archive))
        .await?;
    for (owner, paths) in links {
        chown(new, target, &owner, paths.iter().map(Vec::as_slice)).await?;
    }
    Ok(())
}

/// Returns paths below the archive's only directory.
fn links_by_owner(archive: &Path) -> io::Result<BTreeMap<String, Vec<Vec<u8>>>> {
    let mut links = BTreeMap::<_, Vec<_>>::new();
    for entry in tar::Archive::new(File::open(archive)?).entries_with_seek()? {
        let entry = entry?;
        let header = entry.header();
        if header.entry_type().is_symlink() {
            let inside =
                PathBuf::from_iter(entry.path()?.iter().skip_while(|part| *part == ".").skip(1));
            let owner = format!("{}:{}", header.uid()?, header.gid()?);
            links
                .entry(owner)
                .or_default()
                .push(inside.into_os_string().into_encoded_bytes());
        }
    }
    Ok(links)
}

fn script(text: &str, path: &Path) -> proto::v1::ExecStart {
    tool(&[BUSYBOX, "sh", "-c", text, &path.to_string_lossy()])
}

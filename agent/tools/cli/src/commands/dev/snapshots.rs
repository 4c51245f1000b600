//! Builds the snapshots that the machines of worktrees and tests are forked from. They are in the cache of builds.
//!
//! The *cold* snapshot has all instructions and a mirror, but its entry point has not started. A *warm* one is a fork of it that
//! has got a worktree's files, and has then started. So the servers of a test have never seen other code than that under test.
//!
//! A start may migrate a database, so worktrees cannot share just any warm snapshot. A worktree takes one that has started with its
//! own files, or with exactly those of a commit in its history. That is like pulling while a server runs.

use std::{
    collections::BTreeSet,
    ffi::{OsStr, OsString},
    fs,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    rc::Rc,
    time::Duration,
};

use apply::mirror::{Link, Mirror};
use builder::{
    cluster::{Cluster, new_name},
    compose, dockerfile,
    machine::{RunningVm, tool},
    steps::{CacheOptions, cached},
    work::{about, refused},
};
use client::{ask, change, failure::Failure};
use guest::{
    container::{BUSYBOX, PROGRAM},
    steps::LABEL,
};
use prost::Message;
use proto::v1::{EgressPolicy, ExecStart, ForkRequest, ForkedVm, Reason, WaitFor, WaitVmRequest};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tree::{git, mirror::Listing};

use super::{
    inputs::{self, Inputs, build_args},
    session::{Dev, Renewal, UNREVIEWED},
    starts::Starts,
};
use crate::{
    args::{build::BuildArgs, work::ExecArgs},
    commands::{
        build::{self, with_cluster},
        exec,
    },
    context::Context,
    output::printable,
    project::{Project, short_hash},
};

/// How long the snapshot of a worktree's files stays after its last test.
pub(super) const STACK_TTL: Duration = Duration::from_secs(15 * 60);
/// How long a fork waits for capacity.
const QUEUE: Duration = Duration::from_secs(600);

/// Runs the entry point, and again after each sync once it has ended. Otherwise a server that a typo crashes would stop the VM.
/// A shutdown finds the entry point by the file with its process id, and sends it the image's stop signal.
const SUPERVISOR: &str = r#"journal=/var/lib/forkypig/mirror/journal
while :; do
    echo >/dev/shm/.fpdev-started
    "$0" sh -c 'echo $$ >/dev/shm/.fpdev-pid; exec "$@"' "$0" "$@"
    echo "the entry point has ended with exit code $?, and starts again when files change" | "$0" tee /dev/shm/.fpdev-ended
    until [ $journal -nt /dev/shm/.fpdev-started ]; do "$0" sleep 1; done
    "$0" rm /dev/shm/.fpdev-ended
done"#;
const WAIT_UNTIL_ENDED: &str = r#"until [ -e /dev/shm/.fpdev-ended ]; do "$0" sleep 1; done"#;

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
pub(super) enum Purpose {
    Worktree,
    Tests,
}

/// What a machine knows of its build.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Notes {
    pub inputs: Inputs,
    directory: PathBuf,
    user: String,
    has_entry_point: bool,
    /// The command of `READY`, and its variables.
    ready: Option<(Vec<String>, Vec<String>)>,
    /// The program that makes the services of a Compose project see changed files.
    refresh: Vec<String>,
}

impl Notes {
    pub fn of(mirror: &Mirror<'_>) -> Result<Self, Failure> {
        Self::parse(&mirror.status.notes)
    }

    pub fn parse(notes: &[u8]) -> Result<Self, Failure> {
        serde_json::from_slice(notes).map_err(|error| about("the machine's notes", &refused(error)))
    }

    /// Describes a command that runs in the guest's copy of `subdirectory`.
    pub fn program(
        &self,
        project: &Project,
        vm: &str,
        subdirectory: &Path,
        command: Vec<OsString>,
    ) -> ExecArgs {
        let service = project
            .settings
            .service
            .as_ref()
            .map(|name| name.get_ref().clone());
        let top = match (&service, &project.settings.dir) {
            (None, _) => Some(self.directory.clone()),
            (Some(_), dir) => dir.as_ref().map(|dir| dir.get_ref().into()),
        };
        ExecArgs {
            vm: vm.to_owned(),
            cwd: top.map(|top| top.join(subdirectory)),
            user: Some(self.user.clone()).filter(|user| !user.is_empty()),
            service,
            command,
            ..ExecArgs::default()
        }
    }

    /// A file that is sent gets the owner of its directory, and commands must be able to change it.
    async fn give_directory_to_user(&self, machine: &RunningVm<'_>) -> Result<(), Failure> {
        const SCRIPT: &str =
            r#""$0" mkdir -p "$1" && if [ -O "$1" ]; then "$0" chown "$2" "$1"; fi"#;
        if self.user.is_empty() {
            return Ok(());
        }
        let (user, group) = machine.owner(&self.user).await?;
        let directory = self.directory.to_string_lossy();
        let owner = format!("{user}:{group}");
        machine
            .run(tool(&[
                BUSYBOX, "sh", "-c", SCRIPT, BUSYBOX, &directory, &owner,
            ]))
            .await
    }

    /// The sync creates only directories that have files.
    pub async fn create_directory(&self, link: &Link, subdirectory: &Path) -> Result<(), Failure> {
        let mut start = tool(&[BUSYBOX, "mkdir", "-p"]);
        let path = self.directory.join(subdirectory).into_os_string();
        start.argv.push(path.into_encoded_bytes().into());
        start.user = self.user.clone();
        start.env.push(format!("{LABEL}=").into());
        RunningVm::new(&link.reach, link.vm.clone())
            .run(start)
            .await
    }

    /// Runs the `refresh` of the settings, or else that of a Compose project. It belongs to the step of the next command.
    pub async fn refresh(&self, dev: &Dev<'_>, link: &Link) -> Result<(), Failure> {
        let project = dev.project()?;
        let mut start = match &project.settings.refresh {
            Some(script) => {
                let words = ["sh", "-c", script].map(OsString::from).into();
                let program = self.program(&project, &link.vm, "".as_ref(), words);
                exec::start_of(dev.context, &link.reach, program).await?
            }
            None if self.refresh.is_empty() => return Ok(()),
            None => ExecStart {
                cwd: Default::default(),
                ..tool(&Vec::from_iter(self.refresh.iter().map(String::as_str)))
            },
        };
        start.env.insert(0, format!("{LABEL}=").into());
        let ran = RunningVm::new(&link.reach, link.vm.clone())
            .run(start)
            .await;
        ran.map_err(|failure| about("refresh", &failure))
    }
}

/// Returns the id of the cold snapshot for the worktree with `files`. Builds what is missing, or what `renewal` asks for.
pub(super) async fn cold(
    dev: &Dev<'_>,
    files: &Listing,
    renewal: Renewal,
) -> Result<String, Failure> {
    let is_rebuilt = renewal == Renewal::Rebuild;
    let project = dev.project()?;
    let inputs = inputs::of(&project, files)?;
    let args = BuildArgs {
        only: Some(build_context(files, &inputs)),
        ..build_args(&project, is_rebuilt)?
    };
    let unreviewed = dev.worktree.state.join(UNREVIEWED);
    if is_rebuilt && unreviewed.exists() {
        fs::remove_file(&unreviewed)?;
    }

    with_cluster(dev.context, async |cluster| {
        let cache = CacheOptions {
            is_skipped: is_rebuilt,
            ttl: args.cache_ttl,
        };
        let key = json!(["dev", dev.identity.repository, inputs]);
        let cold = cached(cluster, cache, key, async || {
            // A build file can name any file of this computer, and the guest may be hostile.
            if let Ok(path) = fs::read_to_string(&unreviewed) {
                return Err(Failure::refused(
                    format!(
                        "a build is due, and a program in the machine has changed {}",
                        printable(&path)
                    ),
                    "check that change, and then run `fpagent dev --rebuild`",
                ));
            }
            let notes = Notes {
                inputs: inputs.clone(),
                ..Notes::default()
            };
            Box::pin(build_cold(dev, cluster, &project, &args, files, notes)).await
        });
        cold.await
    })
    .await
}

/// Returns the id of a warm snapshot with `files`. Its servers have started with the policy of `cold`, changed by `egress`.
pub(super) async fn warm(
    dev: &Dev<'_>,
    cold: &str,
    files: &Listing,
    purpose: Purpose,
    renewal: Renewal,
    egress: Option<&EgressPolicy>,
) -> Result<String, Failure> {
    let is_rebuilt = renewal == Renewal::Rebuild;
    let project = dev.project()?;
    let args = build_args(&project, is_rebuilt)?;
    let mut cache = CacheOptions {
        is_skipped: is_rebuilt,
        ttl: args.cache_ttl,
    };

    with_cluster(dev.context, async |cluster| {
        // Git may ignore the file of the settings.
        let (ports, refresh) = (&project.settings.ports, &project.settings.refresh);
        let policy = egress.map(Message::encode_to_vec);
        let settings = short_hash(json!([cold, refresh, policy]).to_string().as_bytes());
        let starts = Starts::of(&dev.identity, &settings);
        if purpose == Purpose::Tests {
            cache.ttl = STACK_TTL;
        } else if renewal == Renewal::IfStale {
            for snapshot in starts.in_history() {
                match cluster.keep(&snapshot, Some(cache.ttl)).await {
                    Err(failure) if failure.reason == Reason::NotFound => {}
                    kept => return kept.map(|()| snapshot),
                }
            }
        }

        let key = json!([cold, purpose, hash_of(files)?, ports, refresh, policy]);
        let starting = cached(cluster, cache, key, async || {
            let machine = cluster.fork(cold, new_name()).await?;
            start(
                dev,
                cluster,
                &machine,
                purpose,
                files,
                egress,
                args.ready_timeout,
            )
            .await?;
            Ok(machine)
        });
        let warm = starting.await?;

        if purpose == Purpose::Worktree
            && let Some(commit) = git::clean_commit(&project.root).map_err(refused)?
            && dev.worktree.list().await? == *files
        {
            starts.add(&commit, &warm).map_err(refused)?;
        }
        Ok(warm)
    })
    .await
}

/// Returns a hash of all that a machine gets of `files`.
fn hash_of(files: &Listing) -> Result<String, Failure> {
    let versions = files
        .iter()
        .map(|(path, node)| (path, node.kind, node.mode & 0o100, node.hash));
    Ok(short_hash(&tree::encode(&Vec::from_iter(versions))?))
}

/// Other worktrees share the build, so it must not contain what Git ignores, unless its key covers that.
fn build_context(files: &Listing, inputs: &Inputs) -> BTreeSet<PathBuf> {
    let listed = files.keys().map(|path| Path::new(OsStr::from_bytes(path)));
    let named = inputs
        .keys()
        .map(|path| Path::new(path.trim_start_matches("./")));
    let paths = listed.chain(named).flat_map(Path::ancestors);
    paths.map(Path::to_owned).collect()
}

/// Returns a VM in the state of the cold snapshot.
async fn build_cold<'a>(
    dev: &Dev<'_>,
    cluster: Cluster<'a>,
    project: &Project,
    args: &BuildArgs,
    files: &Listing,
    mut notes: Notes,
) -> Result<RunningVm<'a>, Failure> {
    // A lease has one lock, which `cluster` needs for the cold snapshot. So the steps get another lease.
    let machine = match build::Inputs::read(dev.context, args).await? {
        build::Inputs::Compose(inputs) => {
            let built = with_cluster(dev.context, async |steps| {
                compose::build_cold(steps, &inputs).await
            })
            .await?;
            notes.directory = inputs.project.folder().into();
            notes.refresh = built.refresh;
            cluster.fork(&built.snapshot, new_name()).await?
        }
        build::Inputs::Dockerfile(inputs) => {
            let built = with_cluster(dev.context, async |steps| {
                dockerfile::build_cold(steps, &inputs).await
            });
            let (snapshot, mut scope) = built.await?;
            let dir = project.settings.dir.as_ref();
            notes.directory = dir
                .map_or(scope.config.folder(), |dir| dir.get_ref())
                .into();
            if notes.directory == Path::new("/") {
                let problem = "the Dockerfile has no WORKDIR, so `dir` must say where the files go";
                return Err(project.mistake(&project.settings.build, problem));
            }
            notes.user = scope.config.user.clone();
            notes.ready = scope
                .ready
                .clone()
                .map(|words| (words, scope.environment()));

            let program = Vec::from_iter(scope.config.program().into_iter().map(str::to_owned));
            notes.has_entry_point = !program.is_empty();
            let must_be_first =
                |first: &String| first.ends_with("/init") || first.ends_with("/systemd");
            if program.first().is_some_and(|first| !must_be_first(first)) {
                scope.config.entrypoint = [BUSYBOX, "sh", "-c", SUPERVISOR, BUSYBOX]
                    .map(str::to_owned)
                    .into();
                scope.config.cmd = program;
            }
            let machine = cluster.fork(&snapshot, new_name()).await?;
            dockerfile::store_config(&machine, &scope.config).await?;
            notes.give_directory_to_user(&machine).await?;
            machine
        }
    };

    eprintln!("==> sending the worktree");
    let link = link(dev, &machine)?;
    start_mirror(&link, Some(&notes.directory)).await?;
    let mut mirror = Mirror::look(link.clone(), &dev.worktree, None).await?;
    check_built_files(dev, &mirror.status.changes, files)?;
    check_sent(
        mirror
            .adopt(files, serde_json::to_vec(&notes).map_err(refused)?)
            .await?,
    )?;
    // The server now reads its events, so that no fork has to.
    Mirror::look(link, &dev.worktree, None).await?;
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
            let content = fs::read(dev.worktree.root.join(OsStr::from_bytes(path)));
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

/// Gives a fork of the cold snapshot the worktree's files, and starts its servers.
async fn start(
    dev: &Dev<'_>,
    cluster: Cluster<'_>,
    machine: &RunningVm<'_>,
    purpose: Purpose,
    files: &Listing,
    egress: Option<&EgressPolicy>,
    timeout: Duration,
) -> Result<(), Failure> {
    let project = dev.project()?;
    let link = link(dev, machine)?;
    let mut mirror = Mirror::look(link.clone(), &dev.worktree, None).await?;
    mirror.disown_changes().await?;
    check_sent(mirror.send(files).await?)?;
    let notes = Notes::of(&mirror)?;

    if project.is_compose() {
        compose::build_images(machine).await?;
    }
    machine.set_egress(egress).await?;

    let starting = async {
        if project.is_compose() {
            compose::start(machine, timeout).await?;
        } else if notes.has_entry_point || notes.ready.is_some() {
            let mut ready = tool(&[BUSYBOX, "true"]);
            if let Some((words, variables)) = &notes.ready {
                ready.argv = words.iter().cloned().map(Into::into).collect();
                ready.env = variables.iter().cloned().map(Into::into).collect();
                ready.cwd = Default::default();
                ready.user = notes.user.clone();
            }
            dockerfile::wait_until_ready(cluster, machine, ready, timeout).await?;
        }

        // A worktree's user may want to start a server with `fpagent dev` itself.
        let reach = dev.context.reach_for(timeout)?;
        for port in project
            .settings
            .ports
            .iter()
            .filter(|_| purpose == Purpose::Tests)
        {
            eprintln!("==> waiting for port {port}");
            let request = WaitVmRequest {
                vm: link.vm.clone(),
                until: WaitFor::Port.into(),
                port: port.get().into(),
            };
            ask!(reach, vms.wait_vm, request.clone())?;
        }
        Ok::<_, Failure>(())
    };
    tokio::select! {
        biased;
        started = starting => started?,
        Ok(()) = machine.run(tool(&[BUSYBOX, "sh", "-c", WAIT_UNTIL_ENDED, BUSYBOX])) => {
            machine.show_console().await?;
            return Err(Failure::refused("the entry point has ended before it was ready", "its output is above"));
        }
    }

    let mut refreshed = Some(mirror.status.token);
    if project.settings.refresh.is_some()
        && let Err(failure) = notes.refresh(dev, &link).await
    {
        if purpose == Purpose::Tests {
            return Err(failure);
        }
        // A worktree's machine repeats it, and then warns.
        refreshed = None;
    }
    Mirror::look(link, &dev.worktree, refreshed)
        .await?
        .disown_changes()
        .await
}

fn link(dev: &Dev<'_>, machine: &RunningVm<'_>) -> Result<Link, Failure> {
    Ok(Link {
        reach: Rc::new(dev.context.reach()?),
        vm: machine.id.clone(),
    })
}

fn check_sent(is_sent: bool) -> Result<(), Failure> {
    let problem = "a program of the build keeps changing files of the worktree";
    is_sent
        .then_some(())
        .ok_or_else(|| Failure::refused(problem, "let Git ignore them"))
}

/// Starts the mirror's server, unless it runs. Only its first start needs the directory.
pub(super) async fn start_mirror(link: &Link, directory: Option<&Path>) -> Result<(), Failure> {
    let mut start = tool(&[PROGRAM, "mirror"]);
    start
        .argv
        .extend(directory.map(|path| path.as_os_str().as_encoded_bytes().to_vec().into()));
    start.env.push(format!("{LABEL}=").into());
    RunningVm::new(&link.reach, link.vm.clone())
        .run(start)
        .await
}

/// Makes one fork of a snapshot. Waits if the cluster is full.
pub(super) async fn fork(
    context: &Context,
    snapshot: &str,
    request: ForkRequest,
) -> Result<ForkedVm, Failure> {
    let request = ForkRequest {
        source: format!("@{snapshot}"),
        count: 1,
        queue_ms: units::millis(QUEUE),
        request_id: ulid::Ulid::generate().to_string(),
        ..request
    };
    let reach = context.reach_queued(request.queue_ms)?;
    let child = change!(reach, vms.fork, request)?
        .children
        .pop()
        .unwrap_or_default();
    if child.error.is_empty() {
        return Ok(child);
    }
    let _it_expires_otherwise = change!(
        reach,
        vms.delete_vm,
        DeleteVmRequest {
            vm: child.id,
            force: true
        }
    );
    Err(Failure::refused(child.error, ""))
}

//! The process that runs one build, push or pull. It reads files from users, so it is not trusted: it has a user and a
//! folder of its own, and reaches only two sockets of the agent.

use std::{
    env,
    fs::{self, File},
    io,
    net::Ipv4Addr,
    os::{
        fd::{AsRawFd as _, OwnedFd},
        unix::fs::chown,
    },
    path::{Path, PathBuf},
};

use os::{
    jail,
    process::Process,
    sys::spawn::{FIRST_FD, Spawn},
};
use prost::Message as _;
use proto::peer::{WorkerJob, WorkerResult, worker_job::Work};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, UnixListener, UnixStream, unix::pipe},
    runtime::Handle,
};
use ulid::Ulid;

use super::log::BuildLog;

/// The files of the tiny image that container images need.
const GUEST_FILES: [&str; 4] = ["image.env", "vmlinuz", "initrd", "modules.tar.zst"];
/// Limit for the worker's answer, bytes. It becomes part of the replicated state.
const MAX_RESULT: u64 = 8 << 10;

/// What a worker is started with.
pub struct WorkerSetup {
    /// An empty folder.
    pub folder: PathBuf,
    pub user: u32,
    /// The folder with the tiny image, if the work needs it.
    pub guest: Option<PathBuf>,
    pub archives: Vec<PathBuf>,
    /// Whether the agent may create namespaces.
    pub is_isolated: bool,
}

pub struct Worker {
    pub process: Process,
    control: UnixStream,
    output: pipe::Receiver,
}

/// The sockets at which the agent serves a worker.
pub struct WorkerSockets {
    pub api: UnixListener,
    pub proxy: TcpListener,
    /// Keeps others from using the proxy, if the worker has no network namespace.
    pub password: String,
}

/// The path under which the worker finds a file of its folder. It may not enter the folders above.
pub fn inside(name: &str) -> String {
    format!("/proc/self/fd/{}/{name}", FIRST_FD + 1)
}

impl WorkerSetup {
    /// Fills the folder, and starts the process. Blocks.
    pub fn start(self) -> io::Result<(Worker, WorkerSockets)> {
        let folder = File::open(&self.folder)?;
        let api = UnixListener::bind(format!("/proc/self/fd/{}/api.sock", folder.as_raw_fd()))?;
        self.fill_folder()?;

        let (control, child_control) = std::os::unix::net::UnixStream::pair()?;
        let (output, child_output) = io::pipe()?;
        control.set_nonblocking(true)?;
        let control = UnixStream::from_std(control)?;
        let output = pipe::Receiver::from_owned_fd(output.into())?;

        let password = Ulid::generate().to_string();
        let launch = Launch {
            user: self.user,
            password: &password,
            runtime: Handle::current(),
            fds: vec![child_control.into(), folder.into()],
            output: child_output.into(),
        };
        let (process, proxy) = if self.is_isolated {
            jail::start_isolated(|| launch.start())?
        } else {
            launch.start()?
        };

        Ok((
            Worker {
                process,
                control,
                output,
            },
            WorkerSockets {
                api,
                proxy,
                password,
            },
        ))
    }

    fn fill_folder(&self) -> io::Result<()> {
        for (from, to) in self
            .guest
            .iter()
            .flat_map(|guest| GUEST_FILES.map(|name| (guest.join(name), self.folder.join(name))))
        {
            fs::copy(&from, &to).map_err(|error| {
                io::Error::other(format!(
                    "cannot copy {}: {error}; `fpagent run --guest` must name the tiny image",
                    from.display()
                ))
            })?;
            self.chown(&to)?;
        }

        let archives = self.folder.join("archives");
        fs::create_dir(&archives)?;
        for archive in &self.archives {
            fs::hard_link(
                archive,
                archives.join(archive.file_name().unwrap_or_default()),
            )?;
        }

        [&archives, &self.folder.join("api.sock"), &self.folder]
            .into_iter()
            .try_for_each(|path| self.chown(path))
    }

    fn chown(&self, path: &Path) -> io::Result<()> {
        chown(path, Some(self.user), Some(self.user))
    }
}

/// The part of a worker's start that runs in the worker's network namespace, if it has one.
struct Launch<'a> {
    user: u32,
    password: &'a str,
    runtime: Handle,
    fds: Vec<OwnedFd>,
    output: OwnedFd,
}

impl Launch<'_> {
    /// Returns the process, and the socket of its proxy.
    fn start(self) -> io::Result<(Process, TcpListener)> {
        let _in_runtime = self.runtime.enter();
        let proxy = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        proxy.set_nonblocking(true)?;
        let proxy = TcpListener::from_std(proxy)?;

        let proxy_url = format!("socks5h://build:{}@{}", self.password, proxy.local_addr()?);
        let mut variables = vec![
            ("ALL_PROXY", proxy_url.into()),
            ("HOME", inside("").into()),
            ("TMPDIR", inside("").into()),
        ];
        let inherited = ["PATH", "SSL_CERT_FILE", "SSL_CERT_DIR"].into_iter();
        variables.extend(inherited.filter_map(|name| Some((name, env::var_os(name)?))));

        let process = Process::start(Spawn {
            env: variables,
            fds: self.fds,
            user: Some((self.user, self.user)),
            nice: os::sys::spawn::GUEST_NICE,
            oom_score: Some(1000),
            ..Spawn::new("/proc/self/exe", &["build-worker"], self.output.into())
        })?;
        Ok((process, proxy))
    }
}

impl Worker {
    /// Sends the job, and logs the output until the process ends.
    pub async fn run(&mut self, work: Work, log: &BuildLog) -> io::Result<WorkerResult> {
        let job = WorkerJob {
            socket: inside("api.sock"),
            work: Some(work),
        }
        .encode_to_vec();
        let mut answer = Vec::new();
        let exchange = async {
            self.control.write_u32(job.len() as u32).await?;
            self.control.write_all(&job).await?;
            (&mut self.control)
                .take(MAX_RESULT)
                .read_to_end(&mut answer)
                .await
        };
        tokio::try_join!(exchange, log.follow(&mut self.output))?;

        if answer.is_empty() {
            return Err(io::Error::other(format!(
                "its process has ended: {}",
                self.process.wait().await?
            )));
        }
        Ok(WorkerResult::decode(&*answer)?)
    }
}

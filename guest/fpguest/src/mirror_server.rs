//! `fpguest mirror`: starts the server for `fpagent dev`, which [`tree::mirror`] describes.

use std::{
    collections::BTreeMap,
    fs::{self, Permissions},
    io::{self, Read as _, Write as _},
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::{
            fs::PermissionsExt as _,
            net::{UnixListener, UnixStream},
            process::CommandExt as _,
        },
    },
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use fp_guest::{
    container::{EntryPoint, PROGRAM},
    processes::Process,
};
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    net::sockopt::socket_peercred,
    process::{Pid, Signal, kill_process},
};
use tree::{
    LENGTH, Request,
    mirror::{COMMAND_ID, Guest, MirrorRequest, SOCKET, STATE, Server},
};

use crate::{
    agent::{identity::INCARNATION, local},
    state_directory,
};

/// The pause after each reading of events, so that a busy program's events are merged.
const EVENT_PAUSE: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 200_000_000,
};
/// A client that is silent for this long has gone.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);
/// Limit for the connections that wait for the ends of commands. A client whose connection is closed asks again.
const MAX_WAITING: usize = 64;
/// How long the end of a command waits for the server.
const END_TIMEOUT: Duration = Duration::from_millis(100);
/// The id of each command that `fpagent dev` has not started.
const OTHER_COMMAND: u128 = 0;
const MAX_WATCHES: &str = "/proc/sys/fs/inotify/max_user_watches";

/// The first start in a guest names the directory. `serve` is the server itself, with its socket as standard input.
pub fn run(words: &[String]) -> io::Result<()> {
    let link = Path::new(STATE).join("directory");
    match words {
        [word] if word == "serve" => return serve(&fs::read_link(link)?),
        [directory] => {
            fs::create_dir_all(directory)?;
            fs::create_dir_all(STATE)?;
            fs::set_permissions(STATE, Permissions::from_mode(0o711))?;
            std::os::unix::fs::symlink(directory, link)?;
        }
        _ if UnixStream::connect(SOCKET).is_ok() => return Ok(()),
        _ => drop(fs::read_link(link)?),
    }

    // The kernel's default depends on the memory, and a small guest has fewer watches than a large project has files.
    fs::write(MAX_WATCHES, "1048576")?;
    let _none_after_a_boot = fs::remove_file(SOCKET);
    let listener = UnixListener::bind(SOCKET)?;
    fs::set_permissions(SOCKET, Permissions::from_mode(0o600))?;
    Command::new("/proc/self/exe")
        .arg0("fpguest")
        .args(["mirror", "serve"])
        .stdin(OwnedFd::from(listener))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0)
        .spawn()
        .map(drop)
}

fn serve(directory: &Path) -> io::Result<()> {
    let listener = UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut server = Server::new(directory.into(), STATE.into(), &ThisGuest)?;
    let mut waiting = BTreeMap::new();
    loop {
        let [changes, uses] = server.events();
        let mut all =
            [listener.as_fd(), changes, uses].map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN));
        rustix::io::retry_on_intr(|| poll(&mut all, None))?;
        server.read_events()?;

        let mut clients = [PollFd::new(&listener, PollFlags::IN)];
        if rustix::io::retry_on_intr(|| poll(&mut clients, Some(&EVENT_PAUSE)))? > 0 {
            let _the_client_repeats_it = answer(&mut server, &mut waiting, listener.accept()?.0);
        }
    }
}

fn answer(
    server: &mut Server,
    waiting: &mut BTreeMap<u128, UnixStream>,
    mut client: UnixStream,
) -> io::Result<()> {
    client.set_read_timeout(Some(CLIENT_TIMEOUT))?;
    client.set_write_timeout(Some(CLIENT_TIMEOUT))?;
    let mut length = [0; LENGTH];
    client.read_exact(&mut length)?;
    let mut request = vec![0; u32::from_le_bytes(length) as usize];
    client.read_exact(&mut request)?;

    let request = tree::decode(&request)?;

    let asker = match request {
        Request::Mirror(MirrorRequest::ConfirmCleanAfter(id)) => {
            if waiting.len() == MAX_WAITING {
                waiting.pop_first();
            }
            waiting.insert(id, client);
            return Ok(());
        }
        // Its checkpoint must have the watches of the directories that it has created.
        Request::Mirror(MirrorRequest::CommandEnded(OTHER_COMMAND)) => {
            server.read_events()?;
            return client.write_all(&[0]);
        }
        Request::Mirror(MirrorRequest::CommandEnded(id)) => waiting.remove(&id),
        _ => None,
    };

    let reply = tree::encode(&server.answer(request))?;
    let _it_may_have_gone = asker.map(|mut asker| asker.write_all(&reply));
    client.write_all(&reply)
}

struct ThisGuest;

impl Guest for ThisGuest {
    fn incarnation(&self) -> PathBuf {
        state_directory::file(INCARNATION)
    }

    /// These are the children of the agent, except for our own programs.
    fn commands(&self) -> io::Result<Vec<u32>> {
        let socket = UnixStream::connect(state_directory::file(local::SOCKET))?;
        let agent = Process(socket_peercred(socket)?.pid.as_raw_pid().cast_unsigned());
        let threads = agent.threads();
        let lists = String::from_iter(threads.map(|id| agent.read(&format!("task/{id}/children"))));

        let ours = Path::new(PROGRAM).with_file_name("");
        let is_users = |id: &u32| {
            Process(*id)
                .link("exe")
                .is_some_and(|file| !file.starts_with(&ours))
        };
        Ok(lists
            .split(' ')
            .flat_map(str::parse)
            .filter(is_users)
            .collect())
    }

    fn entry_point_exit(&self) -> Option<i32> {
        match EntryPoint::load()? {
            EntryPoint::Running(_) => None,
            EntryPoint::Ended(code) => Some(code),
        }
    }

    fn note_change(&self) {
        if EntryPoint::load().is_some()
            && let Some(signal) = Signal::from_named_raw(EntryPoint::CHANGED)
        {
            let _process_1_always_exists = kill_process(Pid::INIT, signal);
        }
    }
}

/// Returns the id that `fpagent dev` has given to a command with these variables.
pub fn command_id(env: &[impl AsRef<[u8]>]) -> Option<u128> {
    env.iter().find_map(|variable| {
        let value = str::from_utf8(variable.as_ref())
            .ok()?
            .strip_prefix(COMMAND_ID)?;
        value.strip_prefix('=')?.parse().ok()
    })
}

/// Tells the server that a command has ended. Waits for its answer, which the command's checkpoint would otherwise delay.
pub async fn report_end(id: Option<u128>) -> io::Result<()> {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    let reporting = async {
        let mut server = tokio::net::UnixStream::connect(SOCKET).await?;
        let ended = MirrorRequest::CommandEnded(id.unwrap_or(OTHER_COMMAND));
        let request = tree::encode(&Request::Mirror(ended))?;
        server.write_all(&request).await?;
        server.read_u8().await.map(drop)
    };
    tokio::time::timeout(END_TIMEOUT, reporting).await?
}

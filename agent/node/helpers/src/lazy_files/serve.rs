//! The page server: the process `fpagent page-server`. The agent starts it for the first file. It ends when no agent is
//! connected and no process has a file open.

use std::{
    fs::{self, DirBuilder, File},
    io::{BufRead as _, BufReader, Write as _},
    os::unix::{fs::DirBuilderExt as _, net::UnixStream},
    path::{Path, PathBuf},
    sync::mpsc::channel,
    thread,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use fuser::{Config, MountOption, Session, SessionACL};
use os::sys::spawn::given_listener;

use super::{
    FOLDER,
    fuse::{Folder, Shared, detach},
    pages::Stage,
    wire::{ToAgent, ToServer},
};
use crate::{log::say, supervisor::line};

/// Interval between two checks whether the server is still needed.
const PAUSE: Duration = Duration::from_millis(200);
/// How long the server waits for the agent that has started it.
const FIRST_AGENT_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs the page server for the data directory `data` until it is no longer needed. The listening socket comes from the
/// agent that started the process.
pub fn run(data: &Path) -> anyhow::Result<()> {
    os::sys::spawn::forbid_core_dumps().context("cannot forbid core dumps")?;
    let listener = given_listener().context("no listening socket was given")?;
    let folder = data.join(FOLDER);
    detach(&folder).context("cannot unmount the file system of an earlier server")?;
    DirBuilder::new()
        .recursive(true)
        .mode(0o711)
        .create(&folder)?;

    let mut config = Config::default();
    // Guests' users read the files. The kernel checks them against each file's group.
    config.acl = SessionACL::All;
    config.mount_options = vec![
        MountOption::RO,
        MountOption::NoSuid,
        MountOption::NoDev,
        MountOption::NoExec,
        MountOption::DefaultPermissions,
        MountOption::FSName("fpagent".to_owned()),
    ];
    let shared = Shared::default();
    let session = Session::new(Folder(shared.clone()), &folder, &config);
    let session = session.with_context(|| format!("cannot mount at {}", folder.display()))?;
    let kernel = thread::spawn(move || session.run());

    let agents = shared.clone();
    let data = data.to_owned();
    let (departures, departed) = channel();
    thread::spawn(move || {
        // One agent at a time. A new agent connects only after the old one has ended.
        for agent in listener.incoming() {
            match agent {
                Ok(agent) => {
                    talk(&agents, &data, &agent);
                    let _may_be_ending = departures.send(agent);
                }
                Err(error) => say(format_args!("cannot accept an agent's connection: {error}")),
            }
        }
    });

    let started = Instant::now();
    let mut has_had_agent = false;
    loop {
        // An agent's connection closes only after this check, so that the agent can wait for the unmount.
        let connection = departed.recv_timeout(PAUSE).ok();
        has_had_agent |= connection.is_some();
        if kernel.is_finished() {
            anyhow::bail!("the file system was unmounted");
        }

        let mut files = shared.files();
        if files.tidy() && (has_had_agent || started.elapsed() > FIRST_AGENT_TIMEOUT) {
            // The files stay locked between the check and this call, so that no agent can connect in between. A new
            // agent starts another server.
            files.close();
            drop(files);
            return Ok(detach(&folder)?);
        }
    }
}

/// Serves one agent until it disconnects.
fn talk(shared: &Shared, data: &Path, agent: &UnixStream) {
    // The channel's length is limited by the kernel's concurrent requests: each waiting range is requested once.
    let (sender, receiver) = channel::<ToAgent>();
    let Ok(mut writer) = agent.try_clone() else {
        return;
    };
    if !shared.files().connect(sender) {
        return;
    }

    let writing = thread::spawn(move || {
        while let Ok(message) = receiver.recv() {
            let written = line(&message).and_then(|line| writer.write_all(&line));
            if written.is_err() {
                // Also ends the loop that reads.
                let _gone = writer.shutdown(std::net::Shutdown::Both);
                break;
            }
        }
    });

    for text in BufReader::new(agent).lines() {
        let Ok(text) = text else { break };
        match serde_json::from_str::<ToServer>(&text) {
            Ok(message) => obey(shared, data, message),
            Err(error) => {
                say(format_args!(
                    "cannot understand an agent's message ({error}): {text}"
                ));
                break;
            }
        }
    }

    shared.files().disconnect();
    let _ended = writing.join();
}

fn obey(shared: &Shared, data: &Path, message: ToServer) {
    match message {
        ToServer::Show {
            file,
            part,
            size,
            group,
        } => {
            let opened = open_part(data, &part);
            let mut files = shared.files();
            let problem = match opened {
                Ok(part) => {
                    files.show(file.clone(), part, size, group);
                    None
                }
                Err(error) => Some(format!("cannot open {part}: {error}")),
            };
            files.say(ToAgent::Shown { file, problem });
        }
        ToServer::Here { file, from, to } => shared.files().came(&file, from..to),
        ToServer::Whole { file } => shared.files().end(&file, Stage::Whole),
        ToServer::GivenUp { file } => shared.files().end(&file, Stage::GivenUp),
    }
}

fn open_part(data: &Path, part: &str) -> std::io::Result<File> {
    let path: PathBuf = data.join(part);
    let file = File::open(&path)?;
    if fs::symlink_metadata(&path)?.is_file() {
        Ok(file)
    } else {
        Err(std::io::Error::other("not a regular file"))
    }
}

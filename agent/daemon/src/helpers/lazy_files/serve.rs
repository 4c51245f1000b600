//! The page server: the process `fpagent page-server`. The agent starts it for the first file. It ends when no agent is
//! connected and no process has a file open.

use std::{
    fs::{self, DirBuilder, File},
    io::{BufRead as _, BufReader, Write as _},
    os::unix::{fs::DirBuilderExt as _, net::UnixStream},
    path::{Path, PathBuf},
    sync::mpsc::channel,
    thread,
    time::Duration,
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
use crate::helpers::{log::say, supervisor::line};

/// Interval between two checks whether the server is still needed.
const PAUSE: Duration = Duration::from_millis(200);

/// Runs the page server for the data directory `data` until it is no longer needed. The listening socket comes from the
/// agent that started the process.
pub fn run(data: &Path) -> anyhow::Result<()> {
    os::sys::spawn::forbid_core_dumps().context("cannot forbid core dumps")?;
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
    let kernel = session
        .spawn()
        .context("cannot start to answer the kernel's requests")?;

    let listener = given_listener().context("no listening socket was given")?;
    let agents = shared.clone();
    let data = data.to_owned();
    thread::spawn(move || {
        // One agent at a time. A new agent connects only after the old one has ended.
        for agent in listener.incoming() {
            match agent {
                Ok(agent) => talk(&agents, &data, agent),
                Err(error) => say(format_args!("cannot accept an agent's connection: {error}")),
            }
        }
    });

    // Do not end before the agent that started this process has connected.
    let mut was_used = false;
    loop {
        thread::sleep(PAUSE);
        if kernel.guard.is_finished() {
            anyhow::bail!("the file system was unmounted");
        }
        let mut files = shared.files();
        let idle = files.tidy();
        if idle && was_used {
            // The files stay locked between the check and this call, so that no agent can connect in between. A new
            // agent starts another server.
            files.close();
            drop(files);
            return Ok(detach(&folder)?);
        }
        was_used |= !idle;
    }
}

/// Serves one agent until it disconnects.
fn talk(shared: &Shared, data: &Path, agent: UnixStream) {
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
                break;
            }
        }
        // Tells the agent that no more messages follow.
        let _gone = writer.shutdown(std::net::Shutdown::Both);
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

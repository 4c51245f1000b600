//! Starts a QEMU process in the same way as the agent starts a child, but without the agent.

use std::{
    fs::{self, File},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::Context as _;
use harness::cluster::TIMEOUT;
use serde_json::{Value, json};

use crate::qmp::Session;

/// Extension of the file with a guest's console output.
const CONSOLE: &str = "console";

/// The arguments and files of a QEMU process.
pub struct Bare {
    arguments: Vec<String>,
    data: PathBuf,
    socket: PathBuf,
}

/// A QEMU process. Dropping this value kills the process.
pub struct Qemu {
    process: Child,
    session: Session,
}

/// Returns the path of the base of the child with the process id `pid`. Its snapshot must have no memory layers.
fn base_of(pid: u64, data: &Path) -> anyhow::Result<PathBuf> {
    for vm in fs::read_dir(data.join("vms"))? {
        // The folder of a ready fork may be renamed meanwhile.
        let Ok(record) = fs::read(vm?.path().join("vm.json")) else {
            continue;
        };
        let record: Value = serde_json::from_slice(&record)?;
        if record["process"]["pid"] == pid {
            return Ok(data
                .join("bases")
                .join(record["base"].as_str().context("the child has no base")?));
        }
    }
    anyhow::bail!("no VM has the process {pid}")
}

impl Bare {
    /// Copies the arguments of a running child with the process id `pid`. Character devices become files and sockets in
    /// `folder`, because the child's descriptors are not available.
    pub fn like(pid: u64, data: &Path, folder: &Path) -> anyhow::Result<Self> {
        let line = fs::read_to_string(format!("/proc/{pid}/cmdline"))?;
        let socket = folder.join("bare.sock");
        let mut arguments = Vec::new();
        let all: Vec<&str> = line.trim_end_matches('\0').split('\0').skip(1).collect();
        let mut rest = all.into_iter();
        while let Some(option) = rest.next() {
            match option {
                "-chardev" => {
                    let value = rest.next().context("a chardev without a value")?;
                    let id = value
                        .split(',')
                        .find(|part| part.starts_with("id="))
                        .context("a chardev without an id")?;
                    arguments.push(option.to_owned());
                    arguments.push(match id {
                        "id=qmp" => {
                            format!("socket,{id},path={},server=on,wait=off", socket.display())
                        }
                        "id=console" => {
                            let console = socket.with_extension(CONSOLE);
                            format!("file,{id},path={}", console.display())
                        }
                        _ => format!("null,{id}"),
                    });
                }
                // Without the preloaded library, QEMU maps the base itself.
                "-object" => {
                    let mut memory: Value =
                        serde_json::from_str(rest.next().context("an object without a value")?)?;
                    memory["qom-type"] = json!("memory-backend-file");
                    memory["mem-path"] = json!(base_of(pid, data)?);
                    (memory["readonly"], memory["rom"]) = (json!(true), json!("off"));
                    memory["share"] = json!(false);
                    arguments.extend([option.to_owned(), memory.to_string()]);
                }
                // Copies the child's newest layer, because the child has it open. The other layers are read-only and
                // are shared.
                "-blockdev" => {
                    let mut disk: Value =
                        serde_json::from_str(rest.next().context("a disk without a value")?)?;
                    // The empty disk for application layers has no file.
                    if let Some(own) = disk["file"]["filename"].as_str() {
                        let top = folder.join("bare.qcow2");
                        fs::copy(data.join(own), &top)?;
                        disk["file"]["filename"] = json!(top);
                    }
                    arguments.extend([option.to_owned(), disk.to_string()]);
                }
                "-netdev" => {
                    rest.next().context("a network without a value")?;
                    arguments.extend([option, "hubport,id=net,hubid=0"].map(str::to_owned));
                }
                // These are only for a confined process, which has its firmware in another place.
                "-L" => {
                    rest.next().context("a firmware folder without a value")?;
                }
                "--needs-forkypig-library" => {}
                other => arguments.push(other.to_owned()),
            }
        }
        Ok(Self {
            arguments,
            data: data.to_owned(),
            socket,
        })
    }

    /// Returns the arguments for the receiver of a migration on this host. The receiver has its own memory, and its
    /// guest runs as soon as possible.
    pub fn receiver(&self) -> anyhow::Result<Self> {
        let socket = self.socket.with_file_name("receiver.sock");
        let mut arguments = Vec::new();
        for argument in self.arguments.iter().filter(|argument| *argument != "-S") {
            let object: Option<Value> = serde_json::from_str(argument).ok();
            let memory = object.filter(|object| object["qom-type"] == "memory-backend-file");
            arguments.push(match memory {
                Some(memory) => {
                    json!({"qom-type": "memory-backend-ram", "id": memory["id"], "size": memory["size"]})
                        .to_string()
                }
                None => ["sock", CONSOLE].iter().fold(argument.clone(), |text, kind| {
                    let (from, to) = (
                        self.socket.with_extension(kind),
                        socket.with_extension(kind),
                    );
                    text.replace(
                        &from.display().to_string(),
                        &to.display().to_string(),
                    )
                }),
            });
        }
        Ok(Self {
            arguments,
            data: self.data.clone(),
            socket,
        })
    }

    /// File with the guest's console output.
    pub fn console(&self) -> PathBuf {
        self.socket.with_extension(CONSOLE)
    }

    /// Starts the process and connects to it.
    pub fn start(&self) -> anyhow::Result<Qemu> {
        if self.socket.exists() {
            fs::remove_file(&self.socket)?;
        }
        let log = File::create(self.socket.with_extension("log"))?;
        let mut process = Command::new("qemu-system-x86_64")
            .args(&self.arguments)
            .current_dir(&self.data)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()?;
        let begun = Instant::now();
        let stream = loop {
            match UnixStream::connect(&self.socket) {
                Ok(stream) => break stream,
                Err(error) if begun.elapsed() > TIMEOUT || process.try_wait()?.is_some() => {
                    let log = fs::read_to_string(self.socket.with_extension("log"))?;
                    return Err(error).context(format!("QEMU does not answer: {log}"));
                }
                Err(_) => std::thread::sleep(Duration::from_micros(500)),
            }
        };
        let session = Session::begin(stream)?;
        Ok(Qemu { process, session })
    }
}

impl Qemu {
    /// Runs a QMP command and returns its answer.
    pub fn ask(&mut self, command: &str, arguments: Value) -> anyhow::Result<Value> {
        self.session.ask(command, arguments)
    }

    /// Loads a migration stream from a file, and waits until this is complete.
    pub fn load(&mut self, stream: &Path) -> anyhow::Result<()> {
        self.ask(
            "migrate-incoming",
            json!({"uri": format!("file:{}", stream.display())}),
        )?;
        self.wait_migrated()
    }

    /// Waits until the current migration is complete, on the sending or the receiving side.
    pub fn wait_migrated(&mut self) -> anyhow::Result<()> {
        let begun = Instant::now();
        loop {
            let status = self.ask("query-migrate", json!({}))?;
            match status["status"].as_str() {
                Some("completed") => return Ok(()),
                Some("failed" | "cancelled") => anyhow::bail!("{status}"),
                _ => anyhow::ensure!(
                    begun.elapsed() < TIMEOUT,
                    "the migration did not end in time"
                ),
            }
            std::thread::sleep(Duration::from_micros(300));
        }
    }
}

impl Drop for Qemu {
    fn drop(&mut self) {
        // The process may have ended by itself.
        let _gone = self.process.kill();
        let _reaped = self.process.wait();
    }
}

//! Examines and converts the disks that users import or commit, with `qemu-img`.
//!
//! The files are untrusted. `qemu-img` runs as an unprivileged user, and with Landlock, so that it can only read itself
//! and its libraries besides the files that it is given. Linux has Landlock since 5.13; some kernels are built without.

use std::{
    fs::{self, File},
    io::{self, Read as _},
    os::{
        fd::AsRawFd as _,
        unix::fs::{MetadataExt as _, PermissionsExt as _, chown},
    },
    path::{Path, PathBuf},
    process::Stdio,
};

use landlock::{
    ABI, Access as _, AccessFs, AccessNet, PathBeneath, Ruleset, RulesetAttr as _, RulesetCreated,
    RulesetCreatedAttr as _, RulesetError, path_beneath_rules,
};
use rustix::{
    io::{FdFlags, fcntl_setfd},
    process::{Gid, Uid},
    thread::{set_thread_gid, set_thread_groups, set_thread_uid},
};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::process::Command;

use super::{
    DiskError,
    complete::has_data_file,
    format::{Format, NotADisk, read_beginning},
    io_error, run,
};

/// The fields of `qemu-img info --output=json` that are needed here.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Info {
    virtual_size: u64,
}

/// `qemu-img` for untrusted files.
#[derive(Debug, Clone)]
pub struct Importer {
    /// The program.
    pub qemu_img: PathBuf,
    /// User id and group id of its processes; `None` for those of the agent.
    pub user: Option<(u32, u32)>,
}

impl Importer {
    /// Returns the size in bytes that a qcow2 disk has for its guest.
    pub async fn virtual_bytes(&self, disk: &Path) -> Result<u64, DiskError> {
        let mut command = self.command("info", disk, None, Vec::new())?;
        command.args(["--output=json", "-f", "qcow2", "/dev/stdin"]);
        let info: Info = serde_json::from_slice(&run(command, "info").await?).map_err(|error| {
            DiskError::QemuImg {
                what: "info".into(),
                message: error.to_string(),
            }
        })?;
        match info.virtual_size {
            0 => Err(NotADisk::Empty.into()),
            bytes => Ok(bytes),
        }
    }

    /// Converts a disk to qcow2. Overwrites `to`, which must exist.
    pub async fn convert(&self, disk: &Path, format: Format, to: &Path) -> Result<(), DiskError> {
        let mut command = self.command("convert", disk, Some(to), Vec::new())?;
        command.args(["-O", "qcow2"]);
        command.args([source(format).as_str(), "/dev/stdout"]);
        run(command, "convert").await?;
        self.take_back(to)
    }

    /// Writes a chain of qcow2 files, topmost first, as one disk of `bytes` bytes. Backing file names in the files are
    /// ignored. Each file must be readable by its group. Overwrites `scratch` and `to`, which must exist.
    pub async fn flatten(
        &self,
        mut chain: Vec<File>,
        bytes: u64,
        scratch: &Path,
        to: &Path,
    ) -> Result<(), DiskError> {
        let mut backing = Value::Null;
        for file in chain.iter_mut().rev() {
            let head = read_beginning(file).map_err(NotADisk::from)?;
            if has_data_file(&head)? {
                return Err(NotADisk::InOtherFiles.into());
            }
            backing = layer(&format!("/proc/self/fd/{}", file.as_raw_fd()), backing);
        }
        // An empty overlay on top sets the size. The files of the chain may be smaller than the disk, or claim any
        // size.
        let mut create = Command::new(&self.qemu_img);
        create.args(["create", "-q", "-f", "qcow2"]);
        create.arg(scratch).arg(bytes.to_string());
        create.stdin(Stdio::null()).stdout(Stdio::null());
        run(create, "create").await?;

        let source = format!("json:{}", layer("/dev/stdin", backing));
        let mut command = self.command("convert", scratch, Some(to), chain)?;
        command.args(["-O", "qcow2", &source, "/dev/stdout"]);
        run(command, "convert").await?;
        self.take_back(to)
    }

    /// Returns the first `bytes` bytes of a qcow2 disk, as its guest sees them. Overwrites `scratch`, which must exist.
    pub async fn beginning(
        &self,
        disk: &Path,
        bytes: usize,
        scratch: &Path,
    ) -> Result<Vec<u8>, DiskError> {
        let mut command = self.command("dd", disk, Some(scratch), Vec::new())?;
        command.args(["-f", "qcow2", "-O", "raw", "count=1"]);
        command.args([&format!("bs={bytes}"), "if=/dev/stdin", "of=/dev/stdout"]);
        run(command, "dd").await?;
        self.take_back(scratch)?;
        let mut beginning = Vec::new();
        let file = File::open(scratch).map_err(io_error("cannot read the disk"))?;
        file.take(bytes as u64)
            .read_to_end(&mut beginning)
            .map_err(io_error("cannot read the disk"))?;
        Ok(beginning)
    }

    /// Prepares a subcommand of `qemu-img` that reads `disk` as `/dev/stdin` and writes `to` as `/dev/stdout`.
    /// The process inherits the files `below`, and may only read them.
    fn command(
        &self,
        subcommand: &str,
        disk: &Path,
        to: Option<&Path>,
        below: Vec<File>,
    ) -> Result<Command, DiskError> {
        let mut command = Command::new(&self.qemu_img);
        command.arg(subcommand).env_clear();
        command.stdin(File::open(disk).map_err(io_error("cannot read the disk"))?);
        command.stdout(Stdio::piped());
        if let Some(to) = to {
            let to = File::options().read(true).write(true).open(to);
            command.stdout(to.map_err(io_error("cannot write the disk"))?);
        }

        if let Some((uid, gid)) = self.user {
            // `qemu-img` opens the two files by their names in `/dev`, which checks permissions again.
            lend(disk, None, gid, 0o640)?;
            if let Some(to) = to {
                lend(to, Some(uid), gid, 0o600)?;
            }
        }

        let files: Vec<&Path> = std::iter::once(disk).chain(to).collect();
        let rules = confinement(&self.qemu_img, &files, &below)
            .map_err(io::Error::other)
            .map_err(io_error("cannot confine qemu-img"))?;
        let mut rules = Some(rules);
        let user = self.user;
        // VMs use the inherited files, so their permissions must stay. The process joins their groups instead.
        let groups = groups_of(&below).map_err(io_error("cannot read the disk"))?;

        // SAFETY: the closure runs in the only thread of the new process, between fork and exec. It makes system calls
        // and allocates nothing unless they fail.
        unsafe {
            command.pre_exec(move || confine(&below, user, &groups, rules.take()));
        }
        Ok(command)
    }

    /// Makes the agent the owner of a file that `qemu-img` has written.
    fn take_back(&self, file: &Path) -> Result<(), DiskError> {
        let ours = rustix::process::geteuid().as_raw();
        match self.user {
            Some(_) => chown(file, Some(ours), None).map_err(io_error("cannot take back the disk")),
            None => Ok(()),
        }
    }
}

fn lend(file: &Path, owner: Option<u32>, gid: u32, mode: u32) -> Result<(), DiskError> {
    fs::set_permissions(file, fs::Permissions::from_mode(mode))
        .and_then(|()| chown(file, owner, Some(gid)))
        .map_err(io_error("cannot let qemu-img open the disk"))
}

/// Gives up the privileges of a new process. Runs between fork and exec, so it must not allocate.
fn confine(
    inherited: &[File],
    user: Option<(u32, u32)>,
    groups: &[Gid],
    rules: Option<RulesetCreated>,
) -> io::Result<()> {
    for file in inherited {
        fcntl_setfd(file, FdFlags::empty())?;
    }

    // `Command::uid` would remove the supplementary groups.
    if let Some((uid, gid)) = user {
        set_thread_groups(groups)?;
        set_thread_gid(Gid::from_raw(gid))?;
        set_thread_uid(Uid::from_raw(uid))?;
    }

    match rules.map(RulesetCreated::restrict_self) {
        Some(Err(_)) => Err(io::ErrorKind::PermissionDenied.into()),
        Some(Ok(_)) | None => Ok(()),
    }
}

/// Describes `/dev/stdin` as a disk of the given format. The format is never probed, and no other file is opened.
fn source(format: Format) -> String {
    let mut source = json!({
        "driver": format.driver(),
        "file": {"driver": "file", "filename": "/dev/stdin"},
    });
    match format {
        Format::Vmdk => source["backing"] = Value::Null,
        // Otherwise QEMU computes the size from the number of cylinders, which cuts off the end of some disks.
        Format::Vhd => source["force_size_calc"] = json!("current_size"),
        Format::Raw | Format::Qcow2 | Format::Vdi | Format::Vhdx => {}
    }
    format!("json:{source}")
}

/// Describes a frozen qcow2 file above `backing`. Running VMs may hold locks on the file.
fn layer(filename: &str, backing: Value) -> Value {
    json!({
        "driver": "qcow2",
        "file": {"driver": "file", "filename": filename, "locking": "off"},
        "backing": backing,
    })
}

/// Returns the groups of files, except for root's group.
fn groups_of(files: &[File]) -> io::Result<Vec<Gid>> {
    let mut groups = Vec::new();
    for file in files {
        groups.push(Gid::from_raw(file.metadata()?.gid()));
    }
    groups.retain(|group| !group.is_root());
    Ok(groups)
}

/// Prepares rules under which a process can read and execute the program and its libraries, open `files`, and read
/// `read_only`. Since Linux 6.7, the rules also forbid TCP connections.
fn confinement(
    program: &Path,
    files: &[&Path],
    read_only: &[File],
) -> Result<RulesetCreated, RulesetError> {
    const ABI_VERSION: ABI = ABI::V3;
    let program = fs::canonicalize(program).unwrap_or_else(|_| program.to_owned());
    // For a QEMU in a directory of its own, with `bin` and `lib`.
    let prefix = program.parent().and_then(Path::parent);
    let system = [
        "/usr",
        "/lib",
        "/lib64",
        "/bin",
        "/nix/store",
        "/etc/ld.so.cache",
    ];
    let readable = system.iter().map(Path::new).chain(prefix);
    let read_only = read_only
        .iter()
        .map(|file| Ok::<_, RulesetError>(PathBeneath::new(file, AccessFs::ReadFile)));
    Ruleset::default()
        .handle_access(AccessFs::from_all(ABI_VERSION))?
        .handle_access(AccessNet::from_all(ABI::V4))?
        .create()?
        .add_rules(read_only)?
        .add_rules(path_beneath_rules(
            readable,
            AccessFs::from_read(ABI_VERSION),
        ))?
        .add_rules(path_beneath_rules(files, AccessFs::from_file(ABI_VERSION)))
}

#[cfg(test)]
mod tests;

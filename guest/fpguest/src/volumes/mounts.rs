//! Mounts and unmounts volumes, and starts their threads.

use std::{
    ffi::CString,
    fs::{self, File},
    io,
    os::{fd::AsRawFd as _, unix::fs::MetadataExt as _},
    path::Path,
    sync::{Arc, mpsc},
};

use fp_guest::{
    channel::message::VolumeMount,
    volume::{Operation, Owner, ROOT},
};
use rustix::{
    fs::{AtFlags, CWD, StatxFlags, statfs, statx},
    io::Errno,
    mount::{self, MountFlags, UnmountFlags},
    rand::{GetRandomFlags, getrandom},
};

use super::{
    client::Shared,
    control::Applied,
    cover,
    device::{Device, Reader},
    occupants::Folder,
    requests,
    volume::{Purge, Stale, Volume},
};

/// Fills all slots of the window at once. The kernel's default of 128 KiB would also limit the size of a read.
const READ_AHEAD_KIB: &str = "4096";

struct Mounted {
    spec: VolumeMount,
    instance: u64,
    folder: Folder,
}

/// The mounted volumes.
pub struct Mounts {
    shared: Arc<Shared>,
    all: Vec<Mounted>,
}

impl Mounts {
    pub fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            all: Vec::new(),
        }
    }

    /// A failure at one path does not affect others.
    pub fn apply(&mut self, desired: &[VolumeMount]) -> Applied {
        let mut warnings = Vec::new();
        let mut result = Ok(());

        // A user may have unmounted a volume in the snapshot. Writes to its path would then fail.
        let is_outdated =
            |old: &mut Mounted| !desired.contains(&old.spec) || !old.folder.is_mounted_volume();
        for old in self.all.extract_if(.., is_outdated) {
            warnings.extend(old.folder.occupants().map(|programs| {
                format!(
                    "these programs worked in the source's volume at {}, and get errors until they are restarted: {programs}",
                    old.spec.path
                )
            }));
            result = result.and(remove(&self.shared, &old).map_err(at(&old.spec)));
        }

        // Programs may still use such a mount, and the user may have meant it.
        for Mounted { spec, folder, .. } in &self.all {
            let path = Path::new(&spec.path);
            if folder.visible_at(path) != Some(path) {
                warnings.push(format!(
                    "{} no longer leads to its volume, because the guest has covered or moved the mount: what is written there stays in the VM",
                    spec.path
                ));
            }
        }

        result = result.and(cover::remove_except(desired));
        for spec in desired {
            if self.all.iter().all(|old| old.spec != *spec) {
                let added = add(&self.shared, spec, &mut warnings).map_err(at(spec));
                result = result.and(added.map(|mounted| self.all.push(mounted)));
            }
        }

        let error = result.err().map(|error| error.to_string());
        Applied {
            error: error.unwrap_or_default(),
            warnings,
        }
    }
}

fn at(spec: &VolumeMount) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::other(format!("{}: {error}", spec.path))
}

fn add(
    shared: &Arc<Shared>,
    spec: &VolumeMount,
    warnings: &mut Vec<String>,
) -> io::Result<Mounted> {
    let mut instance = [0; 8];
    getrandom(&mut instance, GetRandomFlags::empty())?;
    let instance = u64::from_le_bytes(instance);

    let has_existed = prepare_folder(&spec.path)?;
    let path = fs::canonicalize(&spec.path)?;
    let covered = fs::metadata(&path)?;
    if has_existed && let Some(programs) = Folder::at(&path)?.occupants() {
        warnings.push(format!(
            "these programs worked in {} before the volume covered it, and write to the hidden directory until they are \
             restarted: {programs}",
            spec.path
        ));
    }

    cover::place(&path)?;
    let device = Arc::new(mount_fuse(spec)?);
    let mut reader = Reader::default();
    let (caller, mut arguments) = reader.next(&device)?.ok_or(Errno::NODEV)?;
    requests::initialize(&device, caller, arguments.take());
    set_read_ahead(&spec.path)?;
    let folder = Folder::at(&path)?;

    let page_purges = start_purger(shared, instance, Arc::clone(&device))?;
    let name_purges = start_purger(shared, instance, Arc::clone(&device))?;
    let mut volume = Volume::new(
        spec.key,
        instance,
        Arc::clone(&device),
        page_purges,
        name_purges,
    );
    let owner = Owner {
        uid: covered.uid(),
        gid: covered.gid(),
    };
    if owner != Owner::default() && !spec.is_read_only {
        // All requests of programs come after this one.
        volume.tell(ROOT, Operation::Adopt(owner));
    }
    shared.update(|client| client.volumes.insert(instance, volume));

    shared
        .spawn(move |shared| serve(shared, instance, &device, reader))
        .inspect_err(|_| drop(shared.lock().volumes.remove(&instance)))?;
    Ok(Mounted {
        spec: spec.clone(),
        instance,
        folder,
    })
}

/// Creates the folder that a mount will cover. Returns `true` if it exists already.
fn prepare_folder(path: &str) -> io::Result<bool> {
    // A client that was killed has left its mount.
    if matches!(statfs(path), Err(Errno::NOTCONN)) {
        unmount(Path::new(path))?;
    }

    let has_existed = fs::exists(path)?;
    fs::create_dir_all(path)?;
    Ok(has_existed)
}

fn mount_fuse(spec: &VolumeMount) -> io::Result<Device> {
    let device = File::options().read(true).write(true).open("/dev/fuse")?;
    let options = CString::new(format!(
        "fd={},rootmode=40000,user_id=0,group_id=0,allow_other,default_permissions",
        device.as_raw_fd()
    ))?;
    // Another guest must not gain privileges in this one.
    let mut flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOATIME;
    flags.set(MountFlags::RDONLY, spec.is_read_only);

    mount::mount(
        cover::VOLUME_SOURCE,
        &spec.path,
        "fuse.forkypig",
        flags,
        options.as_c_str(),
    )?;
    Ok(Device(device))
}

fn set_read_ahead(path: &str) -> io::Result<()> {
    let root = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::empty())?;
    fs::write(
        format!("/sys/class/bdi/0:{}/read_ahead_kb", root.stx_dev_minor),
        READ_AHEAD_KIB,
    )
}

/// Programs that still have a file of the volume get errors, also for what was cached.
fn remove(shared: &Shared, mounted: &Mounted) -> io::Result<()> {
    let volume = shared.lock().volumes.remove(&mounted.instance);
    if let Some(mut volume) = volume {
        while volume.abandon(libc::EACCES, |_| true) {}
        for file in volume.nodes.open_files() {
            volume.device.purge_pages(file, 0, 0);
        }
    }

    // A user may have mounted something else over it, or in its place.
    mounted
        .folder
        .visible_at(Path::new(&mounted.spec.path))
        .map_or(Ok(()), unmount)
}

fn unmount(path: &Path) -> io::Result<()> {
    match mount::unmount(path, UnmountFlags::FORCE | UnmountFlags::DETACH) {
        // A user has unmounted it already.
        Err(Errno::INVAL | Errno::NOENT) => Ok(()),
        other => Ok(other?),
    }
}

fn serve(shared: &Shared, instance: u64, device: &Device, mut reader: Reader) -> io::Result<()> {
    // With this policy, a request for which no program waits does not interrupt that program. Switches between processes
    // are most of a request's cost.
    // SAFETY: the call only reads its parameter.
    unsafe {
        libc::sched_setscheduler(
            0,
            libc::SCHED_BATCH,
            &libc::sched_param { sched_priority: 0 },
        )
    };

    while let Some((caller, arguments)) = reader.next(device)? {
        shared.update(|client| match client.volumes.get_mut(&instance) {
            Some(volume) => requests::handle(volume, caller, arguments),
            None => device.finish(caller, libc::EACCES),
        });
    }
    Ok(())
}

fn start_purger(
    shared: &Arc<Shared>,
    instance: u64,
    device: Arc<Device>,
) -> io::Result<mpsc::Sender<Purge>> {
    let (sender, purges) = mpsc::channel();
    shared.spawn(move |shared| {
        for Purge { stale, then } in purges {
            match stale {
                Stale::Pages {
                    file,
                    offset,
                    length,
                } => device.purge_pages(file, offset, length),
                Stale::Names(names) => names
                    .iter()
                    .for_each(|(folder, name)| device.purge_name(*folder, name)),
            }
            shared.update(|client| client.volumes.get_mut(&instance).map(then));
        }
        Ok(())
    })?;
    Ok(sender)
}

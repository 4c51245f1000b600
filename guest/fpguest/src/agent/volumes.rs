//! Starts the [client for volumes](crate::volumes), tells it what to mount, and replaces it if it is killed.

use std::{
    fs::{self, File, Permissions},
    io,
    os::{
        fd::OwnedFd,
        unix::{
            fs::PermissionsExt as _,
            net::{UnixListener, UnixStream},
        },
    },
    path::Path,
    process::Command,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use fp_guest::{
    channel::message::{Failed, Identity, VOLUMES_STEP, WARNING_STEP},
    ports,
    volume::port,
};
use tokio::time::sleep;

use super::layers::load_module;
use crate::{
    state_directory,
    volumes::{
        control::{self, Applied, Desired, SOCKET},
        cover,
    },
};

/// Time limit for the client's answer. Mounting does not need the volume's server.
const TIMEOUT: Duration = Duration::from_secs(120);
const RESTART_PAUSE: Duration = Duration::from_millis(500);
/// During a boot, the port for volumes gets its name just after the agent's own port.
const PORT_PAUSE: Duration = Duration::from_millis(20);
const PORT_ATTEMPTS: u32 = 50;

/// Why volumes are not as they should be.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    #[error(
        "the guest was booted without a port for volumes: restart it, or build its template again"
    )]
    NoPort,
    #[error("the guest's kernel lacks FUSE: install its module `fuse`")]
    NoFuse,
    #[error("{0}")]
    Mount(String),
    #[error("`fpguest volumes` does not work: {0}")]
    Client(#[from] io::Error),
}

/// The volumes that the client has mounted; `None` if that is unknown.
#[derive(Debug, Clone)]
pub struct Volumes(Arc<Mutex<Option<Desired>>>);

impl Volumes {
    /// An earlier agent may have left a client.
    pub fn new() -> Self {
        Self(Arc::new(Mutex::new(
            (!Self::has_client()).then(Desired::default),
        )))
    }

    /// True if a client was ever started in this boot.
    pub fn has_client() -> bool {
        state_directory::file(SOCKET).exists()
    }

    fn replace(&self, mounted: Option<Desired>) -> Option<Desired> {
        std::mem::replace(
            &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner),
            mounted,
        )
    }

    /// Mounts and unmounts volumes, and returns the failure or the warnings. Makes no system call if nothing has changed.
    pub fn apply(&self, identity: &Identity) -> Vec<Failed> {
        let changed = self.change_to(Desired {
            all: identity.volumes.clone(),
            incarnation: identity.volume_incarnation,
        });

        let (step, reasons) = match changed {
            Ok(warnings) => (WARNING_STEP, warnings),
            Err(error) => (VOLUMES_STEP, vec![error.to_string()]),
        };
        reasons
            .into_iter()
            .filter_map(|reason| Failed::of(step, Err(reason)))
            .collect()
    }

    /// Returns the client's warnings.
    fn change_to(&self, desired: Desired) -> Result<Vec<String>, VolumeError> {
        let warnings = if self.replace(None).as_ref() == Some(&desired) {
            Vec::new()
        } else {
            self.tell_client(&desired)
                .inspect_err(|_| cover_paths(&desired))?
        };
        self.replace(Some(desired));
        Ok(warnings)
    }

    fn tell_client(&self, desired: &Desired) -> Result<Vec<String>, VolumeError> {
        let mut client = match UnixStream::connect(state_directory::file(SOCKET)) {
            Ok(client) => client,
            Err(_) if desired.all.is_empty() => {
                cover::remove_except(&[])?;
                return Ok(Vec::new());
            }
            Err(_) => self.start_client()?,
        };
        client.set_read_timeout(Some(TIMEOUT))?;
        control::send(&mut client, desired)?;

        let Applied { error, warnings } = control::receive(&mut client)?;
        if error.is_empty() {
            Ok(warnings)
        } else {
            Err(VolumeError::Mount(error))
        }
    }

    /// The client inherits the agent's protection from the OOM killer.
    fn start_client(&self) -> Result<UnixStream, VolumeError> {
        wait_for_port()?;
        load_fuse()?;

        let socket = state_directory::file(SOCKET);
        let _may_be_missing = fs::remove_file(&socket);
        let listener = UnixListener::bind(&socket)?;
        fs::set_permissions(&socket, Permissions::from_mode(0o600))?;
        let mut client = tokio::process::Command::new("/proc/self/exe")
            .arg0("fpguest")
            .arg("volumes")
            .stdin(OwnedFd::from(listener))
            .process_group(0)
            .spawn()?;

        let volumes = self.clone();
        tokio::spawn(async move {
            let _status = client.wait().await;
            sleep(RESTART_PAUSE).await;
            if let Some(Err(error)) = volumes
                .replace(None)
                .map(|mounted| volumes.change_to(mounted))
            {
                eprintln!("fpguest agent: cannot mount the volumes again: {error}");
            }
        });
        Ok(UnixStream::connect(socket)?)
    }
}

/// Makes writes fail at the paths whose volumes could not be mounted.
fn cover_paths(desired: &Desired) {
    for spec in &desired.all {
        if let Err(error) = cover::place(Path::new(&spec.path)) {
            eprintln!(
                "fpguest agent: cannot make {} read-only: {error}",
                spec.path
            );
        }
    }
}

fn wait_for_port() -> Result<(), VolumeError> {
    for _ in 0..PORT_ATTEMPTS {
        if ports::find(Path::new(ports::FOLDER), port::NAME).is_ok() {
            return Ok(());
        }
        std::thread::sleep(PORT_PAUSE);
    }
    Err(VolumeError::NoPort)
}

fn load_fuse() -> Result<(), VolumeError> {
    let has_fuse = || File::open("/dev/fuse").is_ok();
    load_module("fuse")?;
    if has_fuse() || (Command::new("/sbin/modprobe").arg("fuse").status().is_ok() && has_fuse()) {
        return Ok(());
    }
    Err(VolumeError::NoFuse)
}

//! What the agent's tasks share.

use std::{
    collections::BTreeMap,
    fs,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    time::Duration,
};

use fp_guest::channel::{
    link::Link,
    message::{Failed, Identity, Settle},
    mux::Broken,
};
use tokio::sync::{oneshot, watch};

use super::{
    exec,
    identity::{Root, Tools},
    layers,
    resumable::Resumables,
    sandbox,
    steps::Steps,
    volumes::Volumes,
};

/// Pause between two attempts to open the port. Its driver may be loaded after the agent has
/// started.
pub(super) const PORT_PAUSE: Duration = Duration::from_millis(200);

/// The state shared by all tasks of the agent.
#[derive(Debug)]
pub(super) struct Agent {
    pub(super) root: Root,
    /// Read at the first greeting, because a starter has no disk until then.
    image: OnceLock<Image>,
    me: Mutex<IdentityState>,
    /// The current session.
    pub(super) link: watch::Sender<Option<Link>>,
    /// The guest's identity. Subscribers are notified when it changes.
    pub(super) identity: watch::Sender<Option<Arc<Identity>>>,
    /// The programs whose stream the host can continue.
    pub(super) calls: exec::Calls,
    pub(super) resumables: Resumables,
    pub(super) sandbox: sandbox::Service,
    pub(super) steps: Steps,
    pub(super) volumes: Volumes,
}

impl Agent {
    pub(super) fn new(root: Root) -> Self {
        Self {
            image: OnceLock::new(),
            root,
            me: Mutex::default(),
            link: watch::Sender::new(None),
            identity: watch::Sender::new(None),
            calls: exec::Calls::default(),
            resumables: Resumables::default(),
            sandbox: sandbox::Service::default(),
            steps: Steps::default(),
            volumes: Volumes::new(),
        }
    }

    pub(super) fn image(&self) -> &Image {
        self.image.get_or_init(|| Image::of(&self.root))
    }

    /// Returns the current session. Waits until there is one.
    pub(super) async fn wait_for_link(&self) -> Result<Link, Broken> {
        let mut link = self.link.subscribe();
        let there = link.wait_for(Option::is_some).await;
        let there = there.ok().and_then(|link| link.clone());
        there.ok_or_else(|| Broken::Lost("the guest's agent is shutting down".to_owned()))
    }

    pub(super) fn incarnation(&self) -> Option<String> {
        Some(self.identity.borrow().as_ref()?.incarnation.clone())
    }

    /// Returns `None` unless this is a temporary fork.
    pub(super) fn purpose(&self) -> Option<fp_guest::temporary::Purpose> {
        fp_guest::temporary::Purpose::of(&self.identity.borrow().as_ref()?.settings)
    }

    pub(super) fn me(&self) -> MutexGuard<'_, IdentityState> {
        self.me.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Properties that are the same in all forks. They are read once, so that answering a greeting
/// opens no file.
#[derive(Debug)]
pub(super) struct Image {
    pub(super) os: String,
    pub(super) kernel: String,
}

impl Image {
    fn of(root: &Root) -> Self {
        Self {
            os: os_name(root),
            kernel: rustix::system::uname()
                .release()
                .to_string_lossy()
                .into_owned(),
        }
    }
}

/// The state of the guest's identity.
#[derive(Debug, Default)]
pub(super) struct IdentityState {
    /// Open files for applying an identity.
    pub(super) tools: Tools,
    pub(super) layers: layers::AppLayers,
    /// The applied incarnation and its failed steps.
    pub(super) identity_applied: Option<(String, Vec<Failed>)>,
    /// Set if the root file system could not grow at boot. Reported with the first identity only.
    pub(super) failed_growth: Option<Failed>,
    /// Likewise if the kernel cannot use its memory slots.
    pub(super) failed_size: Option<Failed>,
    /// Likewise if programs will not be reseeded.
    pub(super) failed_reseed: Option<Failed>,
    /// Whether the follow-up steps of the identity are complete.
    pub(super) settled: bool,
    /// Waiting fork requests of programs, by request id. A child's identity is sent to the program
    /// that requested the child.
    pub(super) forks: BTreeMap<String, oneshot::Sender<Arc<Identity>>>,
    /// Whether the SSH host keys on the disk, if there are any, are still those of another VM.
    pub(super) wants_host_keys: bool,
    /// Passes the host's message to the task that waits to run the follow-up steps.
    pub(super) settle: Option<oneshot::Sender<Settle>>,
}

fn os_name(root: &Root) -> String {
    let text = fs::read_to_string(root.file("etc/os-release")).unwrap_or_default();
    let name = text
        .lines()
        .find_map(|line| line.strip_prefix("PRETTY_NAME="));
    name.unwrap_or_default().trim_matches('"').to_owned()
}

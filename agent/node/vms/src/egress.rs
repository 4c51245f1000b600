//! Keeps the egress proxy running, gives it the link of each QEMU process of this node, and tells it what the
//! process may reach.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::fd::{AsFd, OwnedFd},
    path::PathBuf,
    pin::pin,
    sync::Arc,
    time::Duration,
};

use common::{
    cluster::{Cluster, vault::OpenVault},
    tasks::TaskTracker,
};
use domain::{State, Vm, VmId};
use egress::{
    control::{Attached, Connection, Counts, Grant, Process, Settings, ToAgent, ToProxy},
    resolver::HostConfig,
};
use guest::channel::message::{Answer, Trust, request::What};
use helpers::{egress_proxy::ProxyLink, supervisor::HelperProcess};
use os::{process::ProcessId, ticks::next_tick};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, mpsc, oneshot},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    VmHandle, Vms,
    guest::{Contact, identity, shown},
    status::VmPhase,
};

/// Interval at which the host's DNS configuration is read, and lost links are replaced.
const TICK: Duration = Duration::from_secs(5);
/// Pause after the proxy could not be reached.
const PAUSE: Duration = Duration::from_millis(200);
/// How long a guest may take to install the proxy's authority.
const TRUST_TIMEOUT: Duration = Duration::from_secs(10);

/// The proxy cannot be reached.
#[derive(Debug, Clone, thiserror::Error)]
#[error("the egress proxy does not answer, so guests have no network: {0}")]
pub struct ProxyError(String);

impl ProxyError {
    fn stopping() -> Self {
        Self("the agent is being stopped".to_owned())
    }
}

/// A question to the proxy, which is asked after the proxy has got the current state.
type Question = (
    Option<ToProxy>,
    oneshot::Sender<Result<ToAgent, ProxyError>>,
);

/// The node's side of its guests' connections.
#[derive(Debug)]
pub struct Egress {
    vms: Arc<Vms>,
    /// Notify this when the state or a VM's process has changed.
    pub changed: Notify,
    questions: mpsc::Sender<Question>,
    problem: Mutex<Option<ProxyError>>,
    disconnected: Mutex<Vec<VmId>>,
}

/// The task behind [`Egress`].
#[derive(Debug)]
pub struct EgressDriver {
    pub cluster: Arc<Cluster>,
    pub process: HelperProcess,
    /// The proxy's user id.
    pub uid: u32,
    /// The settings that come from the agent's options.
    pub settings: Settings,
    pub resolv_conf: PathBuf,
    pub questions: mpsc::Receiver<Question>,
    pub cancel: CancellationToken,
    pub tasks: TaskTracker,
}

impl Egress {
    /// Also returns the receiver for [`EgressDriver::questions`].
    pub fn new(vms: Arc<Vms>) -> (Self, mpsc::Receiver<Question>) {
        let (questions, receiver) = mpsc::channel(64);
        (
            Self {
                vms,
                changed: Notify::new(),
                questions,
                problem: Mutex::default(),
                disconnected: Mutex::default(),
            },
            receiver,
        )
    }

    /// Why guests have no network at the moment.
    pub fn problem(&self) -> Option<ProxyError> {
        self.problem.lock().clone()
    }

    /// The VMs whose network cards could not be connected to the proxy at the last attempt.
    pub fn disconnected(&self) -> Vec<VmId> {
        self.disconnected.lock().clone()
    }

    async fn ask(&self, message: Option<ToProxy>) -> Result<ToAgent, ProxyError> {
        let (done, answer) = oneshot::channel();
        self.questions
            .send((message, done))
            .await
            .map_err(|_| ProxyError::stopping())?;
        answer.await.map_err(|_| ProxyError::stopping())?
    }

    /// Returns when the proxy enforces the state that this node has now.
    pub async fn enforce(&self) -> Result<(), ProxyError> {
        self.ask(None).await.map(drop)
    }

    /// The journal of a VM's process, after the entry with this time.
    pub async fn connections(
        &self,
        vm: VmId,
        after_us: u64,
    ) -> Result<Vec<Connection>, ProxyError> {
        let pid = self.vms.pid_of(vm);
        match self
            .ask(Some(ToProxy::Connections { pid, after_us }))
            .await?
        {
            ToAgent::Connections(all) => Ok(all),
            other => Err(ProxyError(format!("{other:?}"))),
        }
    }

    pub async fn counts(&self) -> Result<Counts, ProxyError> {
        match self.ask(Some(ToProxy::Count)).await? {
            ToAgent::Counts(counts) => Ok(counts),
            other => Err(ProxyError(format!("{other:?}"))),
        }
    }
}

/// What one proxy has been told.
#[derive(Default)]
struct Sent {
    settings: Option<Settings>,
    /// By process id.
    terms: BTreeMap<u32, Terms>,
    /// The processes whose link the proxy had when it was last asked, or has got since.
    linked: BTreeSet<u32>,
    /// The processes that could not be connected. They are tried again after the next [`TICK`].
    unreachable: BTreeMap<u32, VmId>,
}

/// What the proxy enforces for one process.
#[derive(PartialEq)]
struct Terms {
    process: ProcessId,
    grant: Grant,
    /// Bytes a second in each direction. 0 means no limit.
    rate: u64,
}

impl Sent {
    /// Asks the proxy which links it has. It keeps them through a restart of the agent, and drops one that fails.
    async fn refresh_links(&mut self, proxy: &mut ProxyLink) -> io::Result<()> {
        let ToAgent::Links(linked) = proxy.call(&ToProxy::Links).await? else {
            return Err(io::Error::other("it does not list its links"));
        };

        self.linked = linked;
        self.unreachable.clear();
        Ok(())
    }

    /// Connects to the network card of `process`, unless the proxy has its link.
    fn new_link(&mut self, vm: VmId, handle: &VmHandle, process: ProcessId) -> Option<OwnedFd> {
        if self.linked.contains(&process.pid) || self.unreachable.contains_key(&process.pid) {
            return None;
        }

        match handle.network_link().connect() {
            Ok(link) => {
                // The card of a later process is connected again when that process gets its grant.
                let (_, link) = link.filter(|(owner, _)| *owner == process)?;
                self.linked.insert(process.pid);
                Some(link)
            }
            Err(error) => {
                tracing::warn!(%vm, %error, "cannot connect to a VM's network card; trying again");
                self.unreachable.insert(process.pid, vm);
                None
            }
        }
    }
}

impl EgressDriver {
    /// Runs until the agent ends. The proxy stays as long as it has VMs.
    pub async fn run(mut self, egress: Arc<Egress>) {
        let cancel = self.cancel.clone();
        let driving = async {
            let mut trusting = BTreeMap::new();
            loop {
                let Err(error) = self.drive(&egress, &mut trusting).await else {
                    return;
                };
                let problem = ProxyError(format!("{error}{}", self.process.log_tail()));
                while let Ok((_, done)) = self.questions.try_recv() {
                    let _nobody_waits = done.send(Err(problem.clone()));
                }
                let is_repeated = egress.problem.lock().replace(problem.clone()).is_some();
                if is_repeated {
                    sleep(PAUSE).await
                } else {
                    tracing::warn!(%problem, "reaching the egress proxy anew")
                }
            }
        };
        cancel.run_until_cancelled(driving).await;
    }

    /// Works with one proxy until it fails.
    async fn drive(
        &mut self,
        egress: &Egress,
        trusting: &mut BTreeMap<VmId, ProcessId>,
    ) -> io::Result<()> {
        let mut link = ProxyLink::reach(&self.process, self.uid).await?;
        let mut sent = Sent::default();
        let mut question: Option<Question> = None;
        self.read_dns_config(&egress.vms);
        sent.refresh_links(&mut link).await?;
        let mut tick = pin!(next_tick(TICK));

        loop {
            // After a restart, this node's state may be older than what the proxy already enforces.
            if link.is_new || self.cluster.has_caught_up() {
                self.update(&egress.vms, &mut link, &mut sent).await?;
                *egress.disconnected.lock() = sent.unreachable.values().copied().collect();
                self.install_authority(&egress.vms, trusting);
            }
            *egress.problem.lock() = None;

            if let Some((message, done)) = question.take() {
                let answer = match message {
                    Some(message) => link.call(&message).await?,
                    None => ToAgent::Done,
                };
                let _nobody_waits = done.send(Ok(answer));
            }

            tokio::select! {
                () = link.ended() => return Err(io::Error::other("it has ended")),
                () = egress.changed.notified() => {}
                () = &mut tick => {
                    tick.set(next_tick(TICK));
                    self.read_dns_config(&egress.vms);
                    sent.refresh_links(&mut link).await?;
                }
                asked = self.questions.recv() => match asked {
                    None => return Ok(()),
                    asked => question = asked,
                },
            }
        }
    }

    fn read_dns_config(&mut self, vms: &Vms) {
        // Without the file, the C library asks a local name server, too.
        let config = HostConfig::parse(&fs::read(&self.resolv_conf).unwrap_or_default());
        self.settings.name_servers = config.name_servers;
        self.settings.search.clone_from(&config.search);
        *vms.engine().search.write() = config.search;
    }

    async fn update(&self, vms: &Vms, link: &mut ProxyLink, sent: &mut Sent) -> io::Result<()> {
        let state = self.cluster.state();
        let vault = OpenVault::open(&state, &self.cluster.authority());
        let settings = Settings {
            signer: vault.as_ref().and_then(OpenVault::signer),
            ..self.settings.clone()
        };
        if sent.settings.as_ref() != Some(&settings) {
            link.call(&ToProxy::Configure(settings.clone())).await?;
            sent.settings = Some(settings);
        }

        let mut earlier = std::mem::take(&mut sent.terms);
        for (id, handle) in vms.active() {
            let (Some(process), Some((uid, _))) = (handle.process(), handle.user) else {
                continue;
            };
            let (grant, rate) = match state.vms.get(&id) {
                Some(vm) => (
                    grant(&state, vm, vault.as_ref()),
                    state.rates_of(vm).network_bytes,
                ),
                // The guest of a deleted VM loses its network at once.
                None if handle.has_started() => (Grant::default(), 0),
                // A process that waits to become a fork has no rights yet.
                None => continue,
            };
            let terms = Terms {
                process,
                grant,
                rate,
            };

            let before = earlier.remove(&process.pid);
            let card = sent.new_link(id, &handle, process);
            if card.is_some()
                && before
                    .as_ref()
                    .is_some_and(|before| before.process == process)
            {
                tracing::warn!(vm = %id, "the egress proxy has dropped a VM's link; connecting it again");
            }
            if card.is_some() || before.as_ref() != Some(&terms) {
                send_grant(link, &handle, uid, &terms, card).await?;
            }
            sent.terms.insert(process.pid, terms);
        }

        // Other processes will get these ids.
        sent.linked.retain(|pid| !earlier.contains_key(pid));
        Ok(())
    }

    /// Sends the proxy's authority to each process once. The identity of a guest contains it too, but a VM can get its
    /// first header rule later, also while it is paused.
    fn install_authority(&self, vms: &Vms, trusting: &mut BTreeMap<VmId, ProcessId>) {
        let state = self.cluster.state();
        trusting.retain(|id, process| {
            vms.get(*id).and_then(|handle| handle.process()) == Some(*process)
        });

        if state.vault.is_none() {
            return;
        }
        for vm in state.vms.active_of(self.cluster.here()) {
            if let Some(certificate) = identity::egress_authority(&state, vm)
                && let Some(handle) = vms.get(vm.id).filter(can_answer)
                && let Some(process) = handle.process()
                && trusting.insert(vm.id, process).is_none()
            {
                let id = vm.id;
                self.tasks.spawn(self.cancel.clone().run_until_cancelled_owned(async move {
                    if let Err(problem) = trust(&handle, certificate).await {
                        tracing::warn!(vm = %id, problem, "a guest has not installed the egress proxy's authority");
                    }
                }));
            }
        }
    }
}

/// Sends the terms of a process, and the connection to its network card if that is new.
async fn send_grant(
    proxy: &mut ProxyLink,
    handle: &VmHandle,
    uid: u32,
    terms: &Terms,
    card: Option<OwnedFd>,
) -> io::Result<()> {
    let rate = handle.guest().limits().network.share(terms.rate)?;
    let message = ToProxy::Grant {
        process: Process {
            pid: terms.process.pid,
            uid,
        },
        grant: Box::new(terms.grant.clone()),
        attached: Attached {
            rate: rate.is_some(),
            link: card.is_some(),
        },
    };

    let files = rate.as_deref().into_iter().chain(&card);
    let files: Vec<_> = files.map(AsFd::as_fd).collect();
    proxy.call_with(&message, &files).await.map(drop)
}

fn grant(state: &State, vm: &Vm, vault: Option<&OpenVault>) -> Grant {
    let rights = state.egress_rights(vm);
    let owner = &vm.ownership.owner;
    let vault = if rights.policy.secrets_of == *owner {
        vault
    } else {
        None
    };
    let names = rights.policy.headers.iter().flat_map(|rule| rule.secrets());
    let secrets =
        names.filter_map(|name| Some((name.to_owned(), vault?.secret(state, owner, name)?)));
    Grant {
        secrets: secrets.collect(),
        rights,
    }
}

/// True if a VM's guest runs, and its agent speaks.
pub fn can_answer(handle: &VmHandle) -> bool {
    matches!(handle.seen().phase, VmPhase::Running { .. })
        && matches!(handle.guest().contact(), Contact::Speaking(_))
}

/// Asks a guest to install the proxy's authority. Returns the reason if it does not.
pub async fn trust(handle: &VmHandle, certificate: String) -> Result<(), String> {
    let stream = handle.guest().open(What::Trust(Trust { certificate }));
    let stream = stream.map_err(|error| error.to_string())?;
    match timeout(TRUST_TIMEOUT, stream.hear::<Answer>()).await {
        Ok(Ok(Some(answer))) if answer.error.is_empty() => Ok(()),
        Ok(Ok(Some(answer))) => Err(shown(&answer.error, 400)),
        Ok(Err(error)) => Err(shown(&error.to_string(), 400)),
        Ok(Ok(None)) | Err(_) => Err("it does not answer".to_owned()),
    }
}

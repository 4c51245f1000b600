//! Published ports: a port of the node forwards connections to a port of a guest, through the guest's agent. The node's
//! port is open while the VM has a process. No two VMs share a port. The user or the node's kernel chooses the port;
//! the replicated state records it, so that it stays the same on any node.

use std::{
    collections::BTreeMap,
    fs, io,
    net::{IpAddr, SocketAddr},
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use common::tasks::TaskTracker;
use domain::{NodePort, State, VmId};
use guest::channel::abilities::Ability;
use guest::channel::{message::Forward, relay};
use parking_lot::Mutex;
use proto::v1::PublishedPort;
use qemu::layout::Layout;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Semaphore,
};
use tokio_util::sync::CancellationToken;

use super::{Guest, connect};
use crate::{Vms, status::VmPhase, vm_name};

/// File in a VM's folder in which agents that write version 1 of the state's records keep the node's ports.
const FILE: &str = "ports.json";
/// How long a VM waits for its previous port: the last process that listened on it may need a moment to end.
const FREED_WITHIN: Duration = Duration::from_secs(5);
/// Maximum number of concurrent connections to one published port. It leaves streams of the channel for other requests.
const MAX_CONNECTIONS: u32 = 512;
/// The maximum for a guest from an old snapshot or image, whose agent takes fewer streams.
const FEW_CONNECTIONS: u32 = 128;
/// Number of connections that wait in the kernel's queue. The default of 128 would drop some of a burst.
const BACKLOG: i32 = 1024;

/// The published ports of one VM.
#[derive(Debug)]
struct Open {
    process: u32,
    /// The open ports: the guest's port, and the address on the node.
    ports: BTreeMap<u16, SocketAddr>,
    /// Ports that could not be opened, and why.
    problems: Vec<String>,
    since: Instant,
    end: CancellationToken,
}

/// The published ports of a node.
#[derive(Debug)]
pub struct Ports {
    address: IpAddr,
    layout: Layout,
    open: Mutex<BTreeMap<VmId, Open>>,
    tasks: TaskTracker,
}

impl Ports {
    /// Creates the ports of a node. They are opened on `address`.
    pub fn new(address: IpAddr, layout: Layout, tasks: TaskTracker) -> Self {
        Self {
            address,
            layout,
            open: Mutex::default(),
            tasks,
        }
    }

    /// The addresses of a VM's published ports.
    pub fn of(&self, vm: VmId) -> Vec<PublishedPort> {
        let open = self.open.lock();
        let ports = open.get(&vm).into_iter().flat_map(|open| &open.ports);
        ports
            .map(|(guest, address)| PublishedPort {
                guest_port: (*guest).into(),
                address: address.ip().to_string(),
                port: address.port().into(),
            })
            .collect()
    }

    /// The problems with a VM's published ports.
    pub fn problems(&self, vm: VmId) -> Vec<String> {
        let open = self.open.lock();
        open.get(&vm)
            .map_or_else(Vec::new, |open| open.problems.clone())
    }

    /// Returns a VM whose node ports differ from the replicated state, with its guest ports and node ports.
    pub fn unreported(&self, state: &State) -> Option<(VmId, BTreeMap<u16, u16>)> {
        self.open.lock().iter().find_map(|(vm, open)| {
            let known = &state.vms.get(vm)?.ports;
            let ports = open.ports.iter();
            let new: BTreeMap<u16, u16> = ports
                .map(|(guest, address)| (*guest, address.port()))
                .filter(|(guest, port)| {
                    known
                        .get(guest)
                        .is_none_or(|known| !known.chosen && known.port != *port)
                })
                .collect();
            (!new.is_empty()).then_some((*vm, new))
        })
    }

    /// Opens the ports of running VMs. Closes the ports of VMs whose process has ended or was replaced.
    pub fn compare(&self, state: &State, vms: &Vms) {
        let mut open = self.open.lock();
        open.retain(|vm, open| {
            let pid = vms.get(*vm).map_or(0, |handle| handle.pid());
            let stays = pid == open.process && state.vms.contains_key(vm);
            if !stays {
                open.end.cancel();
            }
            stays
        });

        for (id, handle) in vms.active() {
            let Some(vm) = state.vms.get(&id) else {
                continue;
            };
            let process = handle.pid();
            // A process that waits for a fork belongs to the VM only once it runs. Until then, its folder has another
            // name.
            let runs = matches!(
                handle.seen().phase,
                VmPhase::Booting { .. } | VmPhase::Running { .. } | VmPhase::Paused { .. }
            );
            if vm.spec.publish.is_empty() || process == 0 || !runs {
                continue;
            }

            let opened = open.entry(id).or_insert_with(|| Open {
                process,
                ports: BTreeMap::new(),
                problems: Vec::new(),
                since: Instant::now(),
                end: CancellationToken::new(),
            });
            if opened.ports.len() < vm.spec.publish.len() {
                self.open_missing(id, &vm.spec.publish, state, handle.guest(), opened);
            }
        }
    }

    /// Opens the ports that are not open yet. Ports in use by another program are tried again in each call.
    fn open_missing(
        &self,
        vm: VmId,
        publish: &[u16],
        state: &State,
        guest: &Guest,
        open: &mut Open,
    ) {
        open.problems.clear();
        let known = state.vms.get(&vm).map(|vm| &vm.ports);
        let mut before = None;

        for port in publish {
            if open.ports.contains_key(port) {
                continue;
            }

            let node_port = known.and_then(|known| known.get(port)).copied();
            let preferred = node_port.unwrap_or_else(|| {
                let file = self.layout.vm(&vm_name(vm)).path().join(FILE);
                let before = before.get_or_insert_with(|| chosen(&file));
                NodePort {
                    port: before.get(port).copied().unwrap_or_default(),
                    chosen: false,
                }
            });

            let is_required =
                preferred.chosen || (preferred.port != 0 && open.since.elapsed() < FREED_WITHIN);
            match self.listen(guest, *port, preferred.port, is_required, &open.end) {
                Ok(address) => {
                    open.ports.insert(*port, address);
                }
                Err(error) if error.kind() == io::ErrorKind::AddrInUse && !preferred.chosen => {}
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                    open.problems.push(format!(
                        "port {port} is not published: port {} of the node is in use by another program; end it, or \
                         move the VM",
                        preferred.port
                    ));
                }
                Err(error) => {
                    open.problems
                        .push(format!("port {port} is not published: {error}"));
                }
            }
        }
    }

    /// Listens on the node's port `preferred`, or on any port if `preferred` is 0. If the port is in use, takes another
    /// one, unless `is_required` is set.
    fn listen(
        &self,
        guest: &Guest,
        port: u16,
        preferred: u16,
        is_required: bool,
        end: &CancellationToken,
    ) -> io::Result<SocketAddr> {
        let listener = match std::net::TcpListener::bind((self.address, preferred)) {
            Err(error) if !is_required && error.kind() == io::ErrorKind::AddrInUse => {
                std::net::TcpListener::bind((self.address, 0))?
            }
            other => other?,
        };
        rustix::net::listen(&listener, BACKLOG)?;
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        let address = listener.local_addr()?;

        let guest = guest.clone();
        let end = end.clone();
        let tasks = self.tasks.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                () = end.cancelled() => {}
                () = accept(listener, &guest, port, &end, &tasks) => {}
            }
        });
        Ok(address)
    }

    /// Closes all ports.
    pub fn close(&self) {
        for open in std::mem::take(&mut *self.open.lock()).into_values() {
            open.end.cancel();
        }
    }
}

/// Reads the node's ports that an earlier agent saved: guest port to node port.
fn chosen(file: &Path) -> BTreeMap<u16, u16> {
    // If the file cannot be read, new ports are chosen.
    let bytes = fs::read(file).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

async fn accept(
    listener: TcpListener,
    guest: &Guest,
    port: u16,
    end: &CancellationToken,
    tasks: &TaskTracker,
) {
    let places = Arc::new(Semaphore::new(MAX_CONNECTIONS as usize));
    loop {
        // Further connections wait in the kernel's queue.
        let cost = MAX_CONNECTIONS / max_connections(guest);
        let Ok(place) = Arc::clone(&places).acquire_many_owned(cost).await else {
            return;
        };
        let connection = match listener.accept().await {
            Ok((connection, _)) => connection,
            Err(error) => {
                tracing::debug!(%error, "cannot accept a connection to a published port");
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            }
        };

        let guest = guest.clone();
        let end = end.clone();
        tasks.spawn(async move {
            tokio::select! {
                () = end.cancelled() => {}
                () = carry(&guest, port, connection) => {}
            }
            drop(place);
        });
    }
}

fn max_connections(guest: &Guest) -> u32 {
    match guest.session() {
        Ok(session) if session.welcome.has(Ability::ManyStreams) => MAX_CONNECTIONS,
        _ => FEW_CONNECTIONS,
    }
}

/// Forwards a connection until both sides have ended. If the connection to the guest fails, the client's connection is
/// closed.
async fn carry(guest: &Guest, port: u16, connection: TcpStream) {
    let stream = match connect(guest, Forward::to_port(port.into())).await {
        Ok(stream) => stream,
        Err(error) => {
            tracing::debug!(%error, "cannot connect a published port to its guest");
            return;
        }
    };

    // Forwarding also works if small packets are delayed.
    let _delayed = connection.set_nodelay(true);
    let (from, to) = guest::channel::abortive::split(connection);
    let network = &guest.limits().network;
    let carried = relay::carry_halves(&stream, network.throttle(from), network.throttle(to));
    if let Err(error) = carried.await {
        tracing::debug!(%error, "a connection to a published port broke");
    }
}

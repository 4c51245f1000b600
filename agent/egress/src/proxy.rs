//! What all connections share: the node's settings, and the VMs by their processes.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use os::sys::readiness;
use parking_lot::RwLock;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use tokio::{net::UnixStream, sync::watch, time::timeout};

use crate::{
    control::{Grant, Process, Settings},
    names::NodeRecords,
    resolver::Resolver,
    tls::Interceptor,
    upstream::UpstreamProxy,
    vm::{Gauge, Vm},
};

/// How long a connection waits for the rights of its process. A fork does not wait for them before it runs.
const GRANT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of connections that wait so.
const MAX_WAITING: u32 = 8192;

/// [`Settings`], ready for use.
#[derive(Debug, Default)]
pub struct Config {
    pub resolver: Resolver,
    pub upstream: Option<UpstreamProxy>,
    pub max_connections: u32,
    pub interceptor: Option<Interceptor>,
}

#[derive(Debug, Default)]
pub struct Proxy {
    config: RwLock<Arc<Config>>,
    /// By process id.
    pub vms: watch::Sender<BTreeMap<u32, Arc<Vm>>>,
    waiting: Gauge,
    records: Arc<NodeRecords>,
}

impl Proxy {
    pub fn config(&self) -> Arc<Config> {
        Arc::clone(&self.config.read())
    }

    pub fn configure(&self, settings: Settings) -> io::Result<()> {
        let interceptor = settings
            .signer
            .map(|keys| Interceptor::new(&keys, &settings.authorities));
        *self.config.write() = Arc::new(Config {
            resolver: Resolver::new(settings.name_servers),
            upstream: settings.upstream,
            max_connections: settings.max_connections,
            interceptor: interceptor.transpose()?,
        });
        Ok(())
    }

    /// Sets the rights of a process, and forgets them when it ends: its user and its id will be given to other VMs.
    pub fn grant(self: &Arc<Self>, process: Process, grant: Grant) -> io::Result<()> {
        if let Some(vm) = self
            .vms
            .borrow()
            .get(&process.pid)
            .filter(|vm| vm.uid == process.uid)
        {
            vm.set_grant(grant);
            return Ok(());
        }

        let pid = Pid::from_raw(process.pid.cast_signed()).ok_or(io::ErrorKind::InvalidInput)?;
        let pidfd = match pidfd_open(pid, PidfdFlags::NONBLOCK) {
            Err(rustix::io::Errno::SRCH) => return Ok(()),
            other => readiness::watch(other?)?,
        };
        let vm = Arc::new(Vm::new(process.uid, grant, Arc::clone(&self.records)));
        self.vms
            .send_modify(|vms| drop(vms.insert(process.pid, Arc::clone(&vm))));

        let proxy = Arc::clone(self);
        tokio::spawn(async move {
            // An error means that the runtime ends.
            let _ended = pidfd.readable().await;
            proxy.vms.send_if_modified(|vms| {
                let is_current = vms
                    .get(&process.pid)
                    .is_some_and(|known| Arc::ptr_eq(known, &vm));
                is_current && vms.remove(&process.pid).is_some()
            });
        });
        Ok(())
    }

    /// Returns the VM at the other end of a socket. `None` if the agent gives that process no rights.
    pub async fn vm_of(&self, socket: &UnixStream) -> Option<Arc<Vm>> {
        let peer = socket.peer_cred().ok()?;
        let pid = peer.pid()?.cast_unsigned();
        let find =
            |vms: &BTreeMap<u32, Arc<Vm>>| vms.get(&pid).filter(|vm| vm.uid == peer.uid()).cloned();
        let mut vms = self.vms.subscribe();
        if let Some(vm) = find(&vms.borrow()) {
            return Some(vm);
        }

        let _slot = self.waiting.take(MAX_WAITING)?;
        let granted = timeout(GRANT_TIMEOUT, vms.wait_for(|vms| find(vms).is_some())).await;
        find(&*granted.ok()?.ok()?)
    }
}

//! What all connections share: the node's settings, and the VMs by their processes.

use std::{collections::BTreeMap, io, os::fd::BorrowedFd, sync::Arc};

use domain::egress::Verdict;
use os::sys::readiness;
use parking_lot::RwLock;
use rustix::process::{Pid, PidfdFlags, Resource, getrlimit, pidfd_open};
use tokio::sync::watch;

use crate::{
    control::{Grant, Process, Settings},
    names::NodeRecords,
    resolver::Resolver,
    tls::Interceptor,
    upstream::UpstreamProxy,
    vm::{Gauge, Slot, Vm},
};

/// A VM counts its connections, its sockets and its queries apart.
const GAUGES_OF_VM: u64 = 3;

/// Number of ports that Linux gives to sockets by default (`net.ipv4.ip_local_port_range`).
const LOCAL_PORTS: u64 = 28_232;

/// [`Settings`], ready for use.
#[derive(Debug, Default)]
pub struct Config {
    pub resolver: Resolver,
    pub search: Vec<String>,
    pub upstream: Option<UpstreamProxy>,
    pub max_connections: u32,
    /// How many files the process can open.
    max_files: u64,
    pub interceptor: Option<Interceptor>,
}

#[derive(Debug, Default)]
pub struct Proxy {
    config: RwLock<Arc<Config>>,
    /// By process id.
    pub vms: watch::Sender<BTreeMap<u32, Arc<Vm>>>,
    /// The connections, sockets and queries of all VMs. Each has a descriptor.
    open: Gauge,
    /// The UDP and ping sockets of all VMs. Each has a port of the host.
    ports: Gauge,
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
            search: settings.search,
            upstream: settings.upstream,
            max_connections: settings.max_connections,
            max_files: getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX),
            interceptor: interceptor.transpose()?,
        });
        Ok(())
    }

    /// Sets the rights and the rate of a process, and forgets them when it ends: its user and its id will be given to
    /// other VMs. Returns `None` if the process has ended.
    pub fn grant(
        self: &Arc<Self>,
        process: Process,
        grant: Grant,
        rate: Option<BorrowedFd<'_>>,
    ) -> io::Result<Option<Arc<Vm>>> {
        let known = self.vms.borrow().get(&process.pid).cloned();
        if let Some(vm) = known.filter(|vm| vm.uid == process.uid) {
            vm.set_grant(grant);
            vm.bandwidth.join(rate)?;
            return Ok(Some(vm));
        }

        let pid = Pid::from_raw(process.pid.cast_signed()).ok_or(io::ErrorKind::InvalidInput)?;
        let pidfd = match pidfd_open(pid, PidfdFlags::NONBLOCK) {
            Err(rustix::io::Errno::SRCH) => return Ok(None),
            other => readiness::watch(other?)?,
        };
        let vm = Arc::new(Vm::new(process.uid, grant, Arc::clone(&self.records)));
        vm.bandwidth.join(rate)?;
        self.vms
            .send_modify(|vms| drop(vms.insert(process.pid, Arc::clone(&vm))));

        let proxy = Arc::clone(self);
        let granted = Arc::clone(&vm);
        tokio::spawn(async move {
            // An error means that the runtime ends.
            let _ended = pidfd.readable().await;
            vm.set_link(None);
            proxy.vms.send_if_modified(|vms| {
                let is_current = vms
                    .get(&process.pid)
                    .is_some_and(|known| Arc::ptr_eq(known, &vm));
                is_current && vms.remove(&process.pid).is_some()
            });
        });
        Ok(Some(granted))
    }

    /// Counts one more connection, socket or query in `gauge`, which belongs to a VM and may reach `max`.
    pub fn admit<'a>(&'a self, gauge: &'a Gauge, max: u32) -> Result<[Slot<'a>; 2], Verdict> {
        let own = gauge.take(max).ok_or_else(|| {
            Verdict::refuse(format!(
                "more than {max} at once (fpagent run --egress-connections)"
            ))
        })?;

        let max_files = self.config.read().max_files;
        let shared = self.open.take(self.limit(max_files, GAUGES_OF_VM, gauge));
        let shared = shared.ok_or_else(|| {
            Verdict::refuse("the node is short of file descriptors: raise the agent's LimitNOFILE")
        })?;
        Ok([own, shared])
    }

    /// Counts one more UDP or ping socket of a VM.
    pub fn admit_socket<'a>(&'a self, vm: &'a Vm) -> Result<[Slot<'a>; 3], Verdict> {
        let [own, file] = self.admit(&vm.sockets, self.config().max_connections)?;
        let port = self.ports.take(self.limit(LOCAL_PORTS, 1, &vm.sockets));
        let port = port.ok_or_else(|| Verdict::refuse("the node is short of UDP ports"))?;
        Ok([own, file, port])
    }

    /// How many of `total` descriptors or ports may be in use for `gauge` to get another.
    ///
    /// Half go to the VMs that ask first. A quarter is divided equally, so that no VMs can take all. The rest is for
    /// links, for lookups, and for the host itself.
    fn limit(&self, total: u64, gauges_of_vm: u64, gauge: &Gauge) -> u32 {
        let gauges = gauges_of_vm * self.vms.borrow().len().max(1) as u64;
        let is_within_share = u64::from(gauge.get()) <= total / 4 / gauges;
        let quarters = if is_within_share { 3 } else { 2 };
        (total / 4 * quarters).try_into().unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vms_that_take_all_they_can_leave_descriptors_for_the_others() {
        let proxy = Proxy::default();
        *proxy.config.write() = Arc::new(Config {
            max_files: 1200,
            ..Config::default()
        });
        let new_vm = || Arc::new(Vm::new(0, Grant::default(), Arc::default()));
        let vms: BTreeMap<_, _> = (0..10).map(|pid| (pid, new_vm())).collect();
        proxy.vms.send_replace(vms.clone());

        let mut slots = Vec::new();
        for vm in vms.values() {
            for gauge in [&vm.streams, &vm.sockets, &vm.queries] {
                slots.extend(std::iter::from_fn(|| proxy.admit(gauge, 2048).ok()));
                assert!(gauge.get() >= 10);
            }
        }
        assert_eq!(vms[&0].streams.get(), 600);
        assert!(slots.len() <= 900);
    }

    #[test]
    fn the_sockets_of_all_vms_leave_ports_for_the_host() {
        let proxy = Proxy::default();
        *proxy.config.write() = Arc::new(Config {
            max_files: 1 << 20,
            max_connections: 2048,
            ..Config::default()
        });
        let new_vm = || Arc::new(Vm::new(0, Grant::default(), Arc::default()));
        let vms: BTreeMap<_, _> = (0..100).map(|pid| (pid, new_vm())).collect();
        proxy.vms.send_replace(vms.clone());

        let mut slots = Vec::new();
        for vm in vms.values() {
            slots.extend(std::iter::from_fn(|| proxy.admit_socket(vm).ok()));
            assert!(vm.sockets.get() >= 70);
        }
        assert!(slots.len() <= 21_174);
    }
}

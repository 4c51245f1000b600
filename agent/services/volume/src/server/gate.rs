//! Admits the connections of clients, and ends them.

use std::{collections::BTreeMap, io, net::Shutdown, os::unix::net::UnixStream, sync::Arc};

use parking_lot::{Condvar, Mutex};

use crate::control::{Identity, Incarnation, Refusal};

/// Each connection takes a thread. Read-only connections of the API count as one client, and its others as another.
const MAX_OF_API: usize = 512;
const MAX_OF_VM: usize = 8;

struct Peer {
    stream: Arc<UnixStream>,
    identity: Identity,
    is_read_only: bool,
    /// Known after the client's hello.
    mount: Option<u64>,
}

#[derive(Default)]
struct Peers {
    /// By a number that rises.
    connected: BTreeMap<u64, Peer>,
    admitted: u64,
    is_closed: bool,
}

#[derive(Default)]
pub struct Gate {
    peers: Mutex<Peers>,
    departure: Condvar,
}

/// Held for as long as a connection uses the volume.
pub struct Ticket<'a> {
    gate: &'a Gate,
    number: u64,
    pub identity: Identity,
}

impl Gate {
    pub fn admit(
        &self,
        stream: &Arc<UnixStream>,
        identity: Identity,
        is_read_only: bool,
    ) -> Result<Ticket<'_>, Refusal> {
        let mut peers = self.peers.lock();
        if peers.is_closed {
            return Err(Refusal::Frozen);
        }
        let limit = if identity == Identity::Api {
            MAX_OF_API
        } else {
            MAX_OF_VM
        };
        if peers
            .connected
            .values()
            .filter(|peer| peer.identity == identity)
            .filter(|peer| identity != Identity::Api || peer.is_read_only == is_read_only)
            .count()
            >= limit
        {
            return Err(Refusal::Failed(format!(
                "the volume has {limit} such connections; try again when one has ended"
            )));
        }

        peers.admitted += 1;
        let number = peers.admitted;
        peers.connected.insert(
            number,
            Peer {
                stream: Arc::clone(stream),
                identity: identity.clone(),
                is_read_only,
                mount: None,
            },
        );
        Ok(Ticket {
            gate: self,
            number,
            identity,
        })
    }

    pub fn connections(&self) -> usize {
        self.peers.lock().connected.len()
    }

    pub fn is_closed(&self) -> bool {
        self.peers.lock().is_closed
    }

    pub fn open(&self) {
        self.peers.lock().is_closed = false;
    }

    /// Refuses new connections, and returns when all others have ended.
    pub fn close(&self) {
        self.peers.lock().is_closed = true;
        self.disconnect(&|_, _| true);
    }

    pub fn disconnect_vms(&self, vms: &[Incarnation]) {
        self.disconnect(&|_, peer| matches!(&peer.identity, Identity::Vm(vm) if vms.contains(vm)));
    }

    fn disconnect(&self, is_chosen: &dyn Fn(u64, &Peer) -> bool) {
        let mut peers = self.peers.lock();
        let mut chosen = Vec::new();
        for (number, peer) in &peers.connected {
            if is_chosen(*number, peer) {
                let _already_closed = peer.stream.shutdown(Shutdown::Both);
                chosen.push(*number);
            }
        }
        self.departure.wait_while(&mut peers, |peers| {
            chosen
                .iter()
                .any(|number| peers.connected.contains_key(number))
        });
    }
}

impl Ticket<'_> {
    /// Ends the earlier connections of a VM's mount. Fails if it has a later one.
    pub fn claim_mount(&self, mount: u64) -> io::Result<()> {
        if self.identity == Identity::Api {
            return Ok(());
        }
        let is_rival = |peer: &Peer| peer.identity == self.identity && peer.mount == Some(mount);

        let mut peers = self.gate.peers.lock();
        if peers
            .connected
            .range(self.number..)
            .any(|(_, peer)| is_rival(peer))
        {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        peers
            .connected
            .entry(self.number)
            .and_modify(|peer| peer.mount = Some(mount));
        drop(peers);

        self.gate
            .disconnect(&|number, peer| number < self.number && is_rival(peer));
        Ok(())
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        self.gate.peers.lock().connected.remove(&self.number);
        self.gate.departure.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_cannot_take_the_connections_of_writers() {
        let gate = Gate::default();
        let stream = Arc::new(UnixStream::pair().unwrap().0);
        let _readers: Vec<_> = (0..MAX_OF_API)
            .map(|_| gate.admit(&stream, Identity::Api, true).unwrap())
            .collect();

        assert!(gate.admit(&stream, Identity::Api, true).is_err());
        assert!(gate.admit(&stream, Identity::Api, false).is_ok());
    }
}

//! Tests with real TLS handshakes over the loopback interface.

mod certificates;
mod join_tokens;
mod replacement;
mod unix_socket;

use std::{collections::BTreeSet, sync::Arc};

use futures::StreamExt as _;
use parking_lot::Mutex;
use rustls::{
    ClientConfig,
    time_provider::{DefaultTimeProvider, TimeProvider},
};
use tokio::{io::AsyncWriteExt as _, net::TcpListener, sync::mpsc, task::JoinHandle};
use tonic::transport::server::Connected as _;
use ulid::Ulid;

use super::{
    accept::{Peer, tls_incoming},
    client,
    connect::{ConnectError, Target, probe},
    own::OwnCertificate,
    server::{PeerRole, ServerTls, TokenLookup},
};
use crate::{
    authority::{Authority, Credentials, save_certificate},
    identity::{Identity, LocalNode},
    token::JoinToken,
};

/// The hashes of the valid join tokens.
#[derive(Debug, Default)]
struct Tokens(Mutex<BTreeSet<[u8; 32]>>);

impl TokenLookup for Tokens {
    fn is_valid(&self, key_hash: &[u8; 32]) -> bool {
        self.0.lock().contains(key_hash)
    }
}

/// Creates a node with a certificate of `authority`.
fn local_node(cluster: Ulid, authority: Authority, id: u64) -> LocalNode {
    let credentials = authority.issue_node(id, "host-a").unwrap();
    let address = "127.0.0.1:1".to_owned();
    let (name, members) = ("host-a".to_owned(), Vec::new());
    let identity = Identity {
        cluster,
        incarnation: cluster,
        node: id,
        name,
        listen: address.clone(),
        advertise: address,
        members,
    };
    LocalNode {
        identity,
        authority,
        credentials,
        replacement: None,
    }
}

/// A node that sends "hello" to each accepted client, and reports its peer.
struct Server {
    node: LocalNode,
    own: Arc<OwnCertificate>,
    tokens: Arc<Tokens>,
    address: String,
    peers: mpsc::Receiver<Peer>,
    task: JoinHandle<()>,
}

impl Drop for Server {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn clock() -> Arc<dyn TimeProvider> {
    Arc::new(DefaultTimeProvider)
}

impl Server {
    async fn start() -> Self {
        Self::start_with(Authority::create(Ulid::from_parts(1, 1)).unwrap()).await
    }

    async fn start_with(authority: Authority) -> Self {
        let node = local_node(authority.cluster(), authority, 1);
        let tokens = Arc::new(Tokens::default());
        let own = OwnCertificate::new(&node).unwrap();
        let tls = ServerTls::new(&node, own.clone(), tokens.clone(), clock()).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (seen, peers) = mpsc::channel(16);
        let task = tokio::spawn(async move {
            let mut incoming = std::pin::pin!(tls_incoming(listener, tls, |_, _| {}));
            while let Some(connection) = incoming.next().await {
                let mut connection = connection.unwrap();
                seen.send(connection.connect_info()).await.unwrap();
                // The client may already have disconnected.
                let _ = connection.write_all(b"hello").await;
                let _ = connection.shutdown().await;
            }
        });
        Self {
            node,
            own,
            tokens,
            address,
            peers,
            task,
        }
    }

    /// Checks that the server accepts a client with this configuration.
    async fn probe(
        &self,
        server_name: &str,
        config: Arc<ClientConfig>,
    ) -> Result<(), ConnectError> {
        let (address, server_name) = (self.address.clone(), server_name.to_owned());
        probe(&Target::Tls {
            address,
            server_name,
            config,
        })
        .await
    }

    /// Creates a join token for the server. It is not valid yet.
    fn token(&self) -> JoinToken {
        let fingerprint = self.node.authority.fingerprint();
        JoinToken::generate(
            Ulid::from_parts(5, 5),
            fingerprint,
            std::slice::from_ref(&self.address),
        )
        .unwrap()
    }

    /// Returns the role of the next accepted client.
    async fn next_role(&mut self) -> PeerRole {
        self.peers.recv().await.unwrap().role
    }
}

/// Returns the configuration of a client with this certificate.
fn user_config(authority: &Authority, own: &Credentials) -> Arc<ClientConfig> {
    let folder = tempfile::tempdir().unwrap();
    save_certificate(authority.certificate(), &folder.path().join("ca.pem")).unwrap();
    own.save(
        &folder.path().join("cert.pem"),
        &folder.path().join("key.pem"),
    )
    .unwrap();
    client::for_user(folder.path()).unwrap()
}

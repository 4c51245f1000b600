//! Connections while the cluster's authority is replaced.

use std::sync::Arc;

use domain::{Replacement, ReplacementPhase};
use rustls::ClientConfig;
use ulid::Ulid;

use super::{Server, clock, local_node, user_config};
use crate::{
    authority::{Authority, Credentials, key_hash},
    replacement::{Known, Standing},
    test_util::replaced,
    tls::{
        AGENT_SERVER_NAME, ALPN_HTTP2, client, connect::ConnectError, node_server_name,
        own::OwnCertificate, provider, server::PeerRole,
    },
};

impl Server {
    /// Updates the server to this replacement, and gives it a certificate of the new authority.
    fn renew(&self, known: &Known, new: &Authority) {
        let certificate = new
            .sign_node_again(1, "host-a", &self.node.credentials)
            .unwrap();
        let renewed = Credentials {
            certificate,
            key: self.node.credentials.key.clone_key(),
        };
        let trusted = &self.own.trusted;
        trusted.set(new.certificate(), known.clone()).unwrap();
        self.own
            .set_under(&renewed, new.certificate().clone())
            .unwrap();
    }
}

#[tokio::test]
async fn both_authorities_are_trusted_during_a_replacement() {
    let mut server = Server::start().await;
    let old = Authority::from_der(
        server.node.identity.cluster,
        server.node.authority.certificate(),
        &server.node.authority.key_der(),
    )
    .unwrap();
    let ann = user_config(&old, &old.issue_admin("ann").unwrap());
    let token = server.token();
    let key_hash = token.key_hash().unwrap();
    server.tokens.0.lock().insert(key_hash);
    let joiner = client::for_joiner(&token).unwrap();
    let away = local_node(old.cluster(), old, 2);
    let away = client::for_node(OwnCertificate::new(&away).unwrap(), clock()).unwrap();

    let old = &server.node.authority;
    let of_old = old.fingerprint();
    let (known, new) = replaced(old, ReplacementPhase::Renewing, false, &[]);
    server.renew(&known, &new);
    let bob = user_config(&new, &new.issue_admin("bob").unwrap());
    for config in [&ann, &bob] {
        let probed = server.probe(AGENT_SERVER_NAME, config.clone()).await;
        probed.unwrap();
        assert!(matches!(server.next_role().await, PeerRole::User(_)));
    }
    server
        .probe(AGENT_SERVER_NAME, joiner.clone())
        .await
        .unwrap();
    assert_eq!(server.next_role().await, PeerRole::Joiner { key_hash });
    server
        .probe(&node_server_name(1), away.clone())
        .await
        .unwrap();
    let peer = server.peers.recv().await.unwrap();
    assert_eq!(peer.role, PeerRole::Node(2));
    assert_eq!(peer.shown.unwrap().authority, of_old);

    // After the replacement, a peer with a certificate of the old authority is accepted, to be told so. A join token
    // with the old authority's fingerprint no longer works.
    let finished = Replacement {
        phase: ReplacementPhase::Finished,
        finished_at: Some(9),
        ..Replacement::clone(&known.replacement)
    };
    let finished = Known {
        replacement: Arc::new(finished),
        ..known
    };
    server.renew(&finished, &new);
    server.probe(&node_server_name(1), away).await.unwrap();
    let peer = server.peers.recv().await.unwrap();
    let standing = finished.standing(&peer.shown.unwrap(), Some(2));
    assert_ne!(standing, Standing::Good);
    let error = server.probe(AGENT_SERVER_NAME, joiner).await.unwrap_err();
    assert!(matches!(error, ConnectError::Untrusted { .. }), "{error:?}");
    server.probe(AGENT_SERVER_NAME, bob).await.unwrap();
}

#[tokio::test]
async fn an_expired_authority_is_trusted_and_can_be_replaced() {
    let mut server =
        Server::start_with(Authority::create_ended(Ulid::from_parts(1, 1)).unwrap()).await;
    let old = &server.node.authority;
    let ann = user_config(old, &old.issue_admin("ann").unwrap());
    let (known, new) = replaced(old, ReplacementPhase::Renewing, false, &[]);
    server.probe(AGENT_SERVER_NAME, ann.clone()).await.unwrap();
    assert!(matches!(server.next_role().await, PeerRole::User(_)));
    server.renew(&known, &new);
    let bob = user_config(&new, &new.issue_admin("bob").unwrap());
    for config in [ann, bob] {
        server.probe(AGENT_SERVER_NAME, config).await.unwrap();
        assert!(matches!(server.next_role().await, PeerRole::User(_)));
    }
}

#[tokio::test]
async fn a_compromised_key_cannot_impersonate_a_known_node() {
    let server = Server::start().await;
    let old = &server.node.authority;
    let real = key_hash(&server.node.credentials.certificate).unwrap();
    let caller = |keys: &[(u64, [u8; 32])]| {
        let (known, new) = replaced(old, ReplacementPhase::Renewing, true, keys);
        let mut caller = local_node(old.cluster(), new, 2);
        caller.replacement = Some(known);
        client::for_node(OwnCertificate::new(&caller).unwrap(), clock()).unwrap()
    };
    // The server's certificate was signed with the compromised key, but the caller knows the hash of the server's own
    // key.
    let name = node_server_name(1);
    server.own.set(&server.node.credentials).unwrap();
    let error = server
        .probe(&name, caller(&[(1, [1; 32])]))
        .await
        .unwrap_err();
    assert!(matches!(error, ConnectError::Untrusted { .. }), "{error:?}");
    server.probe(&name, caller(&[(1, real)])).await.unwrap();
}

/// With the compromised key, an attacker can sign his own authority, and add the new authority's certificate to the
/// chain.
#[tokio::test]
async fn a_chain_through_a_compromised_authority_is_recognized() {
    let mut server = Server::start().await;
    let old = &server.node.authority;
    let (known, new) = replaced(old, ReplacementPhase::Renewing, true, &[]);
    server.renew(&known, &new);
    let (evil, cross) = old.successor().unwrap();
    let admin = evil.issue_admin("eve").unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(new.certificate().clone()).unwrap();
    let chain = vec![admin.certificate, new.certificate().clone(), cross];
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, admin.key)
        .unwrap();
    config.alpn_protocols = vec![ALPN_HTTP2.to_vec()];
    let probed = server.probe(AGENT_SERVER_NAME, Arc::new(config)).await;
    probed.unwrap();
    let peer = server.peers.recv().await.unwrap();
    let standing = known.standing(&peer.shown.unwrap(), None);
    assert_eq!(standing, Standing::Compromised);
}

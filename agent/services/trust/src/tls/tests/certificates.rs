//! Connections with the certificate of a user or a node, and without a certificate.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use domain::Role;
use rustls::ClientConfig;
use ulid::Ulid;

use super::{Server, clock, local_node, user_config};
use crate::{
    authority::{Authority, Credentials},
    tls::{
        AGENT_SERVER_NAME, ALPN_HTTP2, client, connect::ConnectError, node_server_name,
        own::OwnCertificate, provider, server::PeerRole,
    },
};

#[tokio::test]
async fn an_administrator_is_accepted() {
    let mut server = Server::start().await;
    let config = user_config(
        &server.node.authority,
        &server.node.authority.issue_admin("ann").unwrap(),
    );
    server.probe(AGENT_SERVER_NAME, config).await.unwrap();
    let role = server.next_role().await;
    assert!(
        matches!(&role, PeerRole::User(user) if user.name == "ann" && user.owner == "ann" && user.role == Role::Admin),
        "{role:?}"
    );
}

#[tokio::test]
async fn a_node_connects_only_to_the_node_that_it_names() {
    let mut server = Server::start().await;
    let own = Authority::from_der(
        server.node.identity.cluster,
        server.node.authority.certificate(),
        &server.node.authority.key_der(),
    );
    let peer = local_node(server.node.identity.cluster, own.unwrap(), 2);
    let config = client::for_node(OwnCertificate::new(&peer).unwrap(), clock()).unwrap();
    server
        .probe(&node_server_name(1), config.clone())
        .await
        .unwrap();
    assert_eq!(server.next_role().await, PeerRole::Node(2));
    let error = server
        .probe(&node_server_name(3), config)
        .await
        .unwrap_err();
    assert!(matches!(error, ConnectError::Untrusted { .. }), "{error:?}");
}

#[tokio::test]
async fn server_and_client_use_a_renewed_certificate_at_once() {
    let mut server = Server::start().await;
    let authority = &server.node.authority;
    let own = Authority::from_der(
        server.node.identity.cluster,
        authority.certificate(),
        &authority.key_der(),
    );
    let peer = local_node(server.node.identity.cluster, own.unwrap(), 2);
    let shown = OwnCertificate::new(&peer).unwrap();
    let config = client::for_node(shown.clone(), clock()).unwrap();
    let name = node_server_name(1);
    let yesterday = SystemTime::now() - Duration::from_secs(24 * 3600);
    let expired = |id, own: &Credentials| Credentials {
        certificate: authority
            .sign_node_until(id, "host-a", own, yesterday)
            .unwrap(),
        key: own.key.clone_key(),
    };
    // Both sides refuse an expired certificate.
    server
        .own
        .set(&expired(1, &server.node.credentials))
        .unwrap();
    let error = server.probe(&name, config.clone()).await.unwrap_err();
    assert!(matches!(error, ConnectError::Untrusted { .. }), "{error:?}");
    server.own.set(&server.node.credentials).unwrap();
    shown.set(&expired(2, &peer.credentials)).unwrap();
    let error = server.probe(&name, config.clone()).await.unwrap_err();
    assert!(matches!(error, ConnectError::Refused { .. }), "{error:?}");
    assert!(server.peers.try_recv().is_err());
    shown.set(&peer.credentials).unwrap();
    server.probe(&name, config).await.unwrap();
    assert_eq!(server.next_role().await, PeerRole::Node(2));
}

#[tokio::test]
async fn a_client_without_a_certificate_is_refused() {
    let mut server = Server::start().await;
    let mut roots = rustls::RootCertStore::empty();
    roots
        .add(server.node.authority.certificate().clone())
        .unwrap();
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![ALPN_HTTP2.to_vec()];
    let error = server
        .probe(AGENT_SERVER_NAME, Arc::new(config))
        .await
        .unwrap_err();
    assert!(matches!(error, ConnectError::Refused { .. }), "{error:?}");
    assert!(server.peers.try_recv().is_err());
}

#[tokio::test]
async fn another_authority_is_refused_by_both_sides() {
    let mut server = Server::start().await;
    // This authority uses the id of the same cluster. Only the signature counts.
    let other = Authority::create(server.node.identity.cluster).unwrap();
    let admin = other.issue_admin("ann").unwrap();
    let error = server
        .probe(
            AGENT_SERVER_NAME,
            user_config(&server.node.authority, &admin),
        )
        .await
        .unwrap_err();
    assert!(matches!(error, ConnectError::Refused { .. }), "{error:?}");
    let error = server
        .probe(AGENT_SERVER_NAME, user_config(&other, &admin))
        .await
        .unwrap_err();
    assert!(matches!(error, ConnectError::Untrusted { .. }), "{error:?}");
    assert!(server.peers.try_recv().is_err());
}

#[tokio::test]
async fn a_certificate_for_another_cluster_is_refused() {
    let mut server = Server::start().await;
    let (certificate, key) = (
        server.node.authority.certificate().clone(),
        server.node.authority.key_der(),
    );
    let misnamed = Authority::from_der(Ulid::from_parts(2, 2), &certificate, &key).unwrap();
    let config = user_config(
        &server.node.authority,
        &misnamed.issue_admin("ann").unwrap(),
    );
    assert!(server.probe(AGENT_SERVER_NAME, config).await.is_err());
    assert!(server.peers.try_recv().is_err());
}

#[tokio::test]
async fn a_silent_connection_does_not_block_others() {
    let mut server = Server::start().await;
    let _silent = tokio::net::TcpStream::connect(&server.address)
        .await
        .unwrap();
    let config = user_config(
        &server.node.authority,
        &server.node.authority.issue_admin("ann").unwrap(),
    );
    server.probe(AGENT_SERVER_NAME, config).await.unwrap();
    let role = server.next_role().await;
    assert!(
        matches!(&role, PeerRole::User(user) if user.name == "ann" && user.owner == "ann" && user.role == Role::Admin),
        "{role:?}"
    );
}

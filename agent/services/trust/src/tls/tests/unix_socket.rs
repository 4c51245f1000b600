//! Connections over the local Unix socket.

use futures::StreamExt as _;
use tonic::transport::server::Connected as _;

use crate::tls::{
    accept::{Peer, bind_unix, unix_incoming},
    connect::{ConnectError, Target, probe},
    server::PeerRole,
};

#[tokio::test]
async fn the_socket_is_private_and_replaces_a_dead_agents_socket() {
    use std::os::unix::fs::PermissionsExt as _;
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("run/agent.sock");
    drop(bind_unix(&path).unwrap());
    let listener = bind_unix(&path).unwrap();
    assert_eq!(
        std::fs::metadata(&path).unwrap().permissions().mode() & 0o777,
        0o600
    );
    assert_eq!(
        bind_unix(&path).unwrap_err().kind(),
        std::io::ErrorKind::AddrInUse
    );
    let mut incoming = std::pin::pin!(unix_incoming(listener));
    // The probe in `bind_unix` above was a connection, too.
    incoming.next().await.unwrap().unwrap();
    let target = Target::Unix(path);
    let (connected, accepted) = tokio::join!(probe(&target), incoming.next());
    connected.unwrap();
    assert_eq!(
        accepted.unwrap().unwrap().connect_info(),
        Peer {
            role: PeerRole::Local,
            shown: None,
            address: None
        }
    );
}

#[tokio::test]
async fn an_agent_without_a_socket_is_unreachable() {
    let error = probe(&Target::Unix("/nonexistent/agent.sock".into()))
        .await
        .unwrap_err();
    assert!(
        matches!(error, ConnectError::Unreachable { .. }),
        "{error:?}"
    );
    assert_eq!(
        error.to_string(),
        "cannot connect to unix:///nonexistent/agent.sock"
    );
}

//! Connections with a join token.

use ulid::Ulid;

use super::Server;
use crate::{
    authority::Authority,
    tls::{AGENT_SERVER_NAME, client, connect::ConnectError, server::PeerRole},
    token::JoinToken,
};

#[tokio::test]
async fn a_token_admits_a_joiner_only_while_it_is_valid() {
    let mut server = Server::start().await;
    let token = server.token();
    let key_hash = token.key_hash().unwrap();
    let config = client::for_joiner(&token).unwrap();
    let error = server
        .probe(AGENT_SERVER_NAME, config.clone())
        .await
        .unwrap_err();
    assert!(
        matches!(error, ConnectError::Refused { .. }),
        "unknown: {error:?}"
    );
    server.tokens.0.lock().insert(key_hash);
    server
        .probe(AGENT_SERVER_NAME, config.clone())
        .await
        .unwrap();
    assert_eq!(server.next_role().await, PeerRole::Joiner { key_hash });
    server.tokens.0.lock().clear();
    let error = server.probe(AGENT_SERVER_NAME, config).await.unwrap_err();
    assert!(
        matches!(error, ConnectError::Refused { .. }),
        "used up: {error:?}"
    );
    assert!(server.peers.try_recv().is_err());
}

#[tokio::test]
async fn a_joiner_trusts_only_the_authority_in_its_token() {
    let server = Server::start().await;
    let (addresses, other) = (
        [server.address.clone()],
        Authority::create(server.node.identity.cluster).unwrap(),
    );
    let token =
        JoinToken::generate(Ulid::from_parts(5, 5), other.fingerprint(), &addresses).unwrap();
    server.tokens.0.lock().insert(token.key_hash().unwrap());
    let error = server
        .probe(AGENT_SERVER_NAME, client::for_joiner(&token).unwrap())
        .await
        .unwrap_err();
    assert!(matches!(error, ConnectError::Untrusted { .. }), "{error:?}");
}

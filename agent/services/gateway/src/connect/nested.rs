//! A client's whole HTTP/2 connection inside a WebSocket, which passes proxies that cannot carry gRPC. `client::gateway`
//! is the other end.

use hyper::{
    StatusCode, header,
    upgrade::{self, OnUpgrade},
};

use super::socket::handshake;
use crate::{
    admission::Unauthenticated,
    answer::{self, Answer},
    body::{self, Request},
};

/// An extension of an answer: asks the server to serve the connection inside this WebSocket.
#[derive(Clone)]
pub struct Nested(pub OnUpgrade);

/// The key only opens the WebSocket. Each request inside is admitted by itself.
pub async fn accept(unauthenticated: Unauthenticated<'_>, mut request: Request) -> Answer {
    let headers = request.headers();
    let is_upgrade = body::header(headers, "upgrade").eq_ignore_ascii_case("websocket")
        && body::header(headers, "connection")
            .to_ascii_lowercase()
            .contains("upgrade");
    if !is_upgrade {
        let mut refusal = answer::problem(
            StatusCode::UPGRADE_REQUIRED,
            "this path takes only WebSockets",
        );
        answer::set(&mut refusal, header::UPGRADE, "websocket");
        return refusal;
    }

    let admitted = unauthenticated.to_api(headers).await;
    match admitted.and_then(|_| handshake(body::header(headers, "sec-websocket-key"))) {
        Ok(mut accepted) => {
            accepted
                .extensions_mut()
                .insert(Nested(upgrade::on(&mut request)));
            accepted
        }
        Err(status) => answer::failure(&status),
    }
}

//! Asks for the WebSocket, and explains any other answer: it may come from the gateway or from a proxy before it.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use http_body_util::{BodyExt as _, Limited};
use hyper::{Request, StatusCode, header};
use serde::Deserialize;
use tokio_tungstenite::tungstenite::protocol::Role;
use ulid::Ulid;

use super::{
    dial::{DialError, Stream, exchange},
    url::GatewayUrl,
    websocket::{self, ByteStream},
};

/// Bytes of a refusal that are read.
const MAX_BODY: usize = 16 << 10;

const PASS_WEBSOCKETS: &str = "a proxy on the way must pass WebSockets. In nginx, add `proxy_http_version 1.1; \
    proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection upgrade;`";

/// An error of a gateway.
#[derive(Deserialize)]
struct Problem {
    message: String,
}

pub(super) async fn open_websocket(
    stream: Box<dyn Stream>,
    url: &GatewayUrl,
    key: &str,
) -> Result<ByteStream, DialError> {
    let request = Request::get(format!("{}{}", url.path, websocket::PATH))
        .header(header::HOST, url.authority())
        .header(
            header::USER_AGENT,
            concat!("fpagent/", env!("CARGO_PKG_VERSION")),
        )
        .header(header::AUTHORIZATION, format!("Bearer {key}"))
        .header(header::CONNECTION, "upgrade")
        .header(header::UPGRADE, "websocket")
        .header(header::SEC_WEBSOCKET_VERSION, "13")
        .header(header::SEC_WEBSOCKET_PROTOCOL, websocket::PROTOCOL)
        .header(
            header::SEC_WEBSOCKET_KEY,
            BASE64_STANDARD.encode(Ulid::generate().to_bytes()),
        );
    let answer = exchange(stream, request).await?;

    let status = answer.status();
    if status == StatusCode::SWITCHING_PROTOCOLS {
        return Ok(websocket::bytes(hyper::upgrade::on(answer).await?, Role::Client).await);
    }
    let location = answer
        .headers()
        .get(header::LOCATION)
        .and_then(|value| value.to_str().ok());
    if let Some(location) = location {
        let target = location
            .split('?')
            .next()
            .unwrap_or_default()
            .trim_end_matches(websocket::PATH);
        let hint = "use that address if it is the gateway's; a proxy must let API keys pass without its own sign-in";
        return Err(DialError::refused(
            format!("it redirects to {target}"),
            hint,
        ));
    }

    let body = Limited::new(answer.into_body(), MAX_BODY).collect().await;
    let problem = body
        .ok()
        .and_then(|body| serde_json::from_slice(&body.to_bytes()).ok());
    Err(explain(status, problem))
}

fn explain(status: StatusCode, problem: Option<Problem>) -> DialError {
    let answered = format!("it answered {status}");
    match (status, problem) {
        (StatusCode::UNAUTHORIZED, Some(Problem { message })) => DialError::refused(
            message,
            "get a key from `fpagent key create`, and save it with `fpagent login`",
        ),
        (StatusCode::UPGRADE_REQUIRED, _) => {
            DialError::refused("the request has lost its header Upgrade", PASS_WEBSOCKETS)
        }
        _ if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS => {
            DialError::Unavailable(status)
        }
        (StatusCode::UNAUTHORIZED, None) => DialError::refused(
            answered,
            "a proxy must let API keys pass without its own sign-in",
        ),
        (StatusCode::BAD_REQUEST, None) => DialError::refused(
            answered,
            "if the port has TLS, write https://; otherwise let the proxy on the way pass WebSockets",
        ),
        (StatusCode::FORBIDDEN | StatusCode::METHOD_NOT_ALLOWED, None) => {
            DialError::refused(answered, PASS_WEBSOCKETS)
        }
        _ => DialError::refused(
            answered,
            "check that this is the address of a gateway, of version 0.7 or newer",
        ),
    }
}

//! Recognizes TLS and HTTP by the first bytes that a client sends, and finds the name of the host in them.

use domain::egress::host_name;
use rustls::server::Acceptor;

/// The first byte of a TLS handshake.
const HANDSHAKE: u8 = 22;
/// An opening that is not complete after this many bytes counts as another protocol.
pub const MAX_BYTES: usize = 64 << 10;
/// Maximum number of headers of a message in HTTP/1.
pub const MAX_HEADERS: usize = 1024;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Opening {
    /// A `ClientHello`, with the server's name and the protocols that the client offers (ALPN).
    Tls {
        name: Option<String>,
        protocols: Vec<Vec<u8>>,
    },
    /// A request of HTTP/1. Each request has a name of its own.
    Http {
        name: Option<String>,
        is_websocket: bool,
    },
    Other,
}

/// Returns `None` if more bytes are needed.
pub fn parse(bytes: &[u8]) -> Option<Opening> {
    let opening = match bytes.first()? {
        &HANDSHAKE => tls(bytes),
        _ => http(bytes),
    };
    opening.or((bytes.len() >= MAX_BYTES).then_some(Opening::Other))
}

fn tls(mut bytes: &[u8]) -> Option<Opening> {
    let mut acceptor = Acceptor::default();
    while !bytes.is_empty() {
        let Ok(1..) = acceptor.read_tls(&mut bytes) else {
            return Some(Opening::Other);
        };
        match acceptor.accept() {
            Ok(Some(accepted)) => {
                let hello = accepted.client_hello();
                return Some(Opening::Tls {
                    name: hello.server_name().and_then(host_name),
                    protocols: hello
                        .alpn()
                        .into_iter()
                        .flatten()
                        .map(<[u8]>::to_vec)
                        .collect(),
                });
            }
            Ok(None) => {}
            Err(_) => return Some(Opening::Other),
        }
    }
    None
}

fn http(bytes: &[u8]) -> Option<Opening> {
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut request = httparse::Request::new(&mut headers);
    match request.parse(bytes) {
        Ok(httparse::Status::Complete(_)) => {
            let upgrade = header(&request, "upgrade").unwrap_or_default();
            Some(Opening::Http {
                name: header(&request, "host").and_then(name_in),
                is_websocket: upgrade.eq_ignore_ascii_case(b"websocket"),
            })
        }
        Ok(httparse::Status::Partial) => None,
        Err(_) => Some(Opening::Other),
    }
}

fn header<'a>(request: &httparse::Request<'_, 'a>, name: &str) -> Option<&'a [u8]> {
    let found = request
        .headers
        .iter()
        .find(|header| header.name.eq_ignore_ascii_case(name))?;
    Some(found.value)
}

/// The name in `HOST` or `HOST:PORT`.
pub fn name_in(authority: &[u8]) -> Option<String> {
    let authority = str::from_utf8(authority).ok()?;
    let (name, port) = authority.split_once(':').unwrap_or((authority, ""));
    if !port.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    host_name(name)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;

    use super::*;

    fn hello(name: &'static str) -> Vec<u8> {
        let config = crate::tls::client_config(rustls::RootCertStore::empty()).unwrap();
        let mut client =
            rustls::ClientConnection::new(Arc::new(config), name.try_into().unwrap()).unwrap();
        let mut bytes = Vec::new();
        client.write_tls(&mut bytes).unwrap();
        bytes
    }

    #[test]
    fn a_name_is_found_only_in_a_whole_opening() {
        let name = Some("a.example".to_owned());
        let request = b"GET / HTTP/1.1\r\nhOst: A.example:80\r\n\r\n".to_vec();
        let tls = Opening::Tls {
            name: name.clone(),
            protocols: Vec::new(),
        };
        for (bytes, opening) in [
            (hello("A.example"), tls),
            (
                request,
                Opening::Http {
                    name,
                    is_websocket: false,
                },
            ),
        ] {
            assert_eq!(parse(&bytes), Some(opening));
            assert!((0..bytes.len()).all(|length| parse(&bytes[..length]).is_none()));
        }
        assert_eq!(parse(b"SSH-2.0-OpenSSH_9.2\r\n"), Some(Opening::Other));
        assert_eq!(name_in(b"a.example:80@b.example"), None);
        assert_eq!(name_in(b"192.0.2.7"), None);
    }

    proptest! {
        #[test]
        fn a_damaged_hello_has_a_valid_name_or_none(changes in prop::collection::vec((0..200_usize, any::<u8>()), 1..4)) {
            let mut bytes = hello("a.example");
            for (at, byte) in changes {
                bytes[at] = byte;
            }
            if let Some(Opening::Tls { name: Some(name), .. }) = parse(&bytes) {
                prop_assert_eq!(host_name(&name), Some(name));
            }
        }
    }
}

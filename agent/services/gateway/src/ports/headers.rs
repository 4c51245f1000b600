//! Rewrites the heads of requests and answers that pass the proxy.

use std::net::IpAddr;

use hyper::{
    HeaderMap, Method, Request, Uri, Version,
    header::{self, HeaderValue},
};
use tonic::Status;

use crate::{
    body::{authority, basic, invalid},
    secret::is_credential,
};

/// Headers about a single connection: RFC 9110, section 7.6.1.
const HOP: [&str; 8] = [
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
];
/// Headers that can hold the gateway's keys and tokens. Other values in them are meant for the guest.
const CREDENTIALS: [&str; 4] = [
    "authorization",
    "e2b-traffic-access-token",
    "x-access-token",
    "x-api-key",
];

pub fn remove_hop(headers: &mut HeaderMap) {
    let named = headers
        .get_all(header::CONNECTION)
        .iter()
        .flat_map(HeaderValue::to_str);
    let named: Vec<String> = named
        .flat_map(|list| list.split(','))
        .map(|name| name.trim().to_owned())
        .collect();
    if headers.contains_key(header::TRANSFER_ENCODING) {
        headers.remove(header::CONTENT_LENGTH);
    }
    for name in named.iter().map(String::as_str).chain(HOP) {
        headers.remove(name);
    }
}

/// Turns a request into one of HTTP/1.1 without the gateway's credentials.
pub fn for_guest<B>(request: &mut Request<B>, from: IpAddr, scheme: &str) -> Result<(), Status> {
    if request.method() == Method::CONNECT {
        return Err(Status::unimplemented(
            "CONNECT is not supported: use `fpagent forward`",
        ));
    }

    let host = authority(request).ok_or_else(|| invalid("the header Host is missing"))?;
    *request.uri_mut() = request
        .uri()
        .path_and_query()
        .cloned()
        .map_or_else(Uri::default, Uri::from);
    *request.version_mut() = Version::HTTP_11;

    let headers = request.headers_mut();
    let upgrade = headers
        .get(header::UPGRADE)
        .filter(|to| *to != "h2c")
        .cloned();
    remove_hop(headers);
    remove_credentials(headers);
    if let Some(upgrade) = upgrade {
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(header::UPGRADE, upgrade);
    }
    join_cookies(headers)?;

    headers.remove(header::FORWARDED);
    for (name, value) in [
        ("host", host.as_str()),
        ("x-forwarded-host", host.as_str()),
        ("x-forwarded-for", &from.to_string()),
        ("x-forwarded-proto", scheme),
    ] {
        headers.insert(name, value.parse().map_err(invalid)?);
    }
    Ok(())
}

/// HTTP/2 sends each cookie in a header of its own.
fn join_cookies(headers: &mut HeaderMap) -> Result<(), Status> {
    let cookies: Vec<_> = headers
        .get_all(header::COOKIE)
        .iter()
        .map(HeaderValue::as_bytes)
        .collect();
    if cookies.len() > 1 {
        let joined = HeaderValue::from_bytes(&cookies.join(&b"; "[..])).map_err(invalid)?;
        headers.insert(header::COOKIE, joined);
    }
    Ok(())
}

fn remove_credentials(headers: &mut HeaderMap) {
    if basic(headers).is_some_and(|(user, password)| has_key(&user) || has_key(&password)) {
        headers.remove(header::AUTHORIZATION);
    }
    for name in CREDENTIALS {
        if headers
            .get_all(name)
            .iter()
            .flat_map(HeaderValue::to_str)
            .any(has_key)
        {
            headers.remove(name);
        }
    }
}

fn has_key(text: &str) -> bool {
    text.split_whitespace().any(is_credential)
}

//! Serves the files of the web console. `npm run build` in agent/services/console makes them.

use async_compression::tokio::bufread::GzipEncoder;
use bytes::Bytes;
use hyper::{
    Method, StatusCode,
    header::{self, HeaderName},
};
use tokio::sync::OnceCell;

use crate::{
    answer::{self, Answer},
    body::{self, Request},
};

/// A guest's page may be on the same site. It must get no frame, window or process in common with the console. The
/// terminal's library needs inline styles.
const ISOLATION: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; img-src 'self'; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'; trusted-types 'none'",
    ),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("origin-agent-cluster", "?1"),
    ("referrer-policy", "same-origin"),
];

struct Asset {
    name: &'static str,
    kind: &'static str,
    content: &'static [u8],
    compressed: OnceCell<Bytes>,
}

macro_rules! asset {
    ($name:literal, $kind:literal) => {
        Asset {
            name: $name,
            kind: concat!($kind, "; charset=utf-8"),
            content: include_bytes!(concat!("../../console/dist/", $name)),
            compressed: OnceCell::const_new(),
        }
    };
}

static ASSETS: [Asset; 7] = [
    asset!("index.html", "text/html"),
    asset!("main.js", "text/javascript"),
    asset!("xterm.js", "text/javascript"),
    asset!("novnc.js", "text/javascript"),
    asset!("main.css", "text/css"),
    asset!("icon.svg", "image/svg+xml"),
    asset!("licenses.txt", "text/plain"),
];

pub fn has(path: &str) -> bool {
    path == "/" || path.starts_with("/console/")
}

pub async fn answer(request: &Request) -> Answer {
    let name = request
        .uri()
        .path()
        .strip_prefix("/console/")
        .unwrap_or("index.html");
    let found = ASSETS.iter().find(|asset| asset.name == name);
    let (Some(asset), &Method::GET | &Method::HEAD) = (found, request.method()) else {
        return answer::problem(StatusCode::NOT_FOUND, "the web console is at GET /");
    };

    let mut answer = answer::whole(StatusCode::OK, asset.kind, asset.content);
    if body::header(request.headers(), "accept-encoding")
        .split(',')
        .any(|encoding| encoding.trim() == "gzip")
    {
        match asset
            .compressed
            .get_or_try_init(|| body::message(GzipEncoder::new(asset.content)))
            .await
        {
            Ok(bytes) => answer = answer::whole(StatusCode::OK, asset.kind, bytes.clone()),
            Err(status) => return answer::failure(&status),
        }
        answer::set(&mut answer, header::CONTENT_ENCODING, "gzip");
    }

    // After an upgrade, a browser must not combine old and new files.
    answer::set(&mut answer, header::CACHE_CONTROL, "no-store");
    for (name, value) in ISOLATION {
        answer::set(&mut answer, HeaderName::from_static(name), value);
    }
    answer
}

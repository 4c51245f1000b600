//! Tests with a small server that has the peculiarities of some S3 services.

use std::{
    collections::BTreeMap,
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    net::{TcpListener, TcpStream},
    sync::Arc,
    thread,
};

use domain::{BucketLocation, BucketSettings, ClusterId};
use parking_lot::Mutex;

use super::KEY;
use crate::{BucketError, Credentials, Key, Objects, Secrets};

/// Returns the status and the body with which the service refuses a request with this head, in lower case. The
/// flag says whether the request reads an object that does not exist.
type Rule = fn(&str, bool) -> Option<(u16, &'static str)>;
type Stored = Arc<Mutex<BTreeMap<String, Vec<u8>>>>;

/// Serves one request. Listings are always empty.
fn answer(stream: &TcpStream, rule: Rule, stored: &Stored) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    while reader.read_line(&mut head)? > 2 {}
    let head = head.to_lowercase();
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut content = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut content)?;

    let path = head.split(' ').nth(1).unwrap_or_default().to_owned();
    let mut stored = stored.lock();
    let is_missing = head.starts_with("get") && !path.contains('?') && !stored.contains_key(&path);
    let (status, body) = match rule(&head, is_missing) {
        Some((status, body)) => (status, body.into()),
        None if is_missing => (404, Vec::new()),
        None if head.starts_with("put") => {
            stored.insert(path, content);
            (200, Vec::new())
        }
        None if path.contains('?') => (200, "<ListBucketResult></ListBucketResult>".into()),
        None => (200, stored[&path].clone()),
    };

    let headers =
        "etag: \"1\"\r\nlast-modified: Thu, 01 Jan 2026 00:00:00 GMT\r\nconnection: close";
    let head = format!(
        "HTTP/1.1 {status} X\r\n{headers}\r\ncontent-length: {}\r\n\r\n",
        body.len()
    );
    (&*stream).write_all(&[head.as_bytes(), &body].concat())
}

fn service(rule: Rule) -> Objects {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let settings = BucketSettings {
        location: BucketLocation {
            url: "s3://bucket/prefix".to_owned(),
            endpoint: Some(format!(
                "http://127.0.0.1:{}",
                listener.local_addr().unwrap().port()
            )),
            region: None,
        },
        ..BucketSettings::default()
    };
    thread::spawn(move || {
        let stored = Stored::default();
        for stream in listener.incoming().flatten() {
            let _client_may_leave = answer(&stream, rule, &stored);
        }
    });

    let secrets = Secrets {
        key: Key::parse(KEY).unwrap(),
        credentials: Credentials::Static {
            access_key_id: "ann".to_owned(),
            secret_access_key: "secret".to_owned(),
            session_token: None,
        },
    };
    Objects::open(ClusterId(1), &settings, &secrets).unwrap()
}

async fn check_claim(objects: &Objects) {
    assert_eq!(objects.owner().await, Ok(None));
    objects.claim().await.unwrap();
    objects.check_owner().await.unwrap();
}

#[tokio::test]
async fn a_service_may_want_checksums() {
    const REFUSAL: &str =
        "<Code>InvalidRequest</Code><Message>Content-MD5 OR x-amz-checksum- is required</Message>";
    let rule: Rule = |head, _| {
        (head.starts_with("put") && !head.contains("x-amz-checksum-")).then_some((400, REFUSAL))
    };
    check_claim(&service(rule)).await;
}

#[tokio::test]
async fn a_service_may_deny_access_to_a_missing_object() {
    let rule: Rule = |_, is_missing| is_missing.then_some((403, "<Code>AccessDenied</Code>"));
    check_claim(&service(rule)).await;
}

#[tokio::test]
async fn an_address_cannot_take_the_name_of_a_bucket() {
    const REFUSAL: &str =
        "<Code>SecondLevelDomainForbidden</Code><Message>Use virtual hosted style.</Message>";
    let error = service(|_, _| Some((403, REFUSAL)))
        .owner()
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("in the host name") && error.contains("Use virtual hosted style."),
        "{error}"
    );
}

#[tokio::test]
async fn a_quote_has_no_credentials() {
    const REFUSAL: &str =
        "<Code>InvalidToken</Code><Message>Key 'ann' has\nno FwoGZXIvYXdzEBYaDH0123</Message>";
    let error = service(|_, _| Some((403, REFUSAL))).owner().await;
    let expected = "403 Forbidden (InvalidToken): \"Key … has no …\"";
    assert_eq!(error, Err(BucketError::Denied(expected.to_owned())));
}

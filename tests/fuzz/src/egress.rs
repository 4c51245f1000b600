//! Reads any bytes as what the egress proxy gets from guests, name servers and settings. The first byte selects the parser.

use domain::egress::{Rule, host_name};
use egress::{
    dns::Query,
    opening::{self, Opening},
    resolver::{self, HostConfig},
};

pub fn run(bytes: &[u8]) {
    let Some((parser, bytes)) = bytes.split_first() else {
        return;
    };
    match parser % 4 {
        0 => first_bytes(bytes),
        1 => dns(bytes),
        _ => settings(bytes),
    }
}

/// Rules compare names as texts, and an upstream proxy gets them in a line of HTTP.
fn check_name(name: &str) {
    assert_eq!(host_name(name).as_deref(), Some(name));
    assert!(name.bytes().all(|byte| byte.is_ascii_graphic()));
    assert!(!name.contains(['/', ':', '@', '#', '?']));
}

fn first_bytes(bytes: &[u8]) {
    if let Some(Opening::Tls { name, .. } | Opening::Http { name, .. }) = opening::parse(bytes) {
        name.inspect(|name| check_name(name));
    }
}

fn dns(bytes: &[u8]) {
    if let Some(name) = Query::parse(bytes).and_then(|query| query.name) {
        check_name(&name);
    }
    assert!(resolver::addresses(bytes).len() <= bytes.len() / 4);
}

fn settings(bytes: &[u8]) {
    let config = HostConfig::parse(bytes);
    assert!(!config.name_servers.is_empty());
    config.search.iter().for_each(|name| check_name(name));

    if let Ok(rule) = String::from_utf8_lossy(bytes).parse::<Rule>() {
        assert_eq!(rule.to_string().parse().ok(), Some(rule));
    }
}

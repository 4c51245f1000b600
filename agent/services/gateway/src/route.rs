//! Decides which part of the gateway answers a request.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use client::gateway::websocket;
use hyper::StatusCode;
use prost_reflect::{DescriptorError, DescriptorPool};
use tokio::time::sleep;

use crate::{
    admission::{Admission, Unauthenticated},
    agent::Agent,
    answer::{self, Answer},
    body::{Request, authority, is_cross_origin},
    connect, console, e2b, limits, openapi,
    options::Options,
    ports::{Address, Ports},
};

/// Interval at which unused connections and counters are dropped.
const TIDY: Duration = Duration::from_secs(1);

/// What all requests share.
pub struct Gateway {
    admission: Admission,
    ports: Ports,
    api: DescriptorPool,
    openapi: Bytes,
    domain: String,
    has_tls: bool,
    is_local_only: bool,
}

impl Gateway {
    pub fn new(options: &Options, agent: Arc<dyn Agent>) -> Result<Self, DescriptorError> {
        let api = DescriptorPool::decode(proto::FILE_DESCRIPTOR_SET)?;
        Ok(Self {
            admission: Admission::new(agent, options.http_rate),
            ports: Ports::new(options.http_cert.is_some()),
            openapi: openapi::describe(&api).into(),
            api,
            domain: options.http_domain.clone(),
            has_tls: options.http_cert.is_some(),
            is_local_only: options.is_local_only(),
        })
    }

    pub async fn tidy(self: Arc<Self>) {
        loop {
            sleep(TIDY).await;
            self.admission.tidy();
            self.ports.tidy();
        }
    }

    pub async fn answer(&self, from: SocketAddr, request: Request) -> Answer {
        let path = request.uri().path();
        let sizes = request
            .headers()
            .iter()
            .map(|(name, value)| name.as_str().len() + value.len());
        if path.len() + sizes.sum::<usize>() > limits::HEADERS as usize {
            return answer::problem(
                StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
                "the headers are larger than 32 KiB",
            );
        }

        // Probes of a container's health send no key.
        let is_probe = path == "/health" && Address::of(&request, &self.domain).is_none();
        if self.is_local_only && !is_probe && !is_local(from, &request) {
            return answer::problem(
                StatusCode::FORBIDDEN,
                "plain HTTP is served only at localhost: start the agent with --http-cert and --http-key",
            );
        }

        let unauthenticated = Unauthenticated {
            admission: &self.admission,
            from,
            accepts_link: false,
        };
        // The host name comes first: on a guest's address, every path belongs to the guest.
        match Address::of(&request, &self.domain) {
            Some(address) if address.port == e2b::GUEST_PORT => {
                e2b::in_guest(unauthenticated, Some(&address.vm), request).await
            }
            Some(address) => self.ports.answer(unauthenticated, &address, request).await,
            None if path == "/files" => e2b::in_guest(unauthenticated, None, request).await,
            None if path == "/health" => self.health(),
            None if path == "/openapi.json" => {
                answer::whole(StatusCode::OK, answer::JSON, self.openapi.clone())
            }
            None if console::has(path) => console::answer(&request).await,
            None if is_cross_origin(&request) => answer::problem(
                StatusCode::FORBIDDEN,
                "web pages cannot call this API, except the console",
            ),
            None if path == websocket::PATH => {
                connect::nested::accept(unauthenticated, request).await
            }
            None if connect::mcp::PATHS.contains(&path) => {
                connect::mcp::answer(unauthenticated, &self.api, request).await
            }
            None if path.starts_with("/forkypig.") => {
                connect::answer(unauthenticated, &self.api, request).await
            }
            None if path.starts_with(e2b::volume_content::PREFIX) => {
                e2b::volume_content::answer(unauthenticated, request).await
            }
            None => e2b::manage(unauthenticated, &self.domain, self.has_tls, request).await,
        }
    }

    fn health(&self) -> Answer {
        if self.admission.agent.has_caught_up() {
            return answer::nothing();
        }
        answer::problem(
            StatusCode::SERVICE_UNAVAILABLE,
            "this node has not reached its cluster since it started",
        )
    }
}

/// Returns whether a client is on this host. The source of a connection does not show that in a container, because its runtime
/// may relay those of all hosts from one address. But a client elsewhere needs another name than `localhost` to get here.
///
/// This keeps clients from exposing their keys by mistake. One that forges the name still needs a key.
fn is_local<B>(from: SocketAddr, request: &hyper::Request<B>) -> bool {
    let is_loopback = |address: IpAddr| address.to_canonical().is_loopback();
    let names_this_host = authority(request).is_some_and(|authority| {
        let host = authority
            .host()
            .trim_matches(['[', ']'])
            .to_ascii_lowercase();
        host.rsplit('.').next() == Some("localhost") || host.parse().is_ok_and(is_loopback)
    });
    names_this_host || is_loopback(from.ip())
}

#[cfg(test)]
mod tests {
    use super::is_local;

    #[test]
    fn a_client_is_local_by_the_name_that_it_uses_or_by_its_address() {
        for (from, host, expected) in [
            ("172.17.0.1:1", "127.0.0.1:7480", true),
            ("172.17.0.1:1", "[::1]:7480", true),
            ("172.17.0.1:1", "8000-web.LOCALHOST:7480", true),
            ("127.0.0.1:1", "vms.example.net", true),
            ("172.17.0.1:1", "192.0.2.7:7480", false),
            ("192.0.2.8:1", "localhost.example.net", false),
            ("192.0.2.8:1", "notlocalhost", false),
            ("192.0.2.8:1", "", false),
        ] {
            let request = hyper::Request::builder()
                .header("host", host)
                .body(())
                .unwrap();
            assert_eq!(
                is_local(from.parse().unwrap(), &request),
                expected,
                "{host}"
            );
        }
    }
}

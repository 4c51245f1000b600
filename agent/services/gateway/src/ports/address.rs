//! Finds out which port of which VM a request is for.

use std::num::NonZeroU16;

use hyper::Request;

use crate::body::{authority, header};

/// A port of a VM, as a client names it.
#[derive(Debug, PartialEq, Eq)]
pub struct Address {
    pub port: u16,
    /// The name or id of a VM, or the id of a sandbox.
    pub vm: String,
}

impl Address {
    /// Reads the host name `PORT-VM.DOMAIN`, or else the headers that E2B's clients send. `None` for other requests.
    pub fn of<B>(request: &Request<B>, domain: &str) -> Option<Self> {
        let named =
            authority(request).and_then(|authority| Self::of_host(authority.host(), domain));
        let headers = request.headers();
        named.or_else(|| {
            Self::new(
                header(headers, "e2b-sandbox-port"),
                header(headers, "e2b-sandbox-id"),
            )
        })
    }

    fn of_host(host: &str, domain: &str) -> Option<Self> {
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        let (label, _) = host
            .split_once('.')
            .filter(|(_, rest)| [domain, "localhost"].contains(rest))?;
        let (port, vm) = label.split_once('-')?;
        Self::new(port, vm)
    }

    fn new(port: &str, vm: &str) -> Option<Self> {
        let port = port.parse::<NonZeroU16>().ok()?.get();
        (!vm.is_empty()).then(|| Self {
            port,
            vm: vm.to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn only_names_directly_below_the_domain_are_ports(port in 1..=u16::MAX, vm in "[a-z0-9][a-z0-9-]{0,20}") {
            let read = |domain| Address::of_host(&format!("{port}-{vm}.{domain}").to_uppercase(), "vms.test");
            for own in ["vms.test", "vms.test.", "localhost"] {
                prop_assert_eq!(read(own), Some(Address { port, vm: vm.clone() }));
            }
            for other in ["x.vms.test", "vms.test.x", "xvms.test", ""] {
                prop_assert_eq!(read(other), None);
            }
        }
    }

    #[test]
    fn headers_cannot_redirect_a_request_to_a_guests_address() {
        let request = Request::get("http://80-a.localhost:1/")
            .header("e2b-sandbox-id", "b")
            .header("e2b-sandbox-port", "81");
        assert_eq!(
            Address::of(&request.body(()).unwrap(), "x"),
            Address::new("80", "a")
        );
    }
}

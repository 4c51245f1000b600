//! Chooses the proxy for a gateway. `clients/typescript/src/proxy.ts` has the same rules, and both pass the
//! cases in `tests/clients/packages/proxies.json`.

use hyper_util::client::proxy::matcher::Matcher;

use super::url::GatewayUrl;

impl GatewayUrl {
    /// The proxy that the environment names for this gateway, with its scheme.
    pub fn proxy(&self) -> Option<String> {
        self.proxy_in(|name| std::env::var(name).ok())
    }

    fn proxy_in(&self, environment: impl Fn(&str) -> Option<String>) -> Option<String> {
        let variable = |name: &str| {
            let values = [name, &name.to_uppercase()].map(&environment);
            values.into_iter().flatten().find(|value| !value.is_empty())
        };
        // A proxy's loopback address is not this computer's.
        if self.is_loopback() || self.is_among(&variable("no_proxy").unwrap_or_default()) {
            return None;
        }

        let own = if self.has_tls {
            "https_proxy"
        } else {
            "http_proxy"
        };
        let proxy = variable(own).or_else(|| variable("all_proxy"))?;
        let scheme = if proxy.contains("://") { "" } else { "http://" };
        Some(format!("{scheme}{proxy}"))
    }

    /// The library compares domains, addresses and networks, but knows neither ports nor wildcards.
    fn is_among(&self, exceptions: &str) -> bool {
        let port = format!(":{}", self.port);
        exceptions
            .split(|character: char| character == ',' || character.is_whitespace())
            .any(|entry| {
                let host = entry.strip_suffix(&port).unwrap_or(entry);
                let host = host.trim_start_matches('*').trim_matches(['[', ']']);
                let matcher = Matcher::builder()
                    .all("http://proxy")
                    .no(host)
                    .build_lossy();
                entry == "*"
                    || self
                        .to_string()
                        .parse()
                        .is_ok_and(|uri| matcher.intercept(&uri).is_none())
            })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn the_cases_of_all_clients_pass() {
        let cases = include_str!("../../../../../tests/clients/packages/proxies.json");
        let cases: Vec<(GatewayUrl, BTreeMap<String, String>, Option<String>)> =
            serde_json::from_str(cases).unwrap();
        for (url, variables, expected) in cases {
            assert_eq!(
                url.proxy_in(|name| variables.get(name).cloned()),
                expected,
                "{url} {variables:?}"
            );
        }
    }
}

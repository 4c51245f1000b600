//! The address of a gateway.

use std::{fmt, net::IpAddr, str::FromStr};

use hyper::Uri;
use serde::{Deserialize, Serialize};

/// `http://` or `https://`, a host, and perhaps a port and the path below which a reverse proxy offers the gateway.
/// Different spellings of one address are equal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct GatewayUrl {
    pub(super) has_tls: bool,
    /// In lower case. An IPv6 address has no brackets.
    pub(super) host: String,
    pub(super) port: u16,
    /// Without a slash at its end.
    pub(super) path: String,
}

/// The text is not shown, because it may contain a password.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("a gateway's address looks like https://vms.example.net or http://127.0.0.1:7480")]
pub struct NotAUrl;

fn default_port(has_tls: bool) -> u16 {
    if has_tls { 443 } else { 80 }
}

impl GatewayUrl {
    /// Reads the scheme, the host and the port.
    pub(super) fn of_origin(uri: &Uri) -> Option<Self> {
        let has_tls = match uri.scheme_str()? {
            "https" => true,
            "http" => false,
            _ => return None,
        };
        let host = uri.host().filter(|host| !host.is_empty())?;
        let port = match uri.authority()?.as_str().rsplit_once(host)?.1 {
            "" => default_port(has_tls),
            port => port.strip_prefix(':')?.parse().ok()?,
        };
        Some(Self {
            has_tls,
            host: host.trim_matches(['[', ']']).to_ascii_lowercase(),
            port,
            path: String::new(),
        })
    }

    /// `HOST:PORT`.
    pub(super) fn host_and_port(&self) -> String {
        if self.host.contains(':') {
            return format!("[{}]:{}", self.host, self.port);
        }
        format!("{}:{}", self.host, self.port)
    }

    /// The host, with the port unless it is the scheme's own.
    pub fn authority(&self) -> String {
        let both = self.host_and_port();
        let default = format!(":{}", default_port(self.has_tls));
        both.strip_suffix(&default).unwrap_or(&both).to_owned()
    }

    pub fn is_loopback(&self) -> bool {
        self.host == "localhost"
            || self
                .host
                .parse()
                .is_ok_and(|address: IpAddr| address.is_loopback())
    }

    /// True if others on the network could read a key.
    pub fn is_exposed(&self) -> bool {
        !self.has_tls && !self.is_loopback()
    }
}

impl FromStr for GatewayUrl {
    type Err = NotAUrl;

    fn from_str(text: &str) -> Result<Self, NotAUrl> {
        if text.contains(['@', '?', '#']) {
            return Err(NotAUrl);
        }
        let uri: Uri = text.trim().parse().map_err(|_| NotAUrl)?;
        let origin = Self::of_origin(&uri).ok_or(NotAUrl)?;
        Ok(Self {
            path: uri.path().trim_end_matches('/').to_owned(),
            ..origin
        })
    }
}

impl fmt::Display for GatewayUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.has_tls { "https" } else { "http" };
        write!(f, "{scheme}://{}{}", self.authority(), self.path)
    }
}

impl TryFrom<String> for GatewayUrl {
    type Error = NotAUrl;

    fn try_from(text: String) -> Result<Self, NotAUrl> {
        text.parse()
    }
}

impl From<GatewayUrl> for String {
    fn from(url: GatewayUrl) -> Self {
        url.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_has_one_spelling() {
        for (typed, shown) in [
            (
                " HTTPS://Vms.Example.net:443/\r\n",
                "https://vms.example.net",
            ),
            ("http://vms.example.net:443", "http://vms.example.net:443"),
            ("http://[::1]:80/Team/", "http://[::1]/Team"),
        ] {
            let url: GatewayUrl = typed.parse().unwrap();
            assert_eq!(url.to_string(), shown);
            assert_eq!(shown.parse(), Ok(url));
        }
    }

    #[test]
    fn no_part_of_an_address_is_ignored() {
        for text in [
            "",
            "vms:7480",
            "ws://vms",
            "https://",
            "https://ann:x@vms",
            "https://vms:99999",
            "https://vms/?a",
            "https://vms/#/",
        ] {
            assert_eq!(text.parse::<GatewayUrl>(), Err(NotAUrl), "{text}");
        }
    }
}

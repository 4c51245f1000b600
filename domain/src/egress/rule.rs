//! One entry of an allow list or a deny list: hosts and ports, and their text form.

use std::{fmt, net::Ipv4Addr, ops::RangeInclusive, str::FromStr};

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use super::address::{AddressClass, HOST};
use crate::layout::{LayoutError, Reader, Stored, Writer};

const ALL_PORTS: RangeInclusive<u16> = 0..=u16::MAX;
/// Limits of DNS (RFC 1035), in bytes.
const MAX_NAME: usize = 253;
const MAX_LABEL: usize = 63;

/// The hosts of a rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Hosts {
    /// `*`.
    Any,
    /// An address, or a range in CIDR form.
    Range(Ipv4Net),
    /// Exactly this name.
    Name(String),
    /// `*.NAME`: all names below this one, at any depth, but not the name itself.
    Below(String),
}

/// Destinations, written `HOSTS`, `HOSTS:PORT` or `HOSTS:FIRST-LAST`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Rule {
    pub hosts: Hosts,
    /// Without ports, a rule covers port 0, which stands for ping.
    ports: RangeInclusive<u16>,
}

/// Why a text is no rule. The message continues a sentence that begins with the text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    #[error("is a URL: give only its host, as in example.org or example.org:443")]
    Url,
    #[error("is an IPv6 address: guests have only IPv4")]
    Ipv6,
    #[error("has invalid ports: give one from 1 to 65535, or a range such as 8000-8999")]
    Ports,
    #[error("is no address or range: write it as 192.0.2.7 or 192.0.2.0/24")]
    Address,
    #[error("is the guest's own loopback address: a guest reaches that of its host at {HOST}")]
    Loopback,
    #[error(
        "is no host name: write it in ASCII, as example.org or *.example.org; for a port alone, write *:443"
    )]
    Name,
}

/// Returns a host name in the form that rules compare: in lower case, without a final dot. `None` if it is no name.
pub fn host_name(text: &str) -> Option<String> {
    let name = text.strip_suffix('.').unwrap_or(text);
    let is_name = name.len() <= MAX_NAME && name.split('.').all(is_label) && !is_numeric(name);
    is_name.then(|| name.to_ascii_lowercase())
}

/// True for a valid part of a host name between dots.
fn is_label(label: &str) -> bool {
    (1..=MAX_LABEL).contains(&label.len())
        && label
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

fn is_numeric(text: &str) -> bool {
    text.bytes()
        .all(|byte| byte.is_ascii_digit() || byte == b'.')
}

impl Hosts {
    /// True for a name, with or without a wildcard.
    pub fn is_named(&self) -> bool {
        matches!(self, Self::Name(_) | Self::Below(_))
    }

    /// True if these hosts are given by name, and `name` is among them.
    pub fn has_name(&self, name: &str) -> bool {
        match self {
            Self::Any | Self::Range(_) => false,
            Self::Name(own) => own == name,
            Self::Below(own) => name
                .strip_suffix(own)
                .is_some_and(|front| front.ends_with('.')),
        }
    }

    /// True if these hosts include all of `other`.
    pub fn contain(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Range(own), Self::Range(other)) => own.contains(other),
            (Self::Below(own), Self::Below(other)) => own == other || self.has_name(other),
            (_, Self::Name(name)) => self == &Self::Any || self.has_name(name),
            _ => self == &Self::Any,
        }
    }
}

impl FromStr for Hosts {
    type Err = RuleError;

    fn from_str(text: &str) -> Result<Self, RuleError> {
        if text == "*" {
            return Ok(Self::Any);
        }
        if let Some(name) = text.strip_prefix("*.") {
            return host_name(name).map(Self::Below).ok_or(RuleError::Name);
        }
        let (address, _) = text.split_once('/').unwrap_or((text, ""));
        if !is_numeric(address) || !address.contains('.') {
            let error = if address == text {
                RuleError::Name
            } else {
                RuleError::Url
            };
            return host_name(text).map(Self::Name).ok_or(error);
        }
        let range = text
            .parse::<Ipv4Net>()
            .or_else(|_| text.parse::<Ipv4Addr>().map(Ipv4Net::from));
        let range = range.map_err(|_| RuleError::Address)?.trunc();
        if AddressClass::of_range(range) == AddressClass::Loopback && range != HOST.into() {
            Err(RuleError::Loopback)
        } else {
            Ok(Self::Range(range))
        }
    }
}

impl Rule {
    /// `*`.
    pub const ANY: Self = Self {
        hosts: Hosts::Any,
        ports: ALL_PORTS,
    };

    pub fn has_port(&self, port: u16) -> bool {
        self.ports.contains(&port)
    }

    pub(super) fn has_all_ports(&self) -> bool {
        self.ports == ALL_PORTS
    }

    /// True if all destinations of `other` are among those of this rule.
    pub(super) fn contains(&self, other: &Self) -> bool {
        self.hosts.contain(&other.hosts)
            && self.has_port(*other.ports.start())
            && self.has_port(*other.ports.end())
    }
}

impl FromStr for Rule {
    type Err = RuleError;

    fn from_str(text: &str) -> Result<Self, RuleError> {
        if text.contains("://") {
            return Err(RuleError::Url);
        }
        let (hosts, ports) = match text.split_once(':') {
            Some((_, rest)) if rest.contains(':') => return Err(RuleError::Ipv6),
            Some((hosts, ports)) => (hosts, parse_ports(ports).ok_or(RuleError::Ports)?),
            None => (text, ALL_PORTS),
        };
        Ok(Self {
            hosts: hosts.parse()?,
            ports,
        })
    }
}

fn parse_ports(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let ports = first.parse().ok()?..=last.parse().ok()?;
    (!ports.is_empty() && !ports.contains(&0)).then_some(ports)
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.hosts {
            Hosts::Any => f.write_str("*"),
            Hosts::Range(range) if range.prefix_len() == 32 => write!(f, "{}", range.addr()),
            Hosts::Range(range) => write!(f, "{range}"),
            Hosts::Name(name) => f.write_str(name),
            Hosts::Below(name) => write!(f, "*.{name}"),
        }?;
        match (self.ports.start(), self.ports.end()) {
            _ if self.has_all_ports() => Ok(()),
            (first, last) if first == last => write!(f, ":{first}"),
            (first, last) => write!(f, ":{first}-{last}"),
        }
    }
}

impl TryFrom<String> for Rule {
    type Error = RuleError;

    fn try_from(text: String) -> Result<Self, RuleError> {
        text.parse()
    }
}

impl From<Rule> for String {
    fn from(rule: Rule) -> Self {
        rule.to_string()
    }
}

/// A rule is stored as its text, so the parser must keep accepting every text that a release has written.
impl Stored for Rule {
    fn write(&self, writer: &mut Writer) {
        self.to_string().write(writer);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, LayoutError> {
        let text: String = reader.read()?;
        text.parse()
            .map_err(|_| LayoutError::Invalid("an egress rule is invalid"))
    }
}

//! Checks names and addresses, and forms the names in the certificates of nodes. The client checks names before it
//! sends a request; `fpagent init` and `fpagent join` check them before they write a node.

/// The server name that clients and joining nodes use. Every node's certificate contains it.
pub const AGENT_SERVER_NAME: &str = "agent.forkypig";

/// Returns the server name that other nodes use for a node. Only this node's certificate contains it.
pub fn node_server_name(id: u64) -> String {
    format!("node-{id}.forkypig")
}

/// Returns the node's number from such a server name.
pub fn node_of_server_name(name: &str) -> Option<u64> {
    name.strip_prefix("node-")?
        .strip_suffix(".forkypig")?
        .parse()
        .ok()
}

/// A malformed name or address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The name is not `[a-z0-9][a-z0-9-]{0,62}`.
    #[error(
        "{0:?} is not a name: use up to 63 characters of a-z, 0-9 and '-', and do not begin with '-'"
    )]
    Name(String),
    /// The address is not HOST:PORT.
    #[error("{0:?} is not HOST:PORT, such as 10.0.0.5:7400, [fd00::5]:7400 or host-a.example:7400")]
    Address(String),
    /// Other nodes cannot connect to this address.
    #[error(
        "{0:?} cannot be dialled by other nodes: set the host's own address with --advertise HOST:PORT"
    )]
    Unspecified(String),
}

/// Checks that a name is `[a-z0-9][a-z0-9-]{0,62}`.
pub fn check_name(name: &str) -> Result<(), NameError> {
    let bytes = name.as_bytes();
    let is_valid = (1..=63).contains(&bytes.len())
        && is_lowercase_or_digit(bytes[0])
        && bytes
            .iter()
            .all(|&byte| is_lowercase_or_digit(byte) || byte == b'-');
    if is_valid {
        Ok(())
    } else {
        Err(NameError::Name(shorten(name)))
    }
}

fn is_lowercase_or_digit(byte: u8) -> bool {
    byte.is_ascii_lowercase() || byte.is_ascii_digit()
}

/// Checks that an address is HOST:PORT with a port other than 0. An IPv6 host needs brackets.
pub fn check_address(address: &str) -> Result<(), NameError> {
    split_address(address).map(|_| ())
}

/// Checks an address to which other nodes connect: HOST:PORT, but not `0.0.0.0` or `[::]`.
pub fn check_advertised(address: &str) -> Result<(), NameError> {
    let (host, _) = split_address(address)?;
    match host.parse::<std::net::IpAddr>() {
        Ok(ip) if ip.is_unspecified() => Err(NameError::Unspecified(address.to_owned())),
        _ => Ok(()),
    }
}

/// Splits HOST:PORT. Returns an IPv6 host without its brackets.
pub fn split_address(address: &str) -> Result<(&str, u16), NameError> {
    let invalid = || NameError::Address(shorten(address));
    let (host, port) = address.rsplit_once(':').ok_or_else(invalid)?;
    let port: u16 = port.parse().map_err(|_| invalid())?;
    if port == 0 {
        return Err(invalid());
    }

    if let Some(v6) = host
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
    {
        v6.parse::<std::net::Ipv6Addr>().map_err(|_| invalid())?;
        return Ok((v6, port));
    }

    let is_valid = (1..=253).contains(&host.len())
        && host.bytes().all(|byte| {
            byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'.' || byte == b'_'
        });
    if is_valid {
        Ok((host, port))
    } else {
        Err(invalid())
    }
}

/// Cuts a text after 80 characters, so that an error message stays readable.
fn shorten(text: &str) -> String {
    match text.char_indices().nth(80) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names() {
        for name in ["a", "0", "vm-1", "a-", &"x".repeat(63)] {
            assert_eq!(check_name(name), Ok(()), "{name}");
        }
        for name in [
            "",
            "-a",
            "A",
            "a_b",
            "a/b",
            "../a",
            "a,b",
            "a\nb",
            "ä",
            "a b",
            &"x".repeat(64),
        ] {
            assert!(check_name(name).is_err(), "{name:?}");
        }
        let long = check_name(&"y".repeat(5_000)).unwrap_err().to_string();
        assert!(long.len() < 250, "{long}");
    }

    #[test]
    fn addresses() {
        assert_eq!(split_address("127.0.0.1:7400"), Ok(("127.0.0.1", 7400)));
        assert_eq!(split_address("[::1]:1"), Ok(("::1", 1)));
        assert_eq!(
            split_address("host-a.example:65535"),
            Ok(("host-a.example", 65535))
        );
        for address in [
            "",
            "host",
            "host:",
            ":1",
            "host:0",
            "host:65536",
            "::1:80",
            "[::1",
            "[x]:1",
            "a b:1",
            "a/b:1",
            "a,b:1",
        ] {
            assert!(check_address(address).is_err(), "{address:?}");
        }
        assert!(check_advertised("0.0.0.0:1").is_err());
        assert!(check_advertised("[::]:1").is_err());
        assert_eq!(check_advertised("10.0.0.1:1"), Ok(()));
    }
}

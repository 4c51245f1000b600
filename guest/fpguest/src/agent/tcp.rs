//! Reads the kernel's tables of TCP sockets, see proc_net_tcp(5).

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
};

const ESTABLISHED: u8 = 1;
const CLOSE_WAIT: u8 = 8;
const LISTEN: u8 = 10;

/// A socket. IPv4 addresses of IPv6 sockets are plain IPv4 addresses here.
#[derive(Debug, PartialEq, Eq)]
pub struct Socket {
    pub local: SocketAddr,
    pub remote: SocketAddr,
    state: u8,
}

impl Socket {
    pub fn is_established(&self) -> bool {
        self.state == ESTABLISHED
    }

    /// True unless this end has been closed.
    pub fn can_send(&self) -> bool {
        matches!(self.state, ESTABLISHED | CLOSE_WAIT)
    }

    pub fn listens(&self) -> bool {
        self.state == LISTEN
    }
}

/// Returns the sockets in the network namespace of the process with this folder in `/proc`.
pub fn sockets(process: &Path) -> Vec<Socket> {
    // The kernel may lack IPv6, and the process may have ended.
    let tables = ["net/tcp", "net/tcp6"]
        .map(|name| fs::read_to_string(process.join(name)).unwrap_or_default())
        .concat();
    tables.lines().filter_map(parse).collect()
}

fn parse(line: &str) -> Option<Socket> {
    let mut fields = line.split_whitespace().skip(1);
    Some(Socket {
        local: address(fields.next()?)?,
        remote: address(fields.next()?)?,
        state: u8::from_str_radix(fields.next()?, 16).ok()?,
    })
}

/// The kernel prints an address as words of 32 bits, each in the processor's byte order.
fn address(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;
    let word = |at: usize| u32::from_str_radix(address.get(at..at + 8)?, 16).ok();
    let address = match address.len() {
        8 => IpAddr::from(Ipv4Addr::from(word(0)?.to_ne_bytes())),
        _ => {
            let words = [word(0)?, word(8)?, word(16)?, word(24)?].map(u32::to_ne_bytes);
            Ipv6Addr::from(<[u8; 16]>::try_from(words.as_flattened()).ok()?).to_canonical()
        }
    };
    Some(SocketAddr::new(
        address,
        u16::from_str_radix(port, 16).ok()?,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_tables_are_read() {
        let listener = parse(" 0: 0F02000A:1F41 00000000:0000 0A 0:0").unwrap();
        assert!(listener.listens() && listener.local.to_string() == "10.0.2.15:8001");
        let line =
            "1: 00000000000000000000000001000000:0050 0000000000000000FFFF00000202000A:0051 01";
        let other = parse(line).unwrap();
        assert!(other.is_established());
        assert_eq!(
            format!("{} {}", other.local, other.remote),
            "[::1]:80 10.0.2.2:81"
        );
        assert_eq!(parse("  sl  local_address rem_address   st"), None);
    }
}

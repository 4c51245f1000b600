//! The guest's DHCP server.

use std::net::{Ipv4Addr, SocketAddrV4};

use smoltcp::wire::{
    DHCP_CLIENT_PORT, DHCP_SERVER_PORT, DhcpMessageType, DhcpOpCode, DhcpOption, DhcpPacket,
    DhcpRepr, EthernetAddress,
};

use crate::{
    addresses::{GATEWAY, GUEST, NAME_SERVER, NETMASK},
    output::Output,
};

/// Number of addresses, from [`GUEST`] on.
const LEASES: usize = 16;
const LEASE_SECONDS: u32 = 24 * 3600;
/// Some clients ignore messages that are shorter than those of BOOTP.
const MIN_MESSAGE: usize = 300;

// The codes of options.
const NAME_SERVERS: u8 = 6;
const REQUESTED_ADDRESS: u8 = 50;
const MESSAGE_TYPE: u8 = 53;
const SEARCH_DOMAINS: u8 = 119;

/// The client of each address. The table begins empty in a fork, so any free address is granted on request.
#[derive(Debug, Default)]
pub struct Leases([Option<EthernetAddress>; LEASES]);

impl Leases {
    /// Answers a message to the server's port, if it asks for an address.
    pub fn serve(&mut self, message: &[u8], search: &[String], output: &mut Output) -> Option<()> {
        let request = DhcpPacket::new_checked(message)
            .ok()
            .filter(|request| request.opcode() == DhcpOpCode::Request)?;
        let client = request.client_hardware_address();
        let requested = option(&request, REQUESTED_ADDRESS)
            .map(Ipv4Addr::from)
            .or(Some(request.client_ip()).filter(|address| !address.is_unspecified()));

        // A client of BOOTP states no type.
        let kind =
            option(&request, MESSAGE_TYPE).map_or(DhcpMessageType::Request, |[kind]| kind.into());
        let granted = requested.and_then(|address| self.claim(address, client));
        let (kind, address) = match (kind, granted) {
            (DhcpMessageType::Discover, Some(address)) => (DhcpMessageType::Offer, address),
            (DhcpMessageType::Discover, None) => (DhcpMessageType::Offer, self.assign(client)?),
            (DhcpMessageType::Request, Some(address)) => (DhcpMessageType::Ack, address),
            (DhcpMessageType::Request, None) if requested.is_some() => {
                (DhcpMessageType::Nak, Ipv4Addr::UNSPECIFIED)
            }
            (DhcpMessageType::Request, None) => (DhcpMessageType::Ack, self.assign(client)?),
            _ => return None,
        };

        output.udp(
            SocketAddrV4::new(GATEWAY, DHCP_SERVER_PORT),
            SocketAddrV4::new(Ipv4Addr::BROADCAST, DHCP_CLIENT_PORT),
            &reply(&request, kind, address, search)?,
        );
        Some(())
    }

    /// Gives `address` to `client`, unless it is outside the range or another client has it.
    fn claim(&mut self, address: Ipv4Addr, client: EthernetAddress) -> Option<Ipv4Addr> {
        let index = address.to_bits().checked_sub(GUEST.to_bits())?;
        let holder = self.0.get_mut(index as usize)?.get_or_insert(client);
        (*holder == client).then_some(address)
    }

    /// Returns the address that `client` has, or gives it the first free one.
    fn assign(&mut self, client: EthernetAddress) -> Option<Ipv4Addr> {
        let own = self.0.iter().position(|holder| *holder == Some(client));
        let index = own.or_else(|| self.0.iter().position(Option::is_none))?;

        self.0[index] = Some(client);
        Some(Ipv4Addr::from_bits(GUEST.to_bits() + index as u32))
    }
}

fn option<const LENGTH: usize>(request: &DhcpPacket<&[u8]>, code: u8) -> Option<[u8; LENGTH]> {
    let found = request.options().find(|option| option.kind == code)?;
    found.data.try_into().ok()
}

fn reply(
    request: &DhcpPacket<&[u8]>,
    kind: DhcpMessageType,
    address: Ipv4Addr,
    search: &[String],
) -> Option<Vec<u8>> {
    let is_lease = kind != DhcpMessageType::Nak;
    let name_server = NAME_SERVER.octets();
    let domains = encode_domains(search);
    let options: Vec<_> = [(NAME_SERVERS, &name_server[..]), (SEARCH_DOMAINS, &domains)]
        .into_iter()
        .filter(|(_, data)| is_lease && !data.is_empty())
        .map(|(kind, data)| DhcpOption { kind, data })
        .collect();

    let reply = DhcpRepr {
        message_type: kind,
        transaction_id: request.transaction_id(),
        secs: 0,
        client_hardware_address: request.client_hardware_address(),
        client_ip: Ipv4Addr::UNSPECIFIED,
        your_ip: address,
        server_ip: GATEWAY,
        router: is_lease.then_some(GATEWAY),
        subnet_mask: is_lease.then_some(NETMASK),
        relay_agent_ip: Ipv4Addr::UNSPECIFIED,
        broadcast: false,
        requested_ip: None,
        client_identifier: None,
        server_identifier: Some(GATEWAY),
        parameter_request_list: None,
        dns_servers: None,
        max_size: None,
        lease_duration: is_lease.then_some(LEASE_SECONDS),
        renew_duration: None,
        rebind_duration: None,
        additional_options: &options,
    };

    let mut message = vec![0; reply.buffer_len().max(MIN_MESSAGE)];
    let mut packet = DhcpPacket::new_unchecked(&mut message);
    reply.emit(&mut packet).ok()?;
    Some(message)
}

/// Encodes names as in RFC 3397, as many as fit into one option.
fn encode_domains(names: &[String]) -> Vec<u8> {
    let mut encoded = Vec::new();
    for name in names {
        if encoded.len() + name.len() + 2 > u8::MAX.into() {
            break;
        }

        for label in name.split('.') {
            encoded.push(label.len() as u8);
            encoded.extend_from_slice(label.as_bytes());
        }
        encoded.push(0);
    }
    encoded
}

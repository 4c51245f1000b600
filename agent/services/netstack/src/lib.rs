//! The other end of one guest's network card. A [`Stack`] takes the bytes of QEMU's link, answers ARP, DHCP and pings of
//! the gateway, and turns all else into [`TcpStream`]s and [`Datagram`]s. The egress proxy decides what becomes of those.
//!
//! The crate has no policy, sockets, threads or clock. All input is hostile, and all memory is bounded.

#![forbid(unsafe_code)]

pub mod addresses;
mod datagram;
mod dhcp;
mod fragments;
mod icmp;
mod input;
mod neighbors;
mod network;
mod output;
mod stack;
mod stream;
mod tcp;

pub use self::{
    datagram::{Datagram, DatagramKind},
    icmp::IcmpReport,
    network::Settings,
    stack::{Event, Stack},
    stream::TcpStream,
};

#[cfg(test)]
mod tests;

//! The guest's TCP connections. smoltcp runs the protocol of each ([`socket`]). It would search all its sockets for each
//! segment, so [`table`] finds the connection and knows which ones have work.

mod connection;
mod segment;
mod socket;
mod table;

pub use self::{
    connection::Connection,
    segment::Ends,
    table::{ConnectionId, Connections},
};

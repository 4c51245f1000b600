//! Connections of an agent to its own API on behalf of a user. Calls on them pass the same permission checks as the
//! user's own calls.

use std::io;

use hyper_util::rt::TokioIo;
use tokio::{
    io::{DuplexStream, copy_bidirectional_with_sizes, duplex},
    net::UnixStream,
    sync::mpsc,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tower::service_fn;

use super::{
    accept::Connection,
    connect::{WINDOWS, endpoint},
    server::PeerRole,
};

/// Maximum number of connections that wait to be accepted.
const WAITING: usize = 16;
/// Buffer size of a connection, bytes.
const BUFFER: usize = 256 << 10;

/// Creates connections with any role. Treat this value as full access to the API.
#[derive(Debug, Clone)]
pub struct Within(mpsc::Sender<io::Result<Connection>>);

/// The server's side of a [`Within`].
pub type OwnConnections = ReceiverStream<io::Result<Connection>>;

/// Returns a connector, and the stream of its connections for the server.
pub fn within() -> (Within, OwnConnections) {
    let (sender, receiver) = mpsc::channel(WAITING);
    (Within(sender), ReceiverStream::new(receiver))
}

impl Within {
    /// Gives the calls on `stream` this role. Dropping the future closes the connection.
    pub async fn serve(&self, mut stream: UnixStream, role: PeerRole) -> io::Result<()> {
        copy_bidirectional_with_sizes(&mut stream, &mut self.connect(role).await?, BUFFER, BUFFER)
            .await
            .map(drop)
    }

    async fn connect(&self, role: PeerRole) -> io::Result<DuplexStream> {
        let (own, other) = duplex(BUFFER);
        let sent = self.0.send(Ok(Connection::within(other, role))).await;
        sent.map(|()| own)
            .map_err(|_| io::Error::other("the agent is being stopped"))
    }

    /// Returns a channel whose calls have this role.
    pub fn channel(&self, role: PeerRole) -> Channel {
        let within = self.clone();
        let connector = service_fn(move |_| {
            let within = within.clone();
            let role = role.clone();
            async move { within.connect(role).await.map(TokioIo::new) }
        });
        endpoint(WINDOWS).connect_with_connector_lazy(connector)
    }
}

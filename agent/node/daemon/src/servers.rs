//! The agent's API servers.

use std::{io, sync::Arc, time::Duration};

use anyhow::Context as _;
use api::access::Access;
use common::{options::RunOptions, tasks::TaskTracker};
use control::node::Node;
use futures::{Stream, StreamExt as _, stream::BoxStream};
use tokio::{
    net::TcpListener,
    runtime::Handle,
    sync::{mpsc, watch},
    time::timeout,
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use trust::tls::{
    accept::{Connection, bind_unix, tls_incoming, unix_incoming},
    server::ServerTls,
    within::OwnConnections,
};

use super::http::Backend;

/// Number of accepted connections that can wait for the server of transfers.
const WAITING_CONNECTIONS: usize = 1024;

/// The running API servers: two for the network, one for the local Unix socket, and one for the node's own calls.
pub(super) struct Servers {
    /// Stops the listeners.
    listeners: CancellationToken,
    tasks: TaskTracker,
    /// The reason why a server ended by itself.
    failure: watch::Receiver<Option<String>>,
    /// The threads of the HTTP gateway, if it is on.
    _gateway: Option<gateway::Running>,
}

impl Servers {
    /// Starts the servers on `calls`, except the one for connections that carry much data.
    pub(super) async fn start(
        node: &Arc<Node>,
        tls: ServerTls,
        incoming: OwnConnections,
        options: &RunOptions,
        calls: &Handle,
    ) -> anyhow::Result<Self> {
        let listeners = CancellationToken::new();
        let routes = api::routes(node, node.cluster.raft.service())?;

        let listener = TcpListener::bind(&node.cluster.identity.listen)
            .await
            .with_context(|| {
                format!(
                    "cannot listen on {}: end the program that does, or choose another address with --listen",
                    node.cluster.identity.listen
                )
            })?;
        super::addresses::warn_of_loopback(&node.cluster.identity.listen, listener.local_addr()?);
        let gateway = gateway::start(
            &options.gateway,
            Backend::new(node, routes.clone()),
            listeners.clone(),
        )?;
        let audit = Arc::clone(&node.audit);
        let network = tls_incoming(listener, tls, move |address, why| {
            audit.refused(address, why)
        });
        let (network, bulk) = split_off_bulk(network);
        let socket = &options.socket;
        let unix =
            bind_unix(socket).with_context(|| format!("cannot listen on {}", socket.display()))?;

        // Calls that this node makes for a user pass the same access checks as the user's own calls.
        let tasks = TaskTracker::new();
        let (failed, failure) = watch::channel(None);
        for (name, connections, threads) in [
            ("network", network, calls),
            ("transfer", bulk, node.cluster.peers.transfer_threads()),
            ("local", unix_incoming(unix).boxed(), calls),
            ("inner", incoming.boxed(), calls),
        ] {
            let server = new_server()
                .layer(Access::new(node))
                .add_routes(routes.clone())
                .serve_with_incoming_shutdown(connections, listeners.clone().cancelled_owned());
            spawn_server(&tasks, threads, &failed, name, server);
        }

        Ok(Self {
            listeners,
            tasks,
            failure,
            _gateway: gateway,
        })
    }

    /// Waits until a server ends by itself. Returns the reason.
    pub(super) async fn ended(&self) -> String {
        let mut failure = self.failure.clone();
        let result = failure.wait_for(Option::is_some).await;
        result
            .ok()
            .and_then(|reason| reason.clone())
            .unwrap_or_else(|| "the servers have ended".to_owned())
    }

    /// Stops accepting connections, and gives clients up to two seconds to read the answers of their calls.
    pub(super) async fn stop(&self) {
        self.listeners.cancel();
        self.tasks.close();
        let stopped = timeout(Duration::from_secs(2), self.tasks.wait()).await;
        if stopped.is_err() {
            tracing::debug!("some calls were cut off");
        }
    }
}

type Connections = BoxStream<'static, io::Result<Connection>>;

/// Returns the usual connections, and those that carry much data. The second stream advances with the first.
fn split_off_bulk(
    all: impl Stream<Item = io::Result<Connection>> + Send + 'static,
) -> (Connections, Connections) {
    let (sender, bulk) = mpsc::channel(WAITING_CONNECTIONS);
    let usual = all.filter_map(move |accepted| {
        let sender = sender.clone();
        async move {
            if !accepted.as_ref().is_ok_and(Connection::is_bulk) {
                return Some(accepted);
            }
            // This fails only while the agent ends.
            drop(sender.send(accepted).await);
            None
        }
    });
    (usual.boxed(), ReceiverStream::new(bulk).boxed())
}

/// Creates a server in which calls do not block each other: the connection's window has room for a thousand calls with
/// full windows.
fn new_server() -> Server {
    Server::builder()
        .initial_stream_window_size(1 << 20)
        .initial_connection_window_size(1 << 30)
}

fn spawn_server(
    tasks: &TaskTracker,
    threads: &Handle,
    failed: &watch::Sender<Option<String>>,
    name: &'static str,
    server: impl Future<Output = Result<(), tonic::transport::Error>> + Send + 'static,
) {
    let failed = failed.clone();
    let serve = async move {
        if let Err(error) = server.await {
            failed.send_replace(Some(format!("the {name} server: {error}")));
        }
    };
    tasks.spawn_on(serve, threads);
}

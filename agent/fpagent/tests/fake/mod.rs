//! A fake agent that answers as a test tells it, over a Unix socket and TLS, with real certificates and tokens.

mod images;
mod services;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use futures::stream;
use proto::v1::{
    cluster_service_server::ClusterServiceServer, image_service_server::ImageServiceServer,
    join_service_server::JoinServiceServer, snapshot_service_server::SnapshotServiceServer,
    vm_service_server::VmServiceServer,
};
use tempfile::TempDir;
use tokio::{net::TcpListener, sync::oneshot, task::JoinHandle};
use tonic::{Code, Status, transport::Server};
use tonic_types::{ErrorDetails, StatusExt as _};
use trust::{
    authority::{Authority, save_certificate},
    identity::{Identity, LocalNode, Member},
    tls::{
        accept::{bind_unix, tls_incoming, unix_incoming},
        own::OwnCertificate,
        server::{ServerTls, TokenLookup},
    },
};
use ulid::Ulid;

/// An unusual answer to a call.
#[derive(Clone)]
pub enum Reply {
    /// Return this status.
    Refuse(Status),
    /// Never answer.
    Never,
    /// Break the connection.
    Break,
}

/// Settings and secrets of a fork.
pub type ForkSettings = (BTreeMap<String, String>, BTreeMap<String, bytes::Bytes>);

/// State that the services share.
pub struct Shared {
    node: LocalNode,
    https: String,
    replies: Mutex<VecDeque<Reply>>,
    always: Mutex<Option<Reply>>,
    request_ids: Mutex<Vec<String>>,
    fork_settings: Mutex<Option<ForkSettings>>,
    tokens: Arc<Tokens>,
    /// Whether joining nodes get another cluster's authority. `withdrawn` counts those that withdrew.
    lies: AtomicBool,
    withdrawn: AtomicUsize,
}

#[derive(Debug, Default)]
struct Tokens(Mutex<BTreeSet<[u8; 32]>>);

impl TokenLookup for Tokens {
    fn is_valid(&self, key_hash: &[u8; 32]) -> bool {
        self.0.lock().unwrap().contains(key_hash)
    }
}

/// A running fake agent.
pub struct Fake {
    /// `unix://…`
    pub address: String,
    /// `https://…`
    pub https: String,
    /// Folder with an administrator's certificate.
    pub certs: PathBuf,
    /// A temporary folder, which tests may use as well.
    pub folder: TempDir,
    shared: Arc<Shared>,
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

/// Creates a status with details as real agents send them.
pub fn status(code: Code, reason: &str, message: &str, hint: &str) -> Status {
    let metadata: HashMap<String, String> = [("hint".to_owned(), hint.to_owned())].into();
    Status::with_error_details(
        code,
        message,
        ErrorDetails::with_error_info(reason, "forkypig", metadata),
    )
}

impl Fake {
    /// Starts a fake agent with its own authority.
    pub async fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let advertise = listener.local_addr().unwrap().to_string();
        let cluster = Ulid::generate();
        let authority = Authority::create(cluster).unwrap();
        let credentials = authority.issue_node(1, "host-a").unwrap();
        let certs = folder.path().join("certs");
        std::fs::create_dir(&certs).unwrap();
        save_certificate(authority.certificate(), &certs.join("ca.pem")).unwrap();
        authority
            .issue_admin("ann")
            .unwrap()
            .save(&certs.join("cert.pem"), &certs.join("key.pem"))
            .unwrap();
        let members = vec![Member {
            id: 1,
            name: "host-a".to_owned(),
            address: advertise.clone(),
        }];
        let name = "host-a".to_owned();
        let listen = advertise.clone();
        let identity = Identity {
            cluster,
            incarnation: cluster,
            node: 1,
            name,
            listen,
            advertise: advertise.clone(),
            members,
        };
        let shared = Arc::new(Shared {
            node: LocalNode {
                identity,
                authority,
                credentials,
                replacement: None,
            },
            https: advertise.clone(),
            replies: Mutex::default(),
            always: Mutex::default(),
            request_ids: Mutex::default(),
            fork_settings: Mutex::default(),
            tokens: Arc::default(),
            lies: AtomicBool::default(),
            withdrawn: AtomicUsize::default(),
        });
        let socket = folder.path().join("agent.sock");
        let tls = ServerTls::new(
            &shared.node,
            OwnCertificate::new(&shared.node).unwrap(),
            shared.tokens.clone(),
            Arc::new(rustls::time_provider::DefaultTimeProvider),
        )
        .unwrap();
        let incoming = stream::select(
            Box::pin(tls_incoming(listener, tls, |_, _| {})),
            Box::pin(unix_incoming(bind_unix(&socket).unwrap())),
        );
        let (stop, stopped) = oneshot::channel();
        let serving = Server::builder()
            .add_service(VmServiceServer::from_arc(shared.clone()))
            .add_service(ImageServiceServer::from_arc(shared.clone()))
            .add_service(SnapshotServiceServer::from_arc(shared.clone()))
            .add_service(ClusterServiceServer::from_arc(shared.clone()))
            .add_service(JoinServiceServer::from_arc(shared.clone()))
            .serve_with_incoming_shutdown(incoming, async {
                // An error also means that the test has ended.
                let _ = stopped.await;
            });
        let task = tokio::spawn(async { serving.await.unwrap() });
        let address = format!("unix://{}", socket.display());
        Self {
            address,
            https: format!("https://{advertise}"),
            certs,
            folder,
            shared,
            stop,
            task,
        }
    }

    /// Sets the answers to the next calls. Later calls get their normal answer.
    pub fn will(&self, replies: impl IntoIterator<Item = Reply>) {
        *self.shared.replies.lock().unwrap() = replies.into_iter().collect();
    }

    /// Sets the answer to all calls from now on; `None` for normal answers.
    pub fn will_always(&self, reply: Option<Reply>) {
        *self.shared.always.lock().unwrap() = reply;
    }

    /// Gives joining nodes another cluster's authority from now on.
    pub fn will_lie(&self) {
        self.shared.lies.store(true, Ordering::Relaxed);
    }

    /// Number of joining nodes that withdrew.
    pub fn withdrawn(&self) -> usize {
        self.shared.withdrawn.load(Ordering::Relaxed)
    }

    /// The received request ids, in order.
    pub fn request_ids(&self) -> Vec<String> {
        self.shared.request_ids.lock().unwrap().clone()
    }

    /// Settings and secrets of the last fork.
    pub fn fork_settings(&self) -> Option<ForkSettings> {
        self.shared.fork_settings.lock().unwrap().clone()
    }

    /// Stops the agent. Panics if one of its tasks failed.
    pub async fn end(self) {
        // If the task has already panicked, the next line reports it.
        let _ = self.stop.send(());
        self.task.await.unwrap();
    }
}

impl Shared {
    /// Answers as the test has told.
    async fn obey(&self, request_id: &str) -> Result<(), Status> {
        if !request_id.is_empty() {
            self.request_ids.lock().unwrap().push(request_id.to_owned());
        }
        let next = self.replies.lock().unwrap().pop_front();
        let reply = next.or_else(|| self.always.lock().unwrap().clone());
        match reply {
            None => Ok(()),
            Some(Reply::Refuse(status)) => Err(status),
            Some(Reply::Never) => std::future::pending().await,
            // The panic ends the task of the connection, and so the connection.
            Some(Reply::Break) => panic!("the connection breaks, as the test wants"),
        }
    }
}

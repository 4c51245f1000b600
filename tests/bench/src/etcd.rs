//! Runs a cluster of three members of Debian's etcd on this machine, with TLS between members and clients, and calls
//! them through gRPC.

use std::{
    fs::{self, File},
    net::TcpListener,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::Context as _;
use harness::{cluster::signal, wait_for};
use prost::Message;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
};
use rustix::process::Signal;
use tonic::{
    Request,
    client::Grpc,
    codegen::http::uri::PathAndQuery,
    transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity},
};
use tonic_prost::ProstCodec;

/// Time limit for electing a leader, and for a member to end.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Server name in the certificate of all members.
const NAME: &str = "localhost";

/// The fields of `etcdserverpb.PutRequest` that are used.
#[derive(Clone, PartialEq, Message)]
pub struct PutRequest {
    /// The key.
    #[prost(bytes = "vec", tag = "1")]
    pub key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub value: Vec<u8>,
}

/// `etcdserverpb.PutResponse`. Its fields are not used.
#[derive(Clone, PartialEq, Message)]
struct PutResponse {}

#[derive(Clone, PartialEq, Message)]
struct StatusRequest {}

/// The fields of `etcdserverpb.StatusResponse` that are used.
#[derive(Clone, PartialEq, Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<Header>,
    #[prost(string, tag = "2")]
    version: String,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

/// The fields of `etcdserverpb.ResponseHeader` that are used.
#[derive(Clone, PartialEq, Message)]
struct Header {
    #[prost(uint64, tag = "2")]
    member_id: u64,
}

/// A connection to one member.
#[derive(Debug, Clone)]
pub struct Client(Grpc<Channel>);

impl Client {
    async fn call<Q, A>(&mut self, path: &'static str, request: Q) -> anyhow::Result<A>
    where
        Q: Message + Send + Sync + 'static,
        A: Message + Default + Send + Sync + 'static,
    {
        self.0.ready().await?;
        let codec = ProstCodec::<Q, A>::default();
        let path = PathAndQuery::from_static(path);
        let answer = self.0.unary(Request::new(request), path, codec).await?;
        Ok(answer.into_inner())
    }

    /// Sets a key.
    pub async fn put(&mut self, request: PutRequest) -> anyhow::Result<()> {
        let _: PutResponse = self.call("/etcdserverpb.KV/Put", request).await?;
        Ok(())
    }

    async fn status(&mut self) -> anyhow::Result<StatusResponse> {
        self.call("/etcdserverpb.Maintenance/Status", StatusRequest {})
            .await
    }
}

/// A cluster of three members. Dropping this value ends them.
pub struct Etcd {
    members: Vec<Child>,
    /// The members' ports for clients.
    ports: Vec<u16>,
    tls: ClientTlsConfig,
}

/// Name and ports of a member.
struct Member {
    name: String,
    client: u16,
    peer: u16,
}

impl Member {
    fn peer_url(&self) -> String {
        format!("https://127.0.0.1:{}", self.peer)
    }

    fn start(&self, folder: &Path, cluster: &str) -> anyhow::Result<Child> {
        let data = folder.join(&self.name);
        let log = File::create(data.with_extension("log"))?;
        let client = format!("https://127.0.0.1:{}", self.client);
        let file = |name: &str| folder.join(name).display().to_string();
        // The kernel kills the member when the benchmark ends for any reason.
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL"]).arg(program());
        command.arg("--data-dir").arg(&data);
        for (option, value) in [
            ("--name", self.name.as_str()),
            ("--listen-client-urls", &client),
            ("--advertise-client-urls", &client),
            ("--listen-peer-urls", &self.peer_url()),
            ("--initial-advertise-peer-urls", &self.peer_url()),
            ("--initial-cluster", cluster),
            ("--trusted-ca-file", &file("ca.pem")),
            ("--cert-file", &file("cert.pem")),
            ("--key-file", &file("key.pem")),
            ("--peer-trusted-ca-file", &file("ca.pem")),
            ("--peer-cert-file", &file("cert.pem")),
            ("--peer-key-file", &file("key.pem")),
        ] {
            command.arg(option).arg(value);
        }
        command
            .args(["--client-cert-auth", "--peer-client-cert-auth"])
            .args(["--logger", "zap", "--log-outputs", "stderr"])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .context("cannot start etcd; deploy/deps.sh --bench installs it")
    }
}

/// Path of the program that `deploy/deps.sh --bench` has downloaded, or of the system's.
fn program() -> PathBuf {
    let fetched = harness::repository().join(".local/etcd/usr/bin/etcd");
    match fetched.exists() {
        true => fetched,
        false => "etcd".into(),
    }
}

impl Etcd {
    /// Starts three members with their data in `folder`.
    pub fn start(folder: &Path) -> anyhow::Result<Self> {
        fs::create_dir_all(folder)?;
        let tls = certificates(folder)?;
        // Keeps all ports open until all are chosen, so that they differ.
        let held: Vec<TcpListener> = (0..6)
            .map(|_| TcpListener::bind("127.0.0.1:0"))
            .collect::<Result<_, _>>()?;
        let mut ports = Vec::new();
        for listener in &held {
            ports.push(listener.local_addr()?.port());
        }
        drop(held);
        let members: Vec<Member> = (1..)
            .zip(ports.as_chunks::<2>().0)
            .map(|(number, &[client, peer])| Member {
                name: format!("etcd{number}"),
                client,
                peer,
            })
            .collect();
        let all: Vec<String> = members
            .iter()
            .map(|member| format!("{}={}", member.name, member.peer_url()))
            .collect();
        let mut started = Self {
            members: Vec::new(),
            ports: members.iter().map(|member| member.client).collect(),
            tls,
        };
        for member in &members {
            started.members.push(member.start(folder, &all.join(","))?);
        }
        Ok(started)
    }

    /// Creates a separate connection to a member. Numbers start at 0. The connection is opened on first use.
    pub fn connect(&self, member: usize) -> anyhow::Result<Client> {
        let address = format!("https://127.0.0.1:{}", self.ports[member]);
        let endpoint = Endpoint::from_shared(address)?.tls_config(self.tls.clone())?;
        Ok(Client(Grpc::new(endpoint.connect_lazy())))
    }

    /// Waits until all members know a leader. Returns the leader's number and its version.
    pub fn leader(&self, runtime: &tokio::runtime::Runtime) -> anyhow::Result<(usize, String)> {
        wait_for("a leader of etcd", TIMEOUT, || {
            let mut found = None;
            for member in 0..self.ports.len() {
                let asked = runtime.block_on(async { self.connect(member)?.status().await });
                let Ok(status) = asked else { return Ok(None) };
                let own = status.header.map(|header| header.member_id);
                if status.leader == 0 {
                    return Ok(None);
                }
                if own == Some(status.leader) {
                    found = Some((member, status.version));
                }
            }
            Ok(found)
        })
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        for member in &mut self.members {
            let ended = signal(member.id(), Signal::TERM)
                .and_then(|()| wait_for("etcd to end", TIMEOUT, || Ok(member.try_wait()?)));
            if let Err(error) = ended {
                eprintln!("{error:#}; killing the member");
                // An error means that the process has already ended.
                let _ = member.kill();
                let _ = member.wait();
            }
        }
    }
}

/// Creates an authority and one certificate for members and clients, and writes them to `folder`. Returns the clients'
/// TLS configuration.
fn certificates(folder: &Path) -> anyhow::Result<ClientTlsConfig> {
    let mut authority = CertificateParams::default();
    authority
        .distinguished_name
        .push(DnType::CommonName, "etcd authority");
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority_key = KeyPair::generate()?;
    let authority_pem = authority.self_signed(&authority_key)?.pem();
    let issuer = Issuer::new(authority, authority_key);

    let mut own = CertificateParams::new([NAME.to_owned(), "127.0.0.1".to_owned()])?;
    own.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    let own_key = KeyPair::generate()?;
    let own_pem = own.signed_by(&own_key, &issuer)?.pem();
    let key_pem = own_key.serialize_pem();
    for (name, content) in [
        ("ca.pem", &authority_pem),
        ("cert.pem", &own_pem),
        ("key.pem", &key_pem),
    ] {
        fs::write(folder.join(name), content)?;
    }
    Ok(ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(authority_pem))
        .identity(Identity::from_pem(own_pem, key_pem))
        .domain_name(NAME))
}

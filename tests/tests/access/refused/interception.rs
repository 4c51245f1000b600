//! Attackers between a new node and the cluster, who intercept a join token.

use std::{
    io::{self, Read, Write as _},
    net::{Shutdown, TcpListener, TcpStream},
    path::Path,
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use credentials::tls::provider;
use harness::cluster::{Cluster, TIMEOUT};
use rustls::{
    ServerConfig, ServerConnection,
    pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};
use trust::{authority::load_certificate, token::JoinToken};

use super::{Setup, digest};

/// Forwards connections to the address `to`. For each connection, the receiver gets all bytes that the client sent.
fn relay(listener: TcpListener, to: String) -> mpsc::Receiver<Vec<u8>> {
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || -> io::Result<()> {
        for client in listener.incoming() {
            let (client, server) = (client?, TcpStream::connect(&to)?);
            let (mut back, mut answers) = (client.try_clone()?, server.try_clone()?);
            thread::spawn(move || {
                // Either side may close the connection.
                let _ended = io::copy(&mut answers, &mut back);
                let _closed = back.shutdown(Shutdown::Both);
            });
            let sender = sender.clone();
            thread::spawn(move || {
                let (mut client, mut server) = (client, server);
                let mut all = Vec::new();
                let mut piece = [0; 4096];
                while let Ok(count @ 1..) = client.read(&mut piece) {
                    all.extend_from_slice(&piece[..count]);
                    if server.write_all(&piece[..count]).is_err() {
                        break;
                    }
                }
                let _closed = server.shutdown(Shutdown::Both);
                let _unused = sender.send(all);
            });
        }
        Ok(())
    });
    receiver
}

/// Accepts every client certificate, as a machine in the middle does.
#[derive(Debug)]
struct AcceptAnyClient;

impl ClientCertVerifier for AcceptAnyClient {
    fn root_hint_subjects(&self) -> &[rustls::DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: rustls::pki_types::UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &rustls::DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
        Ok(rustls::client::danger::HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &rustls::DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
        Ok(rustls::client::danger::HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
        provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}

fn shake_hands(session: &mut ServerConnection, client: &mut TcpStream) -> io::Result<()> {
    while session.is_handshaking() {
        session.complete_io(client)?;
    }
    Ok(())
}

/// Sends the first frame of an HTTP/2 server, and collects in `data` what the client sends.
fn collect_data(
    session: &mut ServerConnection,
    client: &mut TcpStream,
    data: &mut Vec<u8>,
) -> io::Result<()> {
    session.writer().write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0])?;
    session.complete_io(client)?;
    while session.read_tls(client)? > 0 {
        session.process_new_packets().map_err(io::Error::other)?;
        // An error only means that no more data is available now.
        let _empty = session.reader().read_to_end(data);
    }
    Ok(())
}

/// A certificate chain with its key.
type Identity = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

/// The result of each connection: how many bytes the client sent after the handshake, or why the handshake failed.
type Connections = mpsc::Receiver<io::Result<usize>>;

/// Terminates TLS with the given certificate, and records how each handshake went and how much clients sent afterwards.
fn intercept(listener: TcpListener, (chain, key): Identity) -> anyhow::Result<Connections> {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(Arc::new(AcceptAnyClient))
        .with_single_cert(chain, key)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    let config = Arc::new(config);
    let (sender, results) = mpsc::channel();
    thread::spawn(move || -> anyhow::Result<()> {
        for client in listener.incoming() {
            let mut client = client?;
            client.set_read_timeout(Some(Duration::from_secs(5)))?;
            let mut session = ServerConnection::new(Arc::clone(&config))?;
            let mut data = Vec::new();
            let mut result = shake_hands(&mut session, &mut client).map(|()| 0);
            if let Ok(length) = &mut result {
                // Ends when the client closes the connection or is silent.
                let _ends = collect_data(&mut session, &mut client, &mut data);
                *length = data.len();
            }
            sender.send(result)?;
        }
        Ok(())
    });
    Ok(results)
}

/// Returns `token` with its addresses replaced by that of `listener`.
fn redirect(token: &JoinToken, listener: &TcpListener) -> anyhow::Result<String> {
    let mut token = token.clone();
    token.addresses = vec![listener.local_addr()?.to_string()];
    Ok(token.to_text())
}

fn key_of(pem: &Path) -> anyhow::Result<PrivateKeyDer<'static>> {
    use rustls::pki_types::pem::PemObject as _;
    Ok(PrivateKeyDer::from_pem_file(pem)?)
}

#[test]
fn an_intercepted_join_token_is_useless() -> anyhow::Result<()> {
    let mut setup = Setup::start(1)?;
    let node = setup.cluster.node(1);
    setup.create_certs("vic", "viewer", "1h")?;
    let good: JoinToken = setup.cluster.token(1, "5m")?.parse()?;

    // One attacker shows a self-signed certificate with the names of an agent, another a viewer's certificate that the
    // cluster's authority signed.
    let generated = rcgen::generate_simple_self_signed(vec![
        "agent.forkypig".into(),
        "node-1.forkypig".into(),
    ])?;
    let self_signed: Identity = (
        vec![generated.cert.der().clone()],
        PrivatePkcs8KeyDer::from(generated.signing_key.serialize_der()).into(),
    );
    let vic = setup.certs_of("vic");
    let viewer: Identity = (
        vec![
            load_certificate(&vic.join("cert.pem"))?,
            load_certificate(&vic.join("ca.pem"))?,
        ],
        key_of(&vic.join("key.pem"))?,
    );
    setup.cluster.wait_settled()?;
    let before = digest(node)?;
    for (what, identity) in [
        ("a self-signed certificate", self_signed),
        ("a viewer's certificate", viewer),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let redirected = redirect(&good, &listener)?;
        let results = intercept(listener, identity)?;
        ensure!(!setup.can_join(&redirected)?, "{what}: the node joined");
        // The client may end before the interceptor has read its alert.
        let first = results.recv_timeout(TIMEOUT);
        let first = first.with_context(|| format!("{what}: no client connected"))?;
        for result in [first].into_iter().chain(results.try_iter()) {
            ensure!(
                result.is_err(),
                "{what}: the client trusted it and sent {result:?} bytes"
            );
        }
        ensure!(digest(node)? == before, "{what}: the state changed");
    }

    // Another attacker forwards a real join and replays its bytes later, after the token was used.
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let redirected = redirect(&good, &listener)?;
    let recorded = relay(listener, node.listen.clone());
    let newcomer = setup.cluster.newcomer("node2")?;
    Cluster::join(&newcomer, &redirected)?.success()?;
    setup.cluster.start_joined(newcomer)?;
    setup.cluster.wait_settled()?;
    let node = setup.cluster.node(1);
    let mut replayed = 0;
    while let Ok(all) = recorded.recv_timeout(Duration::from_secs(2)) {
        if all.is_empty() {
            continue;
        }
        replayed += 1;
        setup.check_refused("a replay", &["refused: "], |_| {
            let mut connection = TcpStream::connect(&node.listen)?;
            connection.set_read_timeout(Some(Duration::from_secs(15)))?;
            connection.write_all(&all)?;
            let mut answer = Vec::new();
            // The answer may hold the node's part of a handshake and an alert, then the connection ends.
            let _ended = connection.read_to_end(&mut answer);
            Ok(false)
        })?;
    }
    ensure!(replayed > 0, "the relay recorded no connection");
    let nodes = node.json(&["node", "ls"])?;
    ensure!(
        nodes["items"].as_array().map(Vec::len) == Some(2),
        "{nodes}"
    );
    setup.check_refused("the used token", &["refused: "], |setup| {
        setup.can_join(&good.to_text())
    })
}

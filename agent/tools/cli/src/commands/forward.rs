//! `fpagent forward`: forwards local TCP ports to a VM.

use std::{io, net::SocketAddr, rc::Rc};

use guest::channel::abortive;
use portable::sys::loopback::listen_privately;
use proto::v1::{
    ForwardRequest, ForwardResponse, ForwardStart, forward_request::Part as In,
    forward_response::Part as Out,
};
use serde_json::json;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpListener, TcpStream, lookup_host},
    signal::ctrl_c,
    task::LocalSet,
};
use tokio_util::io::InspectReader;

use super::{service::Service, worktree_vm::request_marker};
use crate::{args::work::ForwardArgs, context::Context};
use client::{
    failure::{Failure, FailureKind},
    forward::{Opened, open},
    reach::Reach,
};

/// Bytes to read at once.
const READ: usize = 32 << 10;

pub(crate) async fn run(context: &Context, args: ForwardArgs) -> Result<(), Failure> {
    let reach = Rc::new(context.reach()?);
    let host = match args.service {
        Some(name) => {
            Service::find(&reach, &args.vm, name)
                .await?
                .address(&reach)
                .await?
        }
        None => String::new(),
    };

    let all = LocalSet::new();
    for pair in args.ports {
        let listener = bind(&pair.local).await.map_err(|error| {
            let hint = "choose another local port, or 0 for one that is free";
            Failure::refused(format!("cannot listen on {}: {error}", pair.local), hint)
        })?;
        let address = listener.local_addr()?;
        let forwarding = json!({
            "vm": args.vm,
            "address": address,
            "localPort": address.port(),
            "guestPort": pair.guest,
        });
        context.stream([forwarding].into_iter(), |_| {
            format!(
                "forwarding {address} to port {} of {}; Ctrl-C ends it",
                pair.guest, args.vm
            )
        })?;

        let reach = Rc::clone(&reach);
        let target = ForwardStart {
            vm: args.vm.clone(),
            host: host.clone(),
            port: pair.guest.into(),
            ..ForwardStart::default()
        };
        all.spawn_local(listen(listener, move |connection| {
            forward(Rc::clone(&reach), target.clone(), connection)
        }));
    }
    all.run_until(async { Ok(ctrl_c().await?) }).await
}

/// Listens on the first address of `HOST:PORT` that works.
async fn bind(local: &str) -> io::Result<TcpListener> {
    let mut listener = Err(io::ErrorKind::AddrNotAvailable.into());
    for address in lookup_host(local).await? {
        listener = listener.or_else(|_| listen_privately(address));
    }
    listener
}

/// Accepts connections until the command ends, and runs `carry` for each in a local task.
pub(super) async fn listen<F>(listener: TcpListener, carry: impl Fn(TcpStream) -> F)
where
    F: Future<Output = Result<(), Failure>> + 'static,
{
    loop {
        let (connection, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                eprintln!("fpagent: cannot accept a connection: {error}");
                tokio::time::sleep(std::time::Duration::from_millis(100)).await;
                continue;
            }
        };
        let carrying = carry(connection);
        tokio::task::spawn_local(async move {
            if let Err(failure) = carrying.await {
                print_failure(peer, &failure);
            }
        });
    }
}

fn print_failure(peer: SocketAddr, failure: &Failure) {
    let line = failure.line();
    eprintln!("{line} (connection from {peer})");
}

pub(super) async fn forward(
    reach: Rc<Reach>,
    target: ForwardStart,
    connection: TcpStream,
) -> Result<(), Failure> {
    // Send small writes at once. If the option cannot be set, the connection still works.
    let _as_it_is = connection.set_nodelay(true);
    let (from, to) = abortive::split(connection);
    let from = InspectReader::new(from, request_marker(&target.vm));
    carry(open(&reach, &target, None).await?, from, to).await
}

/// Carries one connection until both sides have closed it.
pub(super) async fn carry(
    (requests, mut answers): Opened,
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
) -> Result<(), Failure> {
    let inward = async {
        let mut buffer = vec![0; READ];
        loop {
            let part = match from.read(&mut buffer).await.map_err(local_failure)? {
                0 => In::End(true),
                count => In::Data(buffer[..count].to_vec().into()),
            };
            let ends = matches!(part, In::End(_));
            let request = ForwardRequest { part: Some(part) };
            if requests.send(request).await.is_err() || ends {
                break;
            }
        }
        // Keep the requests open until the guest has closed its side: their end would break the
        // connection.
        std::future::pending::<Result<(), Failure>>().await
    };

    let outward = async {
        loop {
            match answers.message().await {
                Ok(Some(ForwardResponse {
                    part: Some(Out::Data(bytes)),
                })) => to.write_all(&bytes).await.map_err(local_failure)?,
                Ok(Some(ForwardResponse {
                    part: Some(Out::End(_)),
                })) => to.shutdown().await.map_err(local_failure)?,
                Ok(Some(_)) => {}
                Ok(None) => return Ok(()),
                Err(status) => return Err(Failure::from(status)),
            }
        }
    };

    let outcome: Result<(), Failure> = tokio::select! {
        result = inward => result,
        result = outward => result,
    };
    match outcome {
        // The local program closed the connection first.
        Err(failure) if failure.kind == FailureKind::NoReader => Ok(()),
        other => other,
    }
}

fn local_failure(error: io::Error) -> Failure {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, NotConnected};

    match error.kind() {
        BrokenPipe | ConnectionReset | NotConnected => {
            Failure::new(FailureKind::NoReader, error, "")
        }
        _ => Failure::refused(format!("the local connection failed: {error}"), ""),
    }
}

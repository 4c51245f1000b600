//! Local ports that lead to a machine. They are served by tasks of the caller's `LocalSet`.

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr},
    num::NonZeroU16,
    rc::Rc,
};

use client::{failure::Failure, reach::Reach};
use guest::channel::abortive;
use portable::sys::loopback::listen_privately;
use proto::v1::ForwardStart;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    task::spawn_local,
};

use crate::commands::forward;

/// Returns each of `ports` with its local port. That is the same each time if it is free, so that a browser's tabs stay valid.
pub(super) fn forward(
    reach: &Rc<Reach>,
    vm: &str,
    ports: &[NonZeroU16],
) -> io::Result<Vec<(NonZeroU16, u16)>> {
    let mut all = Vec::new();
    for &port in ports {
        let [high, low, ..] = *blake3::hash(format!("{vm} {port}").as_bytes()).as_bytes();
        let listener =
            listen(20_000 + u16::from_be_bytes([high, low]) % 10_000).or_else(|_| listen(0))?;
        all.push((port, listener.local_addr()?.port()));

        let reach = Rc::clone(reach);
        let target = ForwardStart {
            vm: vm.to_owned(),
            port: port.get().into(),
            ..ForwardStart::default()
        };
        spawn_local(forward::listen(listener, move |connection| {
            forward::forward(Rc::clone(&reach), target.clone(), connection)
        }));
    }
    Ok(all)
}

/// Returns the port of a SOCKS5 proxy whose connections start in the guest. A browser with it sees the guest's `localhost`.
pub(super) fn proxy(reach: &Rc<Reach>, vm: &str) -> io::Result<u16> {
    let listener = listen(0)?;
    let port = listener.local_addr()?.port();
    let (reach, vm) = (Rc::clone(reach), vm.to_owned());
    spawn_local(forward::listen(listener, move |connection| {
        serve_socks(Rc::clone(&reach), vm.clone(), connection)
    }));
    Ok(port)
}

fn listen(port: u16) -> io::Result<TcpListener> {
    listen_privately((Ipv4Addr::LOCALHOST, port).into())
}

/// Serves `CONNECT` of RFC 1928, without authentication.
async fn serve_socks(reach: Rc<Reach>, vm: String, mut client: TcpStream) -> Result<(), Failure> {
    const SUCCEEDED: u8 = 0;
    const REFUSED: u8 = 5;

    // Browsers open connections that they never use, and report failed ones themselves.
    let Ok((mut host, port)) = read_destination(&mut client).await else {
        return Ok(());
    };
    if host == "localhost" || host.ends_with(".localhost") {
        host.clear();
    }
    let target = ForwardStart {
        vm,
        host,
        port: port.into(),
        ..ForwardStart::default()
    };
    let opened = client::forward::open(&reach, &target, None).await;

    let reply = if opened.is_ok() { SUCCEEDED } else { REFUSED };
    let replied = client.write_all(&[5, reply, 0, 1, 0, 0, 0, 0, 0, 0]).await;
    let (Ok(opened), Ok(())) = (opened, replied) else {
        return Ok(());
    };
    let (from, to) = abortive::split(client);
    forward::carry(opened, from, to).await
}

async fn read_destination(client: &mut TcpStream) -> io::Result<(String, u16)> {
    client.set_nodelay(true)?;
    let _version = client.read_u8().await?;
    let _methods = read_counted(client).await?;
    client.write_all(&[5, 0]).await?;

    let host = match client.read_u32().await?.to_be_bytes() {
        [5, 1, 0, 1] => Ipv4Addr::from(client.read_u32().await?).to_string(),
        [5, 1, 0, 3] => String::from_utf8_lossy(&read_counted(client).await?).into_owned(),
        [5, 1, 0, 4] => Ipv6Addr::from(client.read_u128().await?).to_string(),
        _ => return Err(io::ErrorKind::Unsupported.into()),
    };
    Ok((host, client.read_u16().await?))
}

/// Reads bytes after their number.
async fn read_counted(client: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; client.read_u8().await?.into()];
    client.read_exact(&mut bytes).await?;
    Ok(bytes)
}

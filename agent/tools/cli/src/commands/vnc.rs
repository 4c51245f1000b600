//! `fpagent vnc`: serves a VM's screen to VNC viewers on this computer.

mod password;

use std::{net::Ipv4Addr, rc::Rc};

use client::{ask, failure::Failure, reach::Reach};
use formats::sizes::MAX_VNC_ROWS;
use portable::sys::loopback::listen_privately;
use proto::v1::{GetVmRequest, VncRequest, VncResponse};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpStream, tcp::OwnedReadHalf},
    signal::ctrl_c,
    sync::mpsc,
    task::LocalSet,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Streaming};

use self::password::{OWN_HANDSHAKE, Password, SERVER_HANDSHAKE_BYTES};
use super::forward::listen;
use crate::{args::screen::VncArgs, context::Context};

/// Number of requests to send ahead of the VM's node.
const AHEAD: usize = 4;
/// Bytes to read at once.
const READ: usize = 4 << 10;

pub(crate) async fn run(context: &Context, args: VncArgs) -> Result<(), Failure> {
    let reach = context.reach()?;
    // A viewer would only say that the connection was closed.
    drop(open(&reach, &args, &[]).await?);
    warn_if_cut(&reach, &args.vm).await?;

    let address = (Ipv4Addr::LOCALHOST, args.port);
    let listener = listen_privately(address.into()).map_err(|error| {
        let hint = "choose another --port, or 0 for one that is free";
        Failure::refused(
            format!("cannot listen on port {}: {error}", args.port),
            hint,
        )
    })?;
    let password = (!args.no_password).then(Password::generate).transpose()?;
    let login = password.map_or_else(String::new, |one| {
        format!("; its password is {}", one.text())
    });
    context.say(format_args!(
        "the screen of {} is at vnc://{}{login}; Ctrl-C ends it",
        args.vm,
        listener.local_addr()?
    ))?;

    let reach = Rc::new(reach);
    let args = Rc::new(args);
    let viewers = LocalSet::new();
    viewers.spawn_local(listen(listener, move |connection| {
        carry(Rc::clone(&reach), Rc::clone(&args), password, connection)
    }));
    viewers.run_until(async { Ok(ctrl_c().await?) }).await
}

async fn warn_if_cut(reach: &Reach, vm: &str) -> Result<(), Failure> {
    let request = GetVmRequest { vm: vm.to_owned() };
    let screen = ask!(reach, vms.get_vm, request.clone())?.screen;
    if screen.is_some_and(|screen| screen.height > MAX_VNC_ROWS) {
        eprintln!(
            "fpagent: warning: viewers show only the top {MAX_VNC_ROWS} rows; `screenshot` and `input` reach the whole screen"
        );
    }
    Ok(())
}

type Opened = (mpsc::Sender<VncRequest>, Streaming<VncResponse>);

async fn open(reach: &Reach, args: &VncArgs, data: &'static [u8]) -> Result<Opened, Failure> {
    let opened = reach.call(async |attempt| {
        let (sender, inputs) = mpsc::channel(AHEAD);
        let first = VncRequest {
            vm: args.vm.clone(),
            data: data.into(),
        };
        // The channel is empty, so this cannot fail.
        let _kept = sender.try_send(first);

        let request = Request::new(ReceiverStream::new(inputs));
        let answer = if args.view_only {
            attempt.screens().watch_screen(request).await?
        } else {
            attempt.screens().control_screen(request).await?
        };
        Ok(answer.map(|answers| (sender, answers)))
    });
    opened.await
}

/// Carries one viewer's connection until the VM's node ends the call.
async fn carry(
    reach: Rc<Reach>,
    args: Rc<VncArgs>,
    password: Option<Password>,
    mut connection: TcpStream,
) -> Result<(), Failure> {
    // Send small writes at once. If the option cannot be set, the connection still works.
    let _as_it_is = connection.set_nodelay(true);

    let mut handshake: &[u8] = &[];
    let mut unwanted = 0;
    if let Some(password) = password {
        match password.check(&mut connection).await {
            Ok(true) => {}
            Ok(false) => {
                return Err(Failure::refused(
                    "the viewer's password is wrong",
                    "enter the one that is printed above",
                ));
            }
            // Many viewers disconnect while they ask their user for the password.
            Err(_) => return Ok(()),
        }
        handshake = OWN_HANDSHAKE;
        unwanted = SERVER_HANDSHAKE_BYTES;
    }

    let (requests, mut answers) = open(&reach, &args, handshake).await?;
    let (from_viewer, mut to_viewer) = connection.into_split();

    // A script may leave before its last keys are typed. Ending the call then would discard them.
    let outward = async {
        while let Some(answer) = answers.message().await? {
            let skipped = unwanted.min(answer.data.len());
            unwanted -= skipped;
            let _viewer_may_be_gone = to_viewer.write_all(&answer.data[skipped..]).await;
        }
        Ok(())
    };
    let inward = async {
        send_until_closed(from_viewer, requests).await;
        std::future::pending().await
    };

    tokio::select! {
        ended = outward => ended,
        never = inward => never,
    }
}

async fn send_until_closed(mut viewer: OwnedReadHalf, requests: mpsc::Sender<VncRequest>) {
    let mut buffer = vec![0; READ];
    while let Ok(count @ 1..) = viewer.read(&mut buffer).await {
        let request = VncRequest {
            vm: String::new(),
            data: buffer[..count].to_vec().into(),
        };
        if requests.send(request).await.is_err() {
            return;
        }
    }
}

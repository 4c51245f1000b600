//! `fpagent ssh-server`: an SSH server for one VM, on standard input and output.

use std::{
    io,
    os::fd::{AsFd, OwnedFd},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use client::{ask, failure::Failure, reach::Reach};
use proto::v1::{ForwardStart, GetVmRequest};
use russh::{
    Channel, ChannelId, ChannelOpenFailure, Pty,
    keys::ssh_key::private::Ed25519Keypair,
    server::{Auth, ChannelOpenHandle, Config, Handler, Msg, Session, run_stream},
};
use rustix::rand::{GetRandomFlags, getrandom};
use tokio::{
    net::unix::pipe::{Receiver, Sender},
    sync::mpsc,
    task::{LocalSet, spawn_local},
    time::timeout,
};

use super::session;
use crate::{args::ssh::ServerArgs, commands::forward, context::Context};

/// Number of new channels that wait for their tasks.
const WAITING_CHANNELS: usize = 64;
/// Time for the sessions to end their programs once the connection is gone. A guest ends them itself a little later.
const ENDING_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn serve(context: &Context, args: ServerArgs) -> Result<(), Failure> {
    let reach = Rc::new(context.reach()?);
    // OpenSSH shows this command's errors, but would only say "closed" about those of a channel.
    let request = GetVmRequest {
        vm: vm_of(&args.host),
    };
    let vm = ask!(reach, vms.get_vm, request.clone())?.id;

    let (channels, mut opened) = mpsc::channel(WAITING_CHANNELS);
    let connection = Connection {
        user: String::new(),
        channels,
    };
    let running = run_stream(config()?, standard_streams()?, connection).await;
    let running = running.map_err(|error| Failure::refused(error, ""))?;

    let tasks = LocalSet::new();
    tasks.spawn_local(async move {
        while let Some(channel) = opened.recv().await {
            spawn_local(attend(Rc::clone(&reach), vm.clone(), channel));
        }
    });
    // OpenSSH reports why the connection has ended.
    let _ended = tasks.run_until(running).await;
    let _in_time = timeout(ENDING_TIMEOUT, tasks).await;
    Ok(())
}

/// Turns `NAME.DOMAIN` into `NAME`, and `NAME.OWNER.DOMAIN` into `OWNER/NAME`.
fn vm_of(host: &str) -> String {
    let without_domain = host.rsplit_once('.').map_or(host, |(start, _)| start);
    match without_domain.split_once('.') {
        Some((name, owner)) => format!("{owner}/{name}"),
        None => without_domain.to_owned(),
    }
}

fn config() -> io::Result<Arc<Config>> {
    let mut seed = [0; 32];
    getrandom(&mut seed, GetRandomFlags::empty())?;

    let mut config = Config::default();
    config.keys.push(Ed25519Keypair::from_seed(&seed).into());
    config.inactivity_timeout = None;
    Ok(Arc::new(config))
}

/// Depending on its build, OpenSSH gives a proxy command pipes or a socket.
fn standard_streams() -> io::Result<tokio::io::Join<Receiver, Sender>> {
    fn non_blocking(stream: impl AsFd) -> io::Result<OwnedFd> {
        rustix::io::ioctl_fionbio(&stream, true)?;
        stream.as_fd().try_clone_to_owned()
    }

    let input = Receiver::from_owned_fd_unchecked(non_blocking(io::stdin())?)?;
    let output = Sender::from_owned_fd_unchecked(non_blocking(io::stdout())?)?;
    Ok(tokio::io::join(input, output))
}

/// A channel that the client has opened.
enum NewChannel {
    Session {
        channel: Channel<Msg>,
        user: String,
    },
    Forward {
        channel: Channel<Msg>,
        reply: ChannelOpenHandle,
        host: String,
        port: u32,
    },
}

async fn attend(reach: Rc<Reach>, vm: String, channel: NewChannel) {
    match channel {
        NewChannel::Session { channel, user } => session::attend(&reach, vm, user, channel).await,
        NewChannel::Forward {
            channel,
            reply,
            host,
            port,
        } => {
            let target = ForwardStart {
                vm,
                // Not every image can resolve this name.
                host: if host == "localhost" {
                    String::new()
                } else {
                    host
                },
                port,
                sandbox: false,
            };
            if let Err(failure) = connect(&reach, &target, channel, reply).await {
                eprint!("{}\r\n", failure.line());
            }
        }
    }
}

async fn connect(
    reach: &Reach,
    target: &ForwardStart,
    channel: Channel<Msg>,
    reply: ChannelOpenHandle,
) -> Result<(), Failure> {
    let opened = match forward::open(reach, target).await {
        Ok(opened) => opened,
        Err(failure) => {
            reply.reject(ChannelOpenFailure::ConnectFailed).await;
            return Err(failure);
        }
    };
    reply.accept().await;

    let (from, to) = tokio::io::split(channel.into_stream());
    forward::carry(opened, from, to).await
}

/// Answers the client's requests, and hands its channels over. Their tasks get the requests, too.
struct Connection {
    user: String,
    channels: mpsc::Sender<NewChannel>,
}

impl Connection {
    async fn hand_over(&self, channel: NewChannel) -> Result<(), russh::Error> {
        let sent = self.channels.send(channel).await;
        sent.map_err(|_| russh::Error::SendError)
    }
}

impl Handler for Connection {
    type Error = russh::Error;

    /// The agent checks each call.
    async fn auth_none(&mut self, user: &str) -> Result<Auth, Self::Error> {
        user.clone_into(&mut self.user);
        Ok(Auth::Accept)
    }

    async fn channel_open_session(
        &mut self,
        channel: Channel<Msg>,
        reply: ChannelOpenHandle,
        _: &mut Session,
    ) -> Result<(), Self::Error> {
        reply.accept().await;
        let user = self.user.clone();
        self.hand_over(NewChannel::Session { channel, user }).await
    }

    async fn channel_open_direct_tcpip(
        &mut self,
        channel: Channel<Msg>,
        host: &str,
        port: u32,
        _: &str,
        _: u32,
        reply: ChannelOpenHandle,
        _: &mut Session,
    ) -> Result<(), Self::Error> {
        let host = host.to_owned();
        self.hand_over(NewChannel::Forward {
            channel,
            reply,
            host,
            port,
        })
        .await
    }

    async fn pty_request(
        &mut self,
        channel: ChannelId,
        _: &str,
        _: u32,
        _: u32,
        _: u32,
        _: u32,
        _: &[(Pty, u32)],
        session: &mut Session,
    ) -> Result<(), Self::Error> {
        session.channel_success(channel)
    }

    async fn env_request(
        &mut self,
        channel: ChannelId,
        _: &str,
        _: &str,
        session: &mut Session,
    ) -> Result<(), Self::Error> {
        session.channel_success(channel)
    }

    async fn shell_request(
        &mut self,
        channel: ChannelId,
        session: &mut Session,
    ) -> Result<(), Self::Error> {
        session.channel_success(channel)
    }

    async fn exec_request(
        &mut self,
        channel: ChannelId,
        _: &[u8],
        session: &mut Session,
    ) -> Result<(), Self::Error> {
        session.channel_success(channel)
    }

    async fn subsystem_request(
        &mut self,
        channel: ChannelId,
        name: &str,
        session: &mut Session,
    ) -> Result<(), Self::Error> {
        if name == session::SFTP {
            session.channel_success(channel)
        } else {
            session.channel_failure(channel)
        }
    }

    async fn x11_request(
        &mut self,
        channel: ChannelId,
        _: bool,
        _: &str,
        _: &str,
        _: u32,
        session: &mut Session,
    ) -> Result<(), Self::Error> {
        session.channel_failure(channel)
    }
}

#[cfg(test)]
mod tests {
    use super::vm_of;

    #[test]
    fn host_names_lead_to_vms() {
        let hosts = ["web", "ann/web", "web.fp", "web.ann.lab"];
        assert_eq!(hosts.map(vm_of), ["web", "ann/web", "web", "ann/web"]);
    }
}

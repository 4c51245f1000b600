//! `fpagent ssh-server`: an SSH server for one VM, on standard input and output.

use std::{
    collections::BTreeMap,
    io,
    os::fd::{AsFd, OwnedFd},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use client::{ask, failure::Failure, reach::Reach};
use proto::v1::{ForwardStart, GetVmRequest};
use ring::rand;
use russh::{
    Channel, ChannelId, Pty, Sig, SshId,
    keys::ssh_key::private::Ed25519Keypair,
    server::{
        Auth, ChannelOpenHandle, Config, Handler, Msg, Session, VerifiedPublicKey, run_stream,
    },
};
use tokio::{
    net::unix::pipe::{Receiver, Sender},
    sync::mpsc,
    task::{LocalSet, spawn_local},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use super::{
    program::{self, ProgramBuilder},
    session::{self, SessionChannel},
    tunnel::TunnelChannel,
};
use crate::{args::ssh::ServerArgs, context::Context, talk::PeerEvent};

/// Number of new channels that wait for their tasks.
const WAITING_CHANNELS: usize = 64;
/// Number of signals and new sizes that wait for a session. Further ones are dropped.
const WAITING_CONTROLS: usize = 1024;
/// Time for the programs to take their last input once the connection is gone.
const LAST_INPUT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for the sessions to hang up after that. A guest does that itself a little later.
const ENDING_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn serve(context: &Context, args: ServerArgs) -> Result<(), Failure> {
    let reach = Rc::new(context.reach()?);
    // OpenSSH shows this command's errors, but would only say "closed" about those of a channel.
    let request = GetVmRequest {
        vm: vm_of(&args.host),
    };
    let vm = ask!(reach, vms.get_vm, request.clone())?.id;

    let (channels, mut opened) = mpsc::channel(WAITING_CHANNELS);
    let disconnected = CancellationToken::new();
    let given_up = CancellationToken::new();
    let connection = Connection {
        vm,
        user: String::new(),
        open: BTreeMap::new(),
        disconnected: disconnected.clone(),
        given_up: given_up.clone(),
        channels,
    };
    let running = run_stream(config()?, standard_streams()?, connection).await;
    let running = running.map_err(|error| Failure::refused(error, ""))?;

    let mut tasks = LocalSet::new();
    tasks.spawn_local(async move {
        while let Some(channel) = opened.recv().await {
            spawn_local(attend(Rc::clone(&reach), channel));
        }
    });
    // OpenSSH reports why the connection has ended.
    let _ended = tasks.run_until(running).await;

    disconnected.cancel();
    if timeout(LAST_INPUT_TIMEOUT, &mut tasks).await.is_err() {
        given_up.cancel();
        let _in_time = timeout(ENDING_TIMEOUT, tasks).await;
    }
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
    let seed = rand::generate(&rand::SystemRandom::new());
    let seed = seed
        .map_err(|_| io::Error::other("cannot get random numbers"))?
        .expose();

    let mut config = Config::default();
    config.keys.push(Ed25519Keypair::from_seed(&seed).into());
    // Without this name, asyncssh swaps the two paths of a new symbolic link.
    config.server_id = SshId::Standard("SSH-2.0-fpagent like OpenSSH".into());
    config.inactivity_timeout = None;
    // A full queue would stop all channels. The window bounds its data; but while that is unread, russh adds a small notice
    // for each window of output.
    config.channel_buffer_size = usize::MAX;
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
    Session(SessionChannel),
    Tunnel(TunnelChannel),
}

async fn attend(reach: Rc<Reach>, channel: NewChannel) {
    match channel {
        NewChannel::Session(session) => {
            let _done = session.closed.clone().drop_guard();
            session.attend(&reach).await;
        }
        NewChannel::Tunnel(tunnel) => {
            let _done = tunnel.closed.clone().drop_guard();
            tunnel.attend(&reach).await;
        }
    }
}

/// Reaches the task of a channel past its unread data.
struct OpenChannel {
    /// Cancelled when either side has closed the channel.
    closed: CancellationToken,
    /// Only for a session.
    controls: Option<mpsc::Sender<PeerEvent>>,
}

/// Answers the client's requests, and hands its channels over. Their tasks get the requests, too.
struct Connection {
    vm: String,
    user: String,
    open: BTreeMap<ChannelId, OpenChannel>,
    disconnected: CancellationToken,
    given_up: CancellationToken,
    channels: mpsc::Sender<NewChannel>,
}

impl Connection {
    /// The agent checks each call, so any method will do. paramiko never tries `none`.
    fn admit(&mut self, user: &str) -> Auth {
        user.clone_into(&mut self.user);
        Auth::Accept
    }

    /// Returns [`OpenChannel::closed`].
    fn register(
        &mut self,
        id: ChannelId,
        controls: Option<mpsc::Sender<PeerEvent>>,
    ) -> CancellationToken {
        self.open.retain(|_, open| !open.closed.is_cancelled());

        let closed = self.disconnected.child_token();
        self.open.insert(
            id,
            OpenChannel {
                closed: closed.clone(),
                controls,
            },
        );
        closed
    }

    fn control(&self, id: ChannelId, event: PeerEvent) {
        if let Some(controls) = self.open.get(&id).and_then(|open| open.controls.as_ref()) {
            let _ended_or_flooded = controls.try_send(event);
        }
    }

    async fn open_tunnel(
        &mut self,
        channel: Channel<Msg>,
        reply: ChannelOpenHandle,
        host: &str,
        port: u32,
    ) -> Result<(), russh::Error> {
        let target = ForwardStart {
            vm: self.vm.clone(),
            host: host.to_owned(),
            port,
            user: self.user.clone(),
            sandbox: false,
            step: String::new(),
            joins_step: String::new(),
        };
        let closed = self.register(channel.id(), None);
        self.hand_over(NewChannel::Tunnel(TunnelChannel {
            channel,
            reply,
            target,
            closed,
        }))
        .await
    }

    async fn hand_over(&self, channel: NewChannel) -> Result<(), russh::Error> {
        let sent = self.channels.send(channel).await;
        sent.map_err(|_| russh::Error::SendError)
    }
}

impl Handler for Connection {
    type Error = russh::Error;

    async fn auth_none(&mut self, user: &str) -> Result<Auth, Self::Error> {
        Ok(self.admit(user))
    }

    async fn auth_password(&mut self, user: &str, _: &str) -> Result<Auth, Self::Error> {
        Ok(self.admit(user))
    }

    async fn auth_publickey(
        &mut self,
        user: &str,
        _: VerifiedPublicKey<'_>,
    ) -> Result<Auth, Self::Error> {
        Ok(self.admit(user))
    }

    async fn channel_open_session(
        &mut self,
        channel: Channel<Msg>,
        reply: ChannelOpenHandle,
        session: &mut Session,
    ) -> Result<(), Self::Error> {
        reply.accept().await;

        let (sender, controls) = mpsc::channel(WAITING_CONTROLS);
        let session = SessionChannel {
            closed: self.register(channel.id(), Some(sender)),
            given_up: self.given_up.clone(),
            channel,
            connection: session.handle(),
            program: ProgramBuilder::new(self.vm.clone(), self.user.clone()),
            controls,
        };
        self.hand_over(NewChannel::Session(session)).await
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
        // A client of `ssh -D` must not reach Unix sockets by such a name. Dropping `reply` refuses the channel.
        if host.starts_with('/') {
            return Ok(());
        }

        // Not every image can resolve this name.
        let host = if host == "localhost" { "" } else { host };
        self.open_tunnel(channel, reply, host, port).await
    }

    async fn channel_open_direct_streamlocal(
        &mut self,
        channel: Channel<Msg>,
        path: &str,
        reply: ChannelOpenHandle,
        _: &mut Session,
    ) -> Result<(), Self::Error> {
        // sshd, too, looks for a relative path in the root directory.
        let path = format!("/{}", path.trim_start_matches('/'));
        self.open_tunnel(channel, reply, &path, 0).await
    }

    async fn channel_close(
        &mut self,
        channel: ChannelId,
        _: &mut Session,
    ) -> Result<(), Self::Error> {
        if let Some(open) = self.open.remove(&channel) {
            open.closed.cancel();
        }
        Ok(())
    }

    async fn signal(
        &mut self,
        channel: ChannelId,
        signal: Sig,
        _: &mut Session,
    ) -> Result<(), Self::Error> {
        if let Some(number) = session::signal_number(&signal) {
            self.control(channel, PeerEvent::Signal(number));
        }
        Ok(())
    }

    async fn window_change_request(
        &mut self,
        channel: ChannelId,
        columns: u32,
        rows: u32,
        _: u32,
        _: u32,
        _: &mut Session,
    ) -> Result<(), Self::Error> {
        self.control(channel, PeerEvent::Resized(program::size(rows, columns)));
        Ok(())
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
        if name == program::SFTP {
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

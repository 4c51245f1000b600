//! Carries out one session of SSH, as a program in the guest.

use std::{future::pending, io};

use bytes::Bytes;
use client::{
    exec::BY_SIGNAL,
    failure::{Failure, FailureKind},
    reach::Reach,
};
use proto::v1::{ExecStart, TerminalSize, exec_end::How};
use russh::{Channel, ChannelMsg, ChannelReadHalf, ChannelWriteHalf, server::Msg};

use crate::talk::{Peer, PeerEvent, Talk};

/// The only subsystem.
pub(super) const SFTP: &str = "sftp";
/// OpenSSH's exit code for its own errors.
const FAILED: u32 = 255;
/// The number of standard error in a channel.
const ERRORS: u32 = 1;

/// The scripts that start the three kinds of sessions. As with sshd, each begins in the user's home.
const HOME: &str = "cd 2>/dev/null || cd /";
const LOGIN: &str = r#"exec "$SHELL" -l"#;
const COMMAND: &str = r#"exec "$SHELL" -c "$1""#;
const FILE_SERVER: &str = r#"
for server in /usr/lib/openssh/sftp-server /usr/libexec/openssh/sftp-server /usr/lib/ssh/sftp-server; do
    [ ! -x $server ] || exec $server
done
PATH=/dev/.forkypig:/usr/local/sbin:/usr/local/bin:$PATH
case $(fpguest --help) in *sftp*) exec fpguest sftp ;; esac
echo "this VM's guest agent is too old to serve files: use fpagent cp, or install OpenSSH's sftp-server" >&2
exit 127"#;

/// Runs what the client asks for, and tells it the exit code.
pub(super) async fn attend(reach: &Reach, vm: String, user: String, channel: Channel<Msg>) {
    let (requests, answers) = channel.split();
    let mut client = Client {
        requests,
        answers,
        has_terminal: false,
    };
    let start = ExecStart {
        vm,
        user,
        cwd: "/".into(),
        input: true,
        ..ExecStart::default()
    };

    let code = match run(reach, &mut client, start).await {
        Ok(code) => code,
        Err(failure) if failure.kind.is_silent() => FAILED,
        Err(failure) => {
            let line = format!("{}\r\n", failure.line());
            let _client_may_be_gone = client.write_errors(line.into()).await;
            FAILED
        }
    };
    let _client_may_be_gone = client.close(code).await;
}

async fn run(reach: &Reach, client: &mut Client, start: ExecStart) -> Result<u32, Failure> {
    let start = client.read_request(start).await?;
    let (talk, opened) = Talk::start(reach, client, start).await?;

    match talk.until_end(opened).await?.how {
        Some(How::Code(code)) => Ok(code.cast_unsigned()),
        Some(How::Signal(signal)) => Ok((BY_SIGNAL + signal).cast_unsigned()),
        Some(How::NotStarted(why)) => {
            Err(Failure::refused(format!("cannot start a shell: {why}"), ""))
        }
        Some(How::TimedOut(_)) | None => Err(Failure::refused(
            "the agent did not say how the shell ended",
            "",
        )),
    }
}

/// The client's side of a session.
struct Client {
    requests: ChannelReadHalf,
    answers: ChannelWriteHalf<Msg>,
    has_terminal: bool,
}

impl Client {
    async fn receive(&mut self) -> Result<ChannelMsg, Failure> {
        match self.requests.wait().await {
            None | Some(ChannelMsg::Close) => Err(Failure::new(FailureKind::NoReader, "", "")),
            Some(message) => Ok(message),
        }
    }

    /// Completes `start` with the client's terminal, variables and program.
    async fn read_request(&mut self, mut start: ExecStart) -> Result<ExecStart, Failure> {
        let (script, command) = loop {
            match self.receive().await? {
                ChannelMsg::RequestPty {
                    term,
                    col_width,
                    row_height,
                    ..
                } => {
                    self.has_terminal = true;
                    start.terminal = Some(size(row_height, col_width));
                    start.env.push(format!("TERM={term}").into());
                }
                ChannelMsg::SetEnv {
                    variable_name,
                    variable_value,
                    ..
                } => {
                    start
                        .env
                        .push(format!("{variable_name}={variable_value}").into());
                }
                ChannelMsg::RequestShell { .. } => break (LOGIN, Vec::new()),
                ChannelMsg::Exec { command, .. } => break (COMMAND, command),
                ChannelMsg::RequestSubsystem { name, .. } if name == SFTP => {
                    break (FILE_SERVER, Vec::new());
                }
                _ => {}
            }
        };

        let script = format!("{HOME}; {script}");
        start.argv = vec![
            "/bin/sh".into(),
            "-c".into(),
            script.into(),
            "sh".into(),
            command.into(),
        ];
        Ok(start)
    }

    async fn close(&self, code: u32) -> Result<(), russh::Error> {
        self.answers.exit_status(code).await?;
        self.answers.eof().await?;
        self.answers.close().await
    }
}

impl Peer for Client {
    async fn next(&mut self, takes_input: bool) -> Result<PeerEvent, Failure> {
        // Input and requests share one queue.
        if !takes_input {
            return pending().await;
        }
        loop {
            match self.receive().await? {
                ChannelMsg::Data { data } => return Ok(PeerEvent::Input(data)),
                ChannelMsg::Eof => return Ok(PeerEvent::InputEnd),
                ChannelMsg::WindowChange {
                    col_width,
                    row_height,
                    ..
                } if self.has_terminal => {
                    return Ok(PeerEvent::Resized(size(row_height, col_width)));
                }
                _ => {}
            }
        }
    }

    async fn write_output(&mut self, bytes: Bytes) -> io::Result<()> {
        self.answers.data_bytes(bytes).await.map_err(gone)
    }

    async fn write_errors(&mut self, bytes: Bytes) -> io::Result<()> {
        self.answers
            .extended_data_bytes(ERRORS, bytes)
            .await
            .map_err(gone)
    }

    fn has_terminal(&self) -> bool {
        self.has_terminal
    }
}

fn gone(error: russh::Error) -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, error)
}

/// A client without a terminal of its own sends zeros.
fn size(rows: u32, columns: u32) -> TerminalSize {
    if rows == 0 || columns == 0 {
        return TerminalSize {
            rows: 24,
            columns: 80,
        };
    }
    TerminalSize { rows, columns }
}

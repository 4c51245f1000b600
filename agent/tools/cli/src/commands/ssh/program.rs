//! Turns the first requests of an SSH session into the program that the guest runs for it.

use proto::v1::{ExecStart, TerminalSize};
use russh::{ChannelMsg, Pty};

/// The only subsystem.
pub(super) const SFTP: &str = "sftp";

/// Programs recognise a session by these variables. With the first, bash also reads `~/.bashrc` for a command.
const VARIABLES: [&str; 2] = [
    "SSH_CLIENT=127.0.0.1 0 22",
    "SSH_CONNECTION=127.0.0.1 0 127.0.0.1 22",
];

/// As with sshd, each session begins in the user's home.
const HOME: &str = "cd 2>/dev/null || cd /; unset OLDPWD";
/// Starts a login shell. `$1` is the default `PATH`. `/etc/profile` may replace another one, such as that of a container
/// image. A second shell then gets the profile's environment with the lost directories.
const LOGIN: &str = r#"
case ${SHELL##*/} in sh | ash | bash | dash | ksh | zsh) ;; *) exec "$SHELL" -l ;; esac
[ "$PATH" != "$1" ] || exec "$SHELL" -l
FP_PATH=:$PATH exec "$SHELL" -l -c '
while [ -n "$FP_PATH" ]; do
    case :$PATH: in *:"${FP_PATH##*:}":*) ;; *) PATH=${FP_PATH##*:}:$PATH ;; esac
    FP_PATH=${FP_PATH%:*}
done
unset FP_PATH
exec "$SHELL"'"#;
const COMMAND: &str = r#"exec "$SHELL" -c "$1""#;
const FILE_SERVER: &str = r#"
for server in /usr/lib/openssh/sftp-server /usr/libexec/openssh/sftp-server /usr/lib/ssh/sftp-server; do
    [ ! -x $server ] || exec $server
done
PATH=/dev/.forkypig:/usr/local/sbin:/usr/local/bin:$PATH
case $(fpguest --help) in *sftp*) exec fpguest sftp ;; esac
echo "this VM's guest agent is too old to serve files: use fpagent cp, or install OpenSSH's sftp-server" >&2
exit 127"#;

/// The modes of a terminal that are passed on, with their names in `stty`.
const KEYS: [(Pty, &str); 6] = [
    (Pty::VINTR, "intr"),
    (Pty::VQUIT, "quit"),
    (Pty::VERASE, "erase"),
    (Pty::VKILL, "kill"),
    (Pty::VEOF, "eof"),
    (Pty::VSUSP, "susp"),
];
const FLAGS: [(Pty, &str); 8] = [
    (Pty::ICRNL, "icrnl"),
    (Pty::IXON, "ixon"),
    (Pty::IUTF8, "iutf8"),
    (Pty::ISIG, "isig"),
    (Pty::ICANON, "icanon"),
    (Pty::ECHO, "echo"),
    (Pty::OPOST, "opost"),
    (Pty::ONLCR, "onlcr"),
];
/// The value of a key that is turned off.
const NO_KEY: u32 = 255;

/// What a client has asked for so far.
pub(super) struct ProgramBuilder {
    start: ExecStart,
    /// Shell commands that run before the program.
    setup: String,
}

impl ProgramBuilder {
    pub fn new(vm: String, user: String) -> Self {
        let start = ExecStart {
            vm,
            user,
            env: VARIABLES.map(Into::into).into(),
            cwd: "/".into(),
            input: true,
            like_sshd: true,
            ..ExecStart::default()
        };
        Self {
            start,
            setup: HOME.to_owned(),
        }
    }

    /// Takes the next request. Returns the program if the request starts it.
    pub fn add(&mut self, request: ChannelMsg) -> Option<ExecStart> {
        match request {
            ChannelMsg::RequestPty {
                term,
                col_width,
                row_height,
                terminal_modes,
                ..
            } => {
                self.start.terminal = Some(size(row_height, col_width));
                self.start.env.push(format!("TERM={term}").into());
                self.setup += &terminal_setup(&terminal_modes);
                None
            }
            ChannelMsg::SetEnv {
                variable_name,
                variable_value,
                ..
            } => {
                self.start
                    .env
                    .push(format!("{variable_name}={variable_value}").into());
                None
            }
            ChannelMsg::RequestShell { .. } => {
                Some(self.build("(ssh)", LOGIN, guest::container::PATH.into()))
            }
            ChannelMsg::Exec { command, .. } => {
                let step = format!("{:.1000}", String::from_utf8_lossy(&command));
                Some(self.build(&step, COMMAND, command))
            }
            ChannelMsg::RequestSubsystem { name, .. } if name == SFTP => {
                Some(self.build("(sftp)", FILE_SERVER, Vec::new()))
            }
            _ => None,
        }
    }

    /// `step` is the line for the VM's log. The client's own variable comes first, and so has precedence.
    fn build(&self, step: &str, script: &str, argument: Vec<u8>) -> ExecStart {
        let label = guest::steps::LABEL;
        let script = format!("unset {label}; {}; {script}", self.setup);
        let mut env = self.start.env.clone();
        env.push(format!("{label}={step}").into());
        ExecStart {
            env,
            argv: vec![
                "/bin/sh".into(),
                "-c".into(),
                script.into(),
                "sh".into(),
                argument.into(),
            ],
            ..self.start.clone()
        }
    }
}

/// In an image without `stty` and `tty`, the terminal keeps its defaults.
fn terminal_setup(modes: &[(Pty, u32)]) -> String {
    let mut script = String::from(r#"; export SSH_TTY="$(tty 2>/dev/null)""#);
    let settings = Vec::from_iter(
        modes
            .iter()
            .filter_map(|(mode, value)| stty_setting(*mode, *value)),
    );
    if !settings.is_empty() {
        script += &format!("; stty {} 2>/dev/null", settings.join(" "));
    }
    script
}

fn stty_setting(mode: Pty, value: u32) -> Option<String> {
    if let Some((_, name)) = FLAGS.iter().find(|(flag, _)| *flag == mode) {
        let negation = if value == 0 { "-" } else { "" };
        return Some(format!("{negation}{name}"));
    }

    let (_, name) = KEYS.iter().find(|(key, _)| *key == mode)?;
    Some(match value {
        NO_KEY.. => format!("{name} undef"),
        code if code < 0x20 || code == 0x7f => {
            format!("{name} '^{}'", char::from(code as u8 ^ 0x40))
        }
        code => format!("{name} {code}"),
    })
}

/// A client without a terminal of its own sends zeros.
pub(super) fn size(rows: u32, columns: u32) -> TerminalSize {
    if rows == 0 || columns == 0 {
        return TerminalSize {
            rows: 24,
            columns: 80,
        };
    }
    TerminalSize { rows, columns }
}

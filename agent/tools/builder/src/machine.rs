//! Runs programs in a VM, for builds of images and layers.

use std::{
    convert::Infallible,
    io::{self, Write as _},
    path::Path,
};

use bytes::BytesMut;
use client::{change, exec, failure::Failure, reach::Reach};
use container::dockerfile::Scope;
use guest::container::BUSYBOX;
use proto::v1::{
    EgressPolicy, ExecRequest, ExecStart, ReadLogsRequest, Reason, exec_end::How,
    exec_request::Part as In, exec_response::Part as Out,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _},
    sync::mpsc,
};

/// Bytes of input in one message, the limit of agents.
const PIECE: usize = 64 << 10;
/// Limit for output that is kept in memory, in bytes.
const MAX_TEXT: usize = 16 << 20;
/// Bytes of the console that are shown after a failure.
const CONSOLE_BYTES: usize = 2000;

/// Takes the standard output of a program, or its standard error.
pub type Output<'a> = &'a mut dyn FnMut(&[u8]) -> io::Result<()>;

/// Describes one of our own programs, which runs as root.
pub fn tool(words: &[&str]) -> ExecStart {
    ExecStart {
        argv: words.iter().map(|word| word.to_string().into()).collect(),
        cwd: "/".into(),
        ..ExecStart::default()
    }
}

/// Describes a program of the Dockerfile.
pub fn program(words: &[String], scope: &Scope) -> ExecStart {
    ExecStart {
        argv: words.iter().cloned().map(Into::into).collect(),
        env: scope.environment().into_iter().map(Into::into).collect(),
        cwd: scope.config.folder().to_owned().into(),
        user: scope.config.user.clone(),
        ..ExecStart::default()
    }
}

/// Shows a program's output as the build's progress.
pub fn show(bytes: &[u8]) -> io::Result<()> {
    io::stderr().write_all(bytes)
}

/// Fails unless the program has succeeded.
pub fn check(how: How) -> Result<(), Failure> {
    const KILL: i32 = rustix::process::Signal::KILL.as_raw();
    let is_killed = [How::Signal(KILL), How::Code(exec::BY_SIGNAL + KILL)].contains(&how);
    let problem = match how {
        How::Code(0) => return Ok(()),
        How::Code(code) => format!("ended with exit code {code}"),
        How::Signal(signal) => format!("was ended by signal {signal}"),
        How::TimedOut(_) => "took too long".to_owned(),
        How::NotStarted(why) => format!("was not started: {why}"),
    };
    let hint = if is_killed {
        "it may need more --memory"
    } else {
        ""
    };
    Err(Failure::refused(format!("the command {problem}"), hint))
}

pub struct RunningVm<'a> {
    pub id: String,
    reach: &'a Reach,
}

impl<'a> RunningVm<'a> {
    pub fn new(reach: &'a Reach, id: String) -> Self {
        Self { id, reach }
    }

    /// Runs a program that must succeed, and shows its output.
    pub async fn run(&self, start: ExecStart) -> Result<(), Failure> {
        check(self.exec(start, None, &mut show).await?)
    }

    /// Runs a program that must succeed, and returns its output.
    pub async fn ask(&self, start: ExecStart) -> Result<String, Failure> {
        self.ask_with(start, None).await
    }

    /// Like [`Self::ask`], for a program that reads the file `input`.
    pub async fn ask_with(
        &self,
        start: ExecStart,
        input: Option<&Path>,
    ) -> Result<String, Failure> {
        let mut text = Vec::new();
        let ending = self
            .exec(start, input, &mut |bytes| append_text(&mut text, bytes))
            .await?;
        check(ending)?;
        Ok(String::from_utf8_lossy(&text).into_owned())
    }

    /// Changes the VM's egress policy, unless `policy` is `None`. Returns when the change is enforced.
    pub async fn set_egress(&self, policy: Option<&EgressPolicy>) -> Result<(), Failure> {
        if policy.is_some() {
            change!(
                self.reach,
                egress.set_egress,
                SetEgressRequest {
                    vm: self.id.clone(),
                    policy: policy.cloned()
                }
            )?;
        }
        Ok(())
    }

    /// Returns the numbers of `USER[:GROUP]`.
    pub async fn owner(&self, user: &str) -> Result<(u64, u64), Failure> {
        let start = ExecStart {
            user: user.to_owned(),
            ..tool(&[BUSYBOX, "sh", "-c", "id -u; id -g"])
        };
        let text = self.ask(start).await?;
        let mut numbers = text.lines().flat_map(str::parse);
        let owner = numbers.next().zip(numbers.next());
        owner.ok_or_else(|| Failure::refused(format!("the guest did not say who {user:?} is"), ""))
    }

    /// Runs a program, which reads the file `input`. Shows its standard error.
    pub async fn exec(
        &self,
        start: ExecStart,
        input: Option<&Path>,
        output: Output<'_>,
    ) -> Result<How, Failure> {
        let file = input.map(std::fs::File::open).transpose();
        let file = file.map_err(|error| Failure::refused(error, ""))?;
        self.exec_with(
            start,
            file.map(tokio::fs::File::from_std),
            output,
            &mut show,
        )
        .await
    }

    /// Runs a program. Returns how it has ended, and its standard output followed by its standard error.
    pub async fn exec_quietly(&self, start: ExecStart) -> Result<(How, Vec<u8>), Failure> {
        let mut output = Vec::new();
        let mut errors = Vec::new();
        let how = self
            .exec_with(
                start,
                None::<tokio::io::Empty>,
                &mut |bytes| append_text(&mut output, bytes),
                &mut |bytes| append_text(&mut errors, bytes),
            )
            .await?;
        Ok((how, [output, errors].concat()))
    }

    /// Like [`Self::exec`], with any input.
    pub async fn exec_with(
        &self,
        mut start: ExecStart,
        input: Option<impl AsyncRead + Unpin>,
        output: Output<'_>,
        errors: Output<'_>,
    ) -> Result<How, Failure> {
        start.vm = self.id.clone();
        start.input = input.is_some();
        let (requests, mut answers) = exec::open(self.reach, start).await?;
        let hear = async {
            while let Some(answer) = answers.message().await? {
                match answer.part {
                    Some(Out::Output(bytes)) => {
                        output(&bytes).map_err(|error| Failure::refused(error, ""))?
                    }
                    Some(Out::Errors(bytes)) => {
                        errors(&bytes).map_err(|error| Failure::refused(error, ""))?
                    }
                    Some(Out::End(proto::v1::ExecEnd {
                        how: Some(how),
                        refused,
                        ..
                    })) => {
                        for refusal in refused {
                            eprintln!("note: {refusal}");
                        }
                        return Ok(how);
                    }
                    _ => {}
                }
            }
            Err(
                Failure::refused("the agent did not say how the command ended", "")
                    .with_reason(Reason::WorkFailed),
            )
        };
        tokio::select! {
            how = hear => how,
            Err(error) = feed(&requests, input) => Err(Failure::refused(error, "")),
        }
    }

    /// Shows the end of the console.
    pub async fn show_console(&self) -> Result<(), Failure> {
        let request = ReadLogsRequest {
            vm: self.id.clone(),
            follow: false,
        };
        let opened = self.reach.call(async |attempt| {
            attempt
                .vms()
                .read_logs(attempt.request(request.clone()))
                .await
        });
        let mut pieces = opened.await?;
        let mut text = Vec::new();
        while let Some(piece) = pieces.message().await? {
            text.extend(piece.chunk);
            text.drain(..text.len().saturating_sub(CONSOLE_BYTES));
        }
        Ok(show(&text)?)
    }
}

fn append_text(text: &mut Vec<u8>, bytes: &[u8]) -> io::Result<()> {
    if text.len() >= MAX_TEXT {
        return Err(io::Error::other("the guest's answer is too long"));
    }
    text.write_all(bytes)
}

/// Sends the input of a program. If the call ends meanwhile, its answers have the reason.
async fn feed(
    requests: &mpsc::Sender<ExecRequest>,
    input: Option<impl AsyncRead + Unpin>,
) -> io::Result<Infallible> {
    if let Some(mut input) = input {
        loop {
            let mut piece = BytesMut::with_capacity(PIECE);
            let is_end = input.read_buf(&mut piece).await? == 0;
            let part = Some(if is_end {
                In::InputEnd(true)
            } else {
                In::Input(piece.freeze())
            });
            if requests.send(ExecRequest { part }).await.is_err() || is_end {
                break;
            }
        }
    }
    std::future::pending().await
}

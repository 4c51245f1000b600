//! `fpguest tree` in a guest, which answers the requests of `diff` and `apply`. Its replies may be hostile.

use std::path::Path;

use bytes::{Buf as _, Bytes, BytesMut};
use guest::{channel::message::INPUT_ENDS_IN_FORKS, steps::LABEL};
use proto::v1::{
    ExecRequest, ExecStart, exec_end::How, exec_request::Part as In, exec_response::Part as Out,
};
use tree::{LENGTH, Reply, Request};

use super::old_guest;
use crate::{exec, failure::Failure, reach::Reach};

/// The running agent's own program.
const OWN: &str = "/proc/self/exe";
/// Another path to the same program, which marks it as [that of 0.7.0](old_guest).
const OLD: &str = "/proc/thread-self/exe";
/// Where the node's `fpguest` is put into a guest whose agent is of another release.
const COPY: &str = "/dev/.fpsurvey";
/// The guest of a container image has this, even if the image has no shell.
const BUSYBOX: &str = "/dev/.forkypig/busybox";
/// Limit for a reply, bytes.
const MAX_REPLY: usize = 32 << 20;

pub struct Program {
    call: exec::Opened,
    buffer: BytesMut,
    errors: String,
    is_old: bool,
}

impl Program {
    /// `step` describes the program in the VM's history. If it is empty, the program is not a step.
    ///
    /// In a fork or a snapshot, the program's input ends, so that it exits and releases its locks. It must therefore
    /// recognize a request that is cut short.
    pub async fn start(
        reach: &Reach,
        vm: &str,
        fpguest: &str,
        step: &str,
    ) -> Result<Self, Failure> {
        Self::serve(reach, vm, fpguest, old_guest::TREE, step).await
    }

    /// Like [`Self::start`], for [`Request::Survey`].
    pub(super) async fn survey(reach: &Reach, vm: &str, fpguest: &str) -> Result<Self, Failure> {
        Self::serve(reach, vm, fpguest, old_guest::SURVEY, "").await
    }

    async fn serve(
        reach: &Reach,
        vm: &str,
        fpguest: &str,
        old_words: [&str; 2],
        step: &str,
    ) -> Result<Self, Failure> {
        let [command, protocol] = if fpguest == OLD {
            old_words
        } else {
            ["tree", tree::PROTOCOL]
        };
        let env = [&format!("{LABEL}={step:.1000}"), INPUT_ENDS_IN_FORKS];
        Self::start_with(reach, vm, &[fpguest, command, protocol], &env).await
    }

    async fn start_with(
        reach: &Reach,
        vm: &str,
        words: &[&str],
        env: &[&str],
    ) -> Result<Self, Failure> {
        let start = ExecStart {
            vm: vm.to_owned(),
            argv: words.iter().map(|word| word.to_string().into()).collect(),
            env: env.iter().map(|entry| entry.to_string().into()).collect(),
            cwd: "/".into(),
            input: true,
            ..ExecStart::default()
        };
        Ok(Self {
            call: exec::open(reach, start).await?,
            buffer: BytesMut::new(),
            errors: String::new(),
            is_old: words[0] == OLD,
        })
    }

    /// True for a guest that cannot list its mounts, keep access lists, or follow changed ignore rules.
    pub fn is_old(&self) -> bool {
        self.is_old
    }

    /// Sends a request, and returns its reply. `None` if that is too large to keep.
    pub async fn ask(&mut self, request: &Request) -> Result<Option<Reply>, Failure> {
        let reply = match request {
            Request::Survey(question) if self.is_old => {
                self.write(&old_guest::encode_question(question)).await;
                let records = self.read_records().await?;
                return Ok(records.map(Reply::Bytes));
            }
            _ if self.is_old => {
                self.write(&old_guest::encode_request(request)?).await;
                let message = self.read_message().await?;
                message.map(|message| old_guest::decode_reply(&message))
            }
            _ => {
                self.write(&tree::encode(request)?).await;
                let message = self.read_message().await?;
                message.map(|message| tree::decode(&message))
            }
        };

        match reply.transpose().map_err(|_| garbled())? {
            Some(Reply::Failed(problem)) => {
                let advice = if self.is_old { old_guest::ADVICE } else { "" };
                Err(Failure::refused(format!("{problem:.1000}"), advice))
            }
            reply => Ok(reply),
        }
    }

    async fn write(&self, input: &[u8]) {
        for piece in input.chunks(64 << 10) {
            self.send(In::Input(Bytes::copy_from_slice(piece))).await;
        }
    }

    async fn send(&self, part: In) {
        // If the call has ended, its answers carry the reason.
        let _ended = self.call.0.send(ExecRequest { part: Some(part) }).await;
    }

    /// Reads a message after its length. Skips one that is too large.
    async fn read_message(&mut self) -> Result<Option<Bytes>, Failure> {
        let length = self.read_exact(LENGTH).await?.get_u32_le() as usize;
        if length <= MAX_REPLY {
            return self.read_exact(length).await.map(Some);
        }

        for start in (0..length).step_by(MAX_REPLY) {
            self.read_exact(MAX_REPLY.min(length - start)).await?;
        }
        Ok(None)
    }

    /// Reads the answer of an [old survey](old_guest), which ends with an empty record. Skips one that is too large.
    async fn read_records(&mut self) -> Result<Option<Bytes>, Failure> {
        let mut fits = true;
        while self.buffer != b"\0"[..] && !self.buffer.ends_with(b"\0\0") {
            if self.buffer.len() > MAX_REPLY {
                self.buffer.advance(MAX_REPLY - 1);
                fits = false;
            }
            if !self.receive().await? {
                return Err(garbled());
            }
        }
        let answer = self.buffer.split().freeze();
        Ok(fits.then(|| answer.slice(..answer.len() - 1)))
    }

    async fn read_exact(&mut self, length: usize) -> Result<Bytes, Failure> {
        while self.buffer.len() < length {
            if !self.receive().await? {
                return Err(garbled());
            }
        }
        Ok(self.buffer.split_to(length).freeze())
    }

    /// Ends the input, and waits until the program has succeeded. Returns the output that was not read.
    pub async fn finish(mut self) -> Result<Bytes, Failure> {
        self.send(In::InputEnd(true)).await;
        while self.receive().await? {
            if self.buffer.len() > MAX_REPLY {
                return Err(garbled());
            }
        }
        Ok(self.buffer.freeze())
    }

    /// Waits for the next answer of the call. Returns false when the program has succeeded.
    async fn receive(&mut self) -> Result<bool, Failure> {
        let cut = || {
            Failure::refused(
                "the agent has ended the call before the guest's answer",
                "repeat the command",
            )
        };
        match self.call.1.message().await?.ok_or_else(cut)?.part {
            Some(Out::Output(bytes)) => self.buffer.extend_from_slice(&bytes),
            Some(Out::Errors(bytes)) => {
                self.errors = format!(
                    "{:.300}",
                    self.errors.clone() + &String::from_utf8_lossy(&bytes)
                );
            }
            Some(Out::End(end)) => {
                let why = match &end.how {
                    Some(How::Code(0)) => return Ok(false),
                    Some(How::NotStarted(why)) => why,
                    _ => self
                        .errors
                        .lines()
                        .next()
                        .unwrap_or("its program was ended"),
                };
                return Err(Failure::refused(
                    format!("cannot read the guest: {why}"),
                    "",
                ));
            }
            _ => {}
        }
        Ok(true)
    }
}

/// Calls `start` with the path of the guest's own `fpguest`. If that fails, as with an agent of another release, repeats it
/// with a copy of the node's `fpguest`, or in the protocol of 0.7.0 if the node has none. Returns also the path that has worked.
pub async fn with_fpguest<T>(
    reach: &Reach,
    vm: &str,
    fpguest: &Path,
    start: impl AsyncFn(&'static str) -> Result<T, Failure>,
) -> Result<(T, &'static str), Failure> {
    let failure = match start(OWN).await {
        Ok(started) => return Ok((started, OWN)),
        Err(failure) => failure,
    };
    let program = match std::fs::read(fpguest) {
        Ok(program) => program,
        Err(error) => {
            let hint = format!(
                "an older guest needs the node's {}: {error}",
                fpguest.display()
            );
            let started = start(OLD).await.map_err(|_| failure.and(&hint))?;
            return Ok((started, OLD));
        }
    };

    install(reach, vm, &program).await?;
    Ok((start(COPY).await?, COPY))
}

/// Copies `fpguest` into a guest. An earlier copy may still be running, so it is replaced, and not overwritten.
async fn install(reach: &Reach, vm: &str, program: &[u8]) -> Result<(), Failure> {
    let script = r#"$1 cat >"$0.$$" && $1 chmod 700 "$0.$$" && $1 mv "$0.$$" "$0""#;
    run_script(reach, vm, script, COPY, program).await.map(drop)
}

/// Lists the mounts of a guest for which [`Program::is_old`] holds.
pub async fn mounts_of_old(reach: &Reach, vm: &str) -> Result<tree::Mounts, Failure> {
    let table = run_script(reach, vm, r#"$1 cat "$0""#, "/proc/self/mountinfo", b"").await?;
    Ok(tree::mounts::parse(&table))
}

/// Runs a script with `path` as its `$0`. If the guest has no shell, `$1` is the program that has the script's tools.
async fn run_script(
    reach: &Reach,
    vm: &str,
    script: &str,
    path: &str,
    input: &[u8],
) -> Result<Bytes, Failure> {
    let run = async |words: &[&str]| {
        let shell = Program::start_with(reach, vm, words, &[&format!("{LABEL}=")]).await?;
        shell.write(input).await;
        shell.finish().await
    };
    match run(&["sh", "-c", script, path]).await {
        Err(failure) => run(&[BUSYBOX, "sh", "-c", script, path, BUSYBOX])
            .await
            .or(Err(failure)),
        output => output,
    }
}

pub fn garbled() -> Failure {
    Failure::refused(
        "a guest's description of its files is incomplete or invalid",
        "",
    )
}

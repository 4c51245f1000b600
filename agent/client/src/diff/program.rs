//! A program in a guest that answers requests, such as `fpguest survey`. Its answers may be hostile.

use std::path::Path;

use bytes::{Bytes, BytesMut};
use guest::{channel::message::INPUT_ENDS_IN_FORKS, steps::LABEL};
use proto::v1::{
    ExecRequest, ExecStart, exec_end::How, exec_request::Part as In, exec_response::Part as Out,
};

use crate::{exec, failure::Failure, reach::Reach};

/// The running agent's own program.
const OWN: &str = "/proc/self/exe";
/// Where the node's `fpguest` is put into a guest whose agent is of another release.
const COPY: &str = "/dev/.fpsurvey";
/// The guest of a container image has this, even if the image has no shell.
const BUSYBOX: &str = "/dev/.forkypig/busybox";
/// Limit for one record, bytes.
const MAX_RECORD: usize = 2 << 20;

pub struct Program {
    call: exec::Opened,
    buffer: BytesMut,
    errors: String,
}

impl Program {
    /// `step` describes the program in the VM's history. If it is empty, the program is not a step.
    ///
    /// In a fork or a snapshot, the program's input ends, so that it exits and releases its locks. It must therefore
    /// recognize a request that is cut short.
    pub async fn start(
        reach: &Reach,
        vm: &str,
        words: &[&str],
        step: &str,
    ) -> Result<Self, Failure> {
        Self::start_with(
            reach,
            vm,
            words,
            &[&format!("{LABEL}={step:.1000}"), INPUT_ENDS_IN_FORKS],
        )
        .await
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
        })
    }

    pub async fn write(&self, input: &[u8]) {
        for piece in input.chunks(64 << 10) {
            self.send(In::Input(Bytes::copy_from_slice(piece))).await;
        }
    }

    async fn send(&self, part: In) {
        // If the call has ended, its answers carry the reason.
        let _ended = self.call.0.send(ExecRequest { part: Some(part) }).await;
    }

    /// Returns the output up to the next NUL.
    pub(super) async fn read_record(&mut self) -> Result<Bytes, Failure> {
        loop {
            if let Ok(length) =
                std::ffi::CStr::from_bytes_until_nul(&self.buffer).map(|text| text.count_bytes())
            {
                return Ok(self.buffer.split_to(length + 1).freeze().slice(..length));
            }
            if self.buffer.len() >= MAX_RECORD || !self.receive().await? {
                return Err(garbled());
            }
        }
    }

    pub async fn read_exact(&mut self, length: usize) -> Result<Bytes, Failure> {
        while self.buffer.len() < length {
            if !self.receive().await? {
                return Err(garbled());
            }
        }
        Ok(self.buffer.split_to(length).freeze())
    }

    /// Ends the input, and waits until the program has succeeded.
    pub async fn finish(mut self) -> Result<(), Failure> {
        self.send(In::InputEnd(true)).await;
        while self.receive().await? {
            self.buffer.clear();
        }
        Ok(())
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
/// with a copy of the node's `fpguest`. Returns also the path that has worked.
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
    let program = std::fs::read(fpguest).map_err(|error| {
        failure.and(&format!(
            "an older guest needs the node's {}: {error}",
            fpguest.display()
        ))
    })?;

    install(reach, vm, &program).await?;
    Ok((start(COPY).await?, COPY))
}

/// Copies `fpguest` into a guest. An earlier copy may still be running, so it is replaced, and not overwritten.
async fn install(reach: &Reach, vm: &str, program: &[u8]) -> Result<(), Failure> {
    let script = r#"$1 cat >"$0.$$" && $1 chmod 700 "$0.$$" && $1 mv "$0.$$" "$0""#;
    match run_with_input(reach, vm, &["sh", "-c", script, COPY], program).await {
        Ok(()) => Ok(()),
        Err(failure) => {
            let with_busybox = [BUSYBOX, "sh", "-c", script, COPY, BUSYBOX];
            run_with_input(reach, vm, &with_busybox, program)
                .await
                .or(Err(failure))
        }
    }
}

async fn run_with_input(
    reach: &Reach,
    vm: &str,
    words: &[&str],
    input: &[u8],
) -> Result<(), Failure> {
    let shell = Program::start_with(reach, vm, words, &[&format!("{LABEL}=")]).await?;
    shell.write(input).await;
    shell.finish().await
}

pub(super) fn garbled() -> Failure {
    Failure::refused(
        "the guest's description of itself is incomplete or invalid",
        "",
    )
}

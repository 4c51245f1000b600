//! A temporary fork, in which `fpguest survey` reads one side of a comparison. Its answers may be hostile.

use std::{
    collections::{BTreeSet, VecDeque},
    path::Path,
};

use bytes::{Bytes, BytesMut};
use guest::temporary::{Purpose, SURVEY_PROTOCOL};
use proto::v1::{
    ExecRequest, ExecStart, ForkRequest, exec_end::How, exec_request::Part as In,
    exec_response::Part as Out,
};

use super::entry::Entry;
use crate::{
    exec,
    failure::Failure,
    map::lease::Lease,
    reach::Reach,
    throwaway::{self, Effects},
};

/// The running agent's own program.
const OWN: &str = "/proc/self/exe";
/// Where the node's `fpguest` is put into a guest whose agent is of another release.
const COPY: &str = "/dev/.fpsurvey";
/// The guest of a container image has this, even if the image has no shell.
const BUSYBOX: &str = "/dev/.forkypig/busybox";
/// Limit for one record, bytes.
const MAX_RECORD: usize = 2 << 20;
/// Limit for an answer that is kept as a whole, bytes.
const MAX_ANSWER: usize = 32 << 20;

/// A request has records as its arguments, and records as its answer. Both end with an empty one.
pub struct Survey {
    program: Records,
    /// The programs and listening ports, each after its kind.
    pub activity: BTreeSet<String>,
    /// The rest of the latest page of files.
    files: VecDeque<Bytes>,
}

impl Survey {
    /// Forks `source`, and stops the fork's programs. `fpguest` is for guests with an older agent.
    pub async fn begin(
        reach: &Reach,
        lease: &Lease<'_>,
        source: &str,
        fpguest: &Path,
    ) -> Result<Self, Failure> {
        // The programs run until the guest learns what the fork is for, and must change nothing outside the fork.
        let request = ForkRequest {
            no_volumes: true,
            ..throwaway::request("fpdiff", Purpose::Diff, source, Effects::default(), lease)
        };
        let vm = throwaway::fork(reach, request).await?;

        let failure = match Self::freeze(reach, &vm, OWN).await {
            Ok(survey) => return Ok(survey),
            Err(failure) => failure,
        };
        let program = std::fs::read(fpguest).map_err(|error| {
            failure.and(&format!(
                "an older guest needs the node's {}: {error}",
                fpguest.display()
            ))
        })?;
        install(reach, &vm, &program).await?;
        Self::freeze(reach, &vm, COPY).await
    }

    async fn freeze(reach: &Reach, vm: &str, program: &str) -> Result<Self, Failure> {
        let mut survey = Self {
            program: Records::start(reach, vm, &[program, "survey", SURVEY_PROTOCOL]).await?,
            activity: BTreeSet::new(),
            files: VecDeque::new(),
        };

        for record in survey.ask("freeze", &[]).await?.ok_or_else(garbled)? {
            survey
                .activity
                .insert(String::from_utf8_lossy(&record).into_owned());
        }
        Ok(survey)
    }

    /// Sends a request. Its answer must be read to the end with [`Self::record`].
    pub async fn request(&self, name: &str, arguments: &[Vec<u8>]) {
        let mut records = vec![name.as_bytes()];
        records.extend(arguments.iter().map(Vec::as_slice));
        records.push(b"\0");
        self.program.write(&records.join(&0)).await;
    }

    /// Returns the next record of an answer, or `None` at its end.
    pub async fn record(&mut self) -> Result<Option<Bytes>, Failure> {
        let record = self.program.next().await?.ok_or_else(garbled)?;
        Ok((!record.is_empty()).then_some(record))
    }

    /// Sends a request, and returns its answer. `None` if that is too large to keep.
    pub async fn ask(
        &mut self,
        name: &str,
        arguments: &[Vec<u8>],
    ) -> Result<Option<Vec<Bytes>>, Failure> {
        self.request(name, arguments).await;

        let mut records = Vec::new();
        let mut bytes = 0;
        while let Some(record) = self.record().await? {
            bytes += record.len() + size_of::<Bytes>();
            if bytes <= MAX_ANSWER {
                records.push(record);
            }
        }
        Ok((bytes <= MAX_ANSWER).then_some(records))
    }

    /// Returns the next of the selected files.
    pub async fn next_file(&mut self) -> Result<Option<Entry>, Failure> {
        if self.files.is_empty() {
            self.files = self.ask("files", &[]).await?.ok_or_else(garbled)?.into();
        }
        let record = self.files.pop_front();
        record
            .map(|record| Entry::parse(&record).ok_or_else(garbled))
            .transpose()
    }
}

/// The two sides of a comparison.
pub struct Sides {
    pub old: Survey,
    pub new: Survey,
}

impl Sides {
    /// Like [`Survey::ask`], for both sides at once.
    pub async fn ask(
        &mut self,
        name: &str,
        arguments: &[Vec<u8>],
    ) -> Result<Option<[Vec<Bytes>; 2]>, Failure> {
        let (old, new) =
            tokio::try_join!(self.old.ask(name, arguments), self.new.ask(name, arguments))?;
        Ok(old.zip(new).map(Into::into))
    }
}

/// Copies `fpguest` into a guest.
async fn install(reach: &Reach, vm: &str, program: &[u8]) -> Result<(), Failure> {
    let with_shell = ["sh", "-c", r#"cat >"$0" && chmod 700 "$0""#, COPY];
    let with_busybox = [
        BUSYBOX,
        "sh",
        "-c",
        r#""$1" cat >"$0" && "$1" chmod 700 "$0""#,
        COPY,
        BUSYBOX,
    ];
    match run_with_input(reach, vm, &with_shell, program).await {
        Ok(()) => Ok(()),
        Err(failure) => run_with_input(reach, vm, &with_busybox, program)
            .await
            .or(Err(failure)),
    }
}

async fn run_with_input(
    reach: &Reach,
    vm: &str,
    words: &[&str],
    input: &[u8],
) -> Result<(), Failure> {
    let mut shell = Records::start(reach, vm, words).await?;
    shell.write(input).await;
    shell.send(In::InputEnd(true)).await;
    shell.next().await.map(drop)
}

/// A program whose output consists of records that end with a NUL.
struct Records {
    call: exec::Opened,
    buffer: BytesMut,
    errors: String,
}

impl Records {
    async fn start(reach: &Reach, vm: &str, words: &[&str]) -> Result<Self, Failure> {
        let start = ExecStart {
            vm: vm.to_owned(),
            argv: words.iter().map(|word| word.to_string().into()).collect(),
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

    async fn write(&self, input: &[u8]) {
        for piece in input.chunks(64 << 10) {
            self.send(In::Input(Bytes::copy_from_slice(piece))).await;
        }
    }

    async fn send(&self, part: In) {
        // If the call has ended, its answers carry the reason.
        let _ended = self.call.0.send(ExecRequest { part: Some(part) }).await;
    }

    /// Returns `None` when the program has succeeded.
    async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        loop {
            if let Ok(length) =
                std::ffi::CStr::from_bytes_until_nul(&self.buffer).map(|text| text.count_bytes())
            {
                return Ok(Some(
                    self.buffer.split_to(length + 1).freeze().slice(..length),
                ));
            }

            let answer = self.call.1.message().await?;
            if self.buffer.len() >= MAX_RECORD {
                return Err(garbled());
            }
            match answer.ok_or_else(garbled)?.part {
                Some(Out::Output(bytes)) => self.buffer.extend_from_slice(&bytes),
                Some(Out::Errors(bytes)) => {
                    self.errors = format!(
                        "{:.300}",
                        self.errors.clone() + &String::from_utf8_lossy(&bytes)
                    )
                }
                Some(Out::End(end)) => {
                    let why = match &end.how {
                        Some(How::Code(0)) => return Ok(None),
                        Some(How::NotStarted(why)) => why,
                        _ => self.errors.lines().next().unwrap_or("its survey was ended"),
                    };
                    return Err(Failure::refused(
                        format!("cannot read the guest: {why}"),
                        "",
                    ));
                }
                _ => {}
            }
        }
    }
}

pub fn garbled() -> Failure {
    Failure::refused(
        "the guest's description of itself is incomplete or invalid",
        "",
    )
}

//! A temporary fork, in which `fpguest survey` reads one side of a comparison. Its answers may be hostile.

use std::{collections::BTreeSet, path::Path};

use bytes::{Bytes, BytesMut};
use proto::v1::{
    EgressPolicy, EgressScope, ExecRequest, ExecStart, exec_end::How, exec_request::Part as In,
    exec_response::Part as Out,
};

use crate::{change, exec, failure::Failure, map::lease::Lease, reach::Reach};

/// The running agent's own program.
const OWN: &str = "/proc/self/exe";
/// Where a newer `fpguest` is put into a guest whose agent cannot survey.
const COPY: &str = "/dev/.fpsurvey";
/// Limit for one record, bytes.
const MAX_RECORD: usize = 2 << 20;
/// Limit for the list of programs and ports, bytes.
const MAX_ACTIVITY: usize = 16 << 20;

pub struct Survey<'a> {
    reach: &'a Reach,
    vm: String,
    program: &'static str,
    /// The programs and listening ports, each after its kind.
    pub activity: BTreeSet<String>,
}

impl<'a> Survey<'a> {
    /// Forks `source`, and stops the fork's programs. `fpguest` is for guests with an older agent.
    pub async fn begin(
        reach: &'a Reach,
        lease: &Lease<'_>,
        source: &str,
        fpguest: &Path,
    ) -> Result<Self, Failure> {
        // The programs run for a moment, and must change nothing outside the fork.
        let name = format!("fpdiff-{}", ulid::Ulid::new()).to_lowercase();
        let egress = Some(EgressPolicy {
            scope: EgressScope::None.into(),
            ..Default::default()
        });
        let forked = change!(
            reach,
            vms.fork,
            ForkRequest {
                source: source.into(),
                count: 1,
                name: name,
                keep: Some(lease.keeps()),
                egress: egress,
                no_volumes: true,
            }
        )?;
        let fork = forked.children.into_iter().next().unwrap_or_default();
        if !fork.error.is_empty() {
            return Err(Failure::refused(fork.error, ""));
        }

        let mut survey = Self {
            reach,
            vm: fork.id,
            program: OWN,
            activity: BTreeSet::new(),
        };
        if let Err(failure) = survey.freeze().await {
            let program = std::fs::read(fpguest).map_err(|error| {
                failure.and(&format!(
                    "an older guest needs the node's {}: {error}",
                    fpguest.display()
                ))
            })?;
            survey.install(&program).await?;
            survey.freeze().await?;
        }
        Ok(survey)
    }

    /// Copies a newer `fpguest` into the guest, and uses it from now on.
    async fn install(&mut self, program: &[u8]) -> Result<(), Failure> {
        let script = ["sh", "-c", r#"cat >"$0" && chmod 700 "$0""#, COPY];
        self.exec(&script, program).await?.next().await?;
        self.program = COPY;
        Ok(())
    }

    async fn freeze(&mut self) -> Result<(), Failure> {
        let mut records = self.run(&["freeze"], &[]).await?;
        let mut bytes = 0;
        while let Some(record) = records.next().await? {
            bytes += record.len() + size_of::<String>();
            if bytes > MAX_ACTIVITY {
                return Err(garbled());
            }
            self.activity
                .insert(String::from_utf8_lossy(&record).into_owned());
        }
        Ok(())
    }

    pub async fn run(&self, words: &[&str], input: &[u8]) -> Result<Records, Failure> {
        self.exec(&[&[self.program, "survey"], words].concat(), input)
            .await
    }

    async fn exec(&self, words: &[&str], input: &[u8]) -> Result<Records, Failure> {
        let argv = words.iter().map(|word| word.to_string().into()).collect();
        let start = ExecStart {
            vm: self.vm.clone(),
            argv,
            cwd: "/".into(),
            input: true,
            ..ExecStart::default()
        };
        let call = exec::open(self.reach, start).await?;
        let pieces = input
            .chunks(64 << 10)
            .map(|piece| In::Input(Bytes::copy_from_slice(piece)));
        for part in pieces.chain([In::InputEnd(true)]) {
            // If the call has ended, its answers carry the reason.
            let _ended = call.0.send(ExecRequest { part: Some(part) }).await;
        }
        Ok(Records {
            call,
            buffer: BytesMut::new(),
            errors: String::new(),
        })
    }
}

/// The output of a program.
pub struct Records {
    call: exec::Opened,
    buffer: BytesMut,
    errors: String,
}

impl Records {
    /// Returns `None` when the program has succeeded.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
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

    /// Returns a record that must exist.
    pub async fn required(&mut self) -> Result<Bytes, Failure> {
        self.next().await?.ok_or_else(garbled)
    }
}

pub fn garbled() -> Failure {
    Failure::refused(
        "the guest's description of itself is incomplete or invalid",
        "",
    )
}

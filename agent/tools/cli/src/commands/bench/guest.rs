//! The programs that the benchmark runs in its guests.

use std::time::{Duration, Instant};

use client::{exec, failure::Failure, reach::Reach};
use proto::v1::{ExecStart, exec_end::How, exec_response::Part};

use crate::{output::printable, views::bench::BusyView};

const WRITER: &str = include_str!("writer.sh");
const CHUNK_MIB: u64 = 8;
const CHUNK_BYTES: u64 = CHUNK_MIB << 20;
/// Number of bytes that are kept of a program's output.
const MAX_OUTPUT: usize = 300;

/// Keeps a guest busy by writing to its memory.
pub struct Writer<'a> {
    reach: &'a Reach,
    vm: &'a str,
    chunks: u64,
    fill_time: Duration,
}

impl<'a> Writer<'a> {
    /// Fills this much memory, rounded up to whole chunks.
    pub async fn fill(reach: &'a Reach, vm: &'a str, bytes: u64) -> Result<Self, Failure> {
        let mut writer = Self {
            reach,
            vm,
            chunks: bytes.div_ceil(CHUNK_BYTES),
            fill_time: Duration::ZERO,
        };
        writer.step("prepare").await?;

        let begun = Instant::now();
        writer.step("fill").await?;
        writer.fill_time = begun.elapsed();
        Ok(writer)
    }

    pub fn filled_bytes(&self) -> u64 {
        self.chunks * CHUNK_BYTES
    }

    pub fn fill_ms(&self) -> f64 {
        self.fill_time.as_secs_f64() * 1e3
    }

    /// Overwrites the memory until [`Self::stop`] is called.
    pub async fn overwrite(&self) -> Result<BusyView, Failure> {
        let begun = Instant::now();
        let output = self.step("overwrite").await?;
        let chunks: u32 = output.parse().map_err(|_| failed("sh", &output))?;

        let written = u64::from(chunks) * CHUNK_BYTES;
        Ok(BusyView {
            filled_bytes: self.filled_bytes(),
            written_bytes_per_second: (written as f64 / begun.elapsed().as_secs_f64()) as u64,
        })
    }

    pub async fn stop(&self) -> Result<(), Failure> {
        self.step("stop").await.map(drop)
    }

    async fn step(&self, step: &str) -> Result<String, Failure> {
        let argv = [
            "sh",
            "-c",
            WRITER,
            "writer",
            step,
            &self.chunks.to_string(),
            &CHUNK_MIB.to_string(),
        ];
        run(self.reach, self.vm, &argv).await
    }
}

/// Runs a program that must succeed. Returns the beginning of its output.
pub async fn run(reach: &Reach, vm: &str, argv: &[&str]) -> Result<String, Failure> {
    let start = ExecStart {
        vm: vm.to_owned(),
        argv: argv.iter().map(|word| word.to_string().into()).collect(),
        ..ExecStart::default()
    };
    let (_input, mut answers) = exec::open(reach, start).await?;

    let mut output = Vec::new();
    while let Some(answer) = answers.message().await? {
        match answer.part {
            Some(Part::Output(bytes) | Part::Errors(bytes)) => {
                output.extend_from_slice(&bytes);
                output.truncate(MAX_OUTPUT);
            }
            Some(Part::End(end)) => {
                return outcome(argv[0], end.how, String::from_utf8_lossy(&output).trim());
            }
            _ => {}
        }
    }
    Err(Failure::refused(
        "the connection to the guest broke",
        "run the benchmark again",
    ))
}

fn outcome(program: &str, how: Option<How>, output: &str) -> Result<String, Failure> {
    match how {
        Some(How::Code(0)) => Ok(output.to_owned()),
        Some(How::Code(code)) => Err(failed(program, &format!("exit code {code}: {output}"))),
        Some(How::NotStarted(reason)) => Err(failed(program, &reason)),
        _ => Err(failed(program, "it was killed")),
    }
}

fn failed(program: &str, reason: &str) -> Failure {
    Failure::refused(
        format!("`{program}` failed in the guest: {}", printable(reason)),
        "try another --image, more --memory, or --guest idle",
    )
}

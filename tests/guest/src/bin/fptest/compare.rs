//! `fptest compare`: makes the same random changes to two files, and fails when the files differ.
//!
//! One file is on a file system that is known to be right. Each file has several descriptors and a shared mapping, which
//! stay open between the steps. Every line of standard input asks for a number of steps.

use std::{
    fs::File,
    io::{self, Write as _},
    ops::Range,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use rustix::fs::{FallocateFlags, fallocate};
use test_guest::pages::PAGE_SIZE;

use crate::sys::SharedMapping;

/// Few pages, so that the steps often meet in one.
const MAX_BYTES: usize = 8 * PAGE_SIZE;

pub struct Compare {
    pub reference: PathBuf,
    pub tested: PathBuf,
    pub seed: u64,
}

/// The ways in which a file is open for writing.
#[derive(Debug, Clone, Copy)]
enum Descriptor {
    WriteOnly,
    ReadWrite,
}

#[derive(Debug)]
enum Step {
    Write(Descriptor, Range<usize>),
    Append(Descriptor, usize),
    Store(Range<usize>),
    Read(Range<usize>),
    Load(Range<usize>),
    Truncate(Descriptor, usize),
    PunchHole(Range<usize>),
    Sync(Descriptor),
    SyncMapping,
    /// Reads the whole file through a new descriptor.
    Reopen,
}

struct Subject {
    path: PathBuf,
    /// By [`Descriptor`].
    writers: [File; 2],
    appenders: [File; 2],
    mapping: SharedMapping,
}

impl Subject {
    fn create(path: &Path) -> io::Result<Self> {
        let writers = [
            File::create(path)?,
            File::options().read(true).write(true).open(path)?,
        ];
        Ok(Self {
            path: path.to_owned(),
            appenders: [
                File::options().append(true).open(path)?,
                File::options().read(true).append(true).open(path)?,
            ],
            mapping: SharedMapping::new(&writers[Descriptor::ReadWrite as usize], MAX_BYTES)?,
            writers,
        })
    }

    fn writer(&self, descriptor: Descriptor) -> &File {
        &self.writers[descriptor as usize]
    }

    fn size(&self) -> io::Result<usize> {
        Ok(self.writer(Descriptor::ReadWrite).metadata()?.len() as usize)
    }

    /// Makes a step that writes copies of `byte`. Returns what the step has read.
    fn perform(&mut self, step: &Step, byte: u8) -> io::Result<Vec<u8>> {
        let mut seen = Vec::new();
        match step {
            Step::Write(descriptor, range) => self
                .writer(*descriptor)
                .write_all_at(&vec![byte; range.len()], range.start as u64)?,
            Step::Append(descriptor, length) => {
                self.appenders[*descriptor as usize].write_all(&vec![byte; *length])?;
            }
            Step::Store(range) => self.mapping.fill(range.clone(), byte),
            Step::Read(range) => {
                seen.resize(range.len(), 0);
                self.writer(Descriptor::ReadWrite)
                    .read_exact_at(&mut seen, range.start as u64)?;
            }
            Step::Load(range) => seen = self.mapping.copy(range.clone()),
            Step::Truncate(descriptor, size) => self.writer(*descriptor).set_len(*size as u64)?,
            Step::PunchHole(range) => fallocate(
                self.writer(Descriptor::WriteOnly),
                FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
                range.start as u64,
                range.len() as u64,
            )?,
            Step::Sync(descriptor) => self.writer(*descriptor).sync_data()?,
            Step::SyncMapping => self.mapping.sync()?,
            Step::Reopen => seen = std::fs::read(&self.path)?,
        }
        Ok(seen)
    }
}

/// Chooses steps, with the generator xorshift.
struct Steps(u64);

impl Steps {
    fn below(&mut self, limit: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 16) as usize % limit
    }

    /// A range that is not empty. Most are shorter than a page.
    fn range(&mut self, end: usize) -> Range<usize> {
        let start = self.below(end);
        let longest = [16, 500, 3 * PAGE_SIZE][self.below(3)];
        start..end.min(start + 1 + self.below(longest))
    }

    /// The next step for a file of this size.
    fn next(&mut self, size: usize) -> Step {
        let descriptor = [Descriptor::WriteOnly, Descriptor::ReadWrite][self.below(2)];
        match self.below(40) {
            0..10 if size > 0 => Step::Store(self.range(size)),
            10..14 if size > 0 => Step::Read(self.range(size)),
            14..18 if size > 0 => Step::Load(self.range(size)),
            18 if size > 0 => Step::PunchHole(self.range(size)),
            19..24 if size < MAX_BYTES => {
                Step::Append(descriptor, self.range(MAX_BYTES - size).len())
            }
            24..27 => Step::Truncate(descriptor, self.below(MAX_BYTES)),
            27 => Step::Sync(descriptor),
            28 => Step::SyncMapping,
            29 => Step::Reopen,
            _ => Step::Write(descriptor, self.range(MAX_BYTES)),
        }
    }
}

/// Prints the number of all steps after each line of input.
pub fn run(options: &Compare) -> io::Result<()> {
    let mut reference = Subject::create(&options.reference)?;
    let mut tested = Subject::create(&options.tested)?;
    let mut steps = Steps(options.seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));

    let mut done = 0_usize;
    for line in io::stdin().lines() {
        for _ in 0..line?.parse::<usize>().map_err(io::Error::other)? {
            done += 1;
            let step = steps.next(reference.size()?);
            let byte = (done % 255) as u8 + 1;

            let is_same = reference.perform(&step, byte)? == tested.perform(&step, byte)?;
            if !is_same || reference.size()? != tested.size()? {
                return Err(io::Error::other(format!(
                    "the files differ at step {done} of seed {}: {step:?}",
                    options.seed
                )));
            }
        }
        println!("{done}");
    }
    Ok(())
}

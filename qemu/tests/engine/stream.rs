//! Checks that QEMU reads exactly what the stream encoder writes: loads streams with random sets of pages into a real
//! QEMU, over a base whose pages are not all zeros, and compares all of the guest's memory.
//!
//! `FP_EXACT_CASES` sets the number of random streams (default 12). A few special cases are always tested.

use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::fs::FileExt as _,
};

use proptest::{
    prelude::*,
    test_runner::{Config, TestCaseError, TestRunner},
};
use qemu::{
    hardware::MachineType,
    layout::share,
    machine::capture::{AfterCapture, Captured, Mode},
    names::{BaseName, StreamName, VmName},
    stream::{Block, Pages, assemble},
};

use crate::support::{Host, Topology, q35};

const PAGE: usize = 4096;
const MEMORY: u64 = 32 << 20;
const PAGES: u32 = (MEMORY / PAGE as u64) as u32;

/// A range of pages in a stream with their content.
#[derive(Debug, Clone)]
struct Run {
    start: u32,
    len: u32,
    /// Determines the content; 0 means zeros.
    salt: u8,
}

/// A captured machine: its devices and firmware, and a host to load streams on.
struct Bench {
    host: Host,
    captured: Captured,
    devices: Vec<u8>,
    firmware: Vec<(Block, Vec<u8>)>,
    topology: Topology,
    loads: u32,
}

/// Returns the content of a page with a given salt. All pages differ, and only salt 0 gives a page of zeros.
fn content(page: u32, salt: u8) -> Vec<u8> {
    let mut bytes = vec![salt; PAGE];
    if salt != 0 {
        bytes[..4].copy_from_slice(&page.to_be_bytes());
        bytes[PAGE - 4..].copy_from_slice(&page.to_le_bytes());
    }
    bytes
}

/// Returns the content of a page of the base. Every third page is a hole.
fn base_content(page: u32) -> Vec<u8> {
    content(page, if page.is_multiple_of(3) { 0 } else { 0xb5 })
}

/// Returns the salt of every page that is in `runs`. Later ranges override earlier ones.
fn wanted(runs: &[Run]) -> Vec<Option<u8>> {
    let mut wanted = vec![None; PAGES as usize];
    for run in runs {
        let end = (run.start + run.len).min(PAGES);
        wanted[run.start as usize..end as usize].fill(Some(run.salt));
    }
    wanted
}

fn pages_of(runs: &[Run], leave_out: Option<u32>) -> Pages {
    let mut pages = Pages::default();
    let wanted = wanted(runs);
    // Add the pages in the order of the ranges, which is not ascending.
    for run in runs {
        let end = (run.start + run.len).min(PAGES);
        for (page, place) in pages.places_for(std::slice::from_ref(&(run.start..end))) {
            place.copy_from_slice(&content(page, wanted[page as usize].unwrap_or_default()));
        }
    }
    if let Some(page) = leave_out {
        pages.remove(page);
    }
    pages
}

impl Bench {
    async fn new(machine: MachineType) -> anyhow::Result<Self> {
        let mut host = Host::new()?;
        host.memory = MEMORY;
        let topology = Topology { machine, cpus: 1 };
        let mut parent = host.start("parent", topology.clone(), "", true).await?;
        let captured = host
            .capture(
                &mut parent,
                "parent",
                Mode::Paused,
                false,
                AfterCapture::StayPaused,
            )
            .await?;
        let layout = &host.engine.layout;
        let devices = layout.vm(&VmName("parent".into())).device_state();
        let devices = fs::read(layout.root().join(devices))?;
        let firmware = parent.main_memory().await?.firmware()?;
        parent.kill().await?;
        let base = BaseName("base".into());
        let file = File::create(layout.base(&base))?;
        file.set_len(MEMORY)?;
        for page in (0..PAGES).filter(|page| !page.is_multiple_of(3)) {
            file.write_all_at(&base_content(page), u64::from(page) * PAGE as u64)?;
        }
        share(&layout.base(&base), layout.readers())?;
        Ok(Self {
            captured: Captured {
                memory: vec![(base, MEMORY)],
                ..captured
            },
            host,
            devices,
            firmware,
            topology,
            loads: 0,
        })
    }

    /// Loads a stream with the given pages. Returns the pages of the guest's memory that are wrong.
    async fn wrong_pages(
        &mut self,
        runs: &[Run],
        leave_out: Option<u32>,
    ) -> anyhow::Result<Vec<u32>> {
        self.loads += 1;
        let name = format!("load{}", self.loads);
        let main = Block {
            name: "m".into(),
            used: MEMORY,
        };
        let pages = pages_of(runs, leave_out);
        let stream = assemble(
            self.topology.machine.name(),
            &main,
            &pages,
            &self.firmware,
            &self.devices,
        )?;
        let layout = &self.host.engine.layout;
        let path = layout.stream(&StreamName(name.clone()));
        let mut file = File::create(&path)?;
        for part in stream.parts() {
            file.write_all(&part)?;
        }
        share(&path, layout.readers())?;
        let mut child = self.host.load_edited(&name, &self.captured, &name).await?;
        let memory = child.main_memory().await?;
        let mut found = vec![0; MEMORY as usize];
        memory.read(0, &mut found)?;
        child.kill().await?;
        fs::remove_file(&path)?;
        let wanted = wanted(runs);
        let should = |page: u32| match wanted[page as usize] {
            Some(salt) => content(page, salt),
            None => base_content(page),
        };
        Ok((0..PAGES)
            .filter(|page| found[*page as usize * PAGE..][..PAGE] != should(*page))
            .collect())
    }
}

fn run(start: u32, len: u32, salt: u8) -> Run {
    Run { start, len, salt }
}

/// Special cases: no pages, all pages, only zeros, the first page, the last page, and zeros over a base with data.
fn special() -> Vec<Vec<Run>> {
    vec![
        vec![],
        vec![run(0, PAGES, 7)],
        vec![run(0, PAGES, 0)],
        vec![run(0, 1, 7)],
        vec![run(PAGES - 1, 1, 7)],
        vec![run(PAGES - 1, 1, 0), run(0, 1, 9)],
        vec![run(1, 2, 0)],
    ]
}

fn any_runs() -> impl Strategy<Value = Vec<Run>> {
    let len = prop_oneof![3 => 1..4u32, 2 => 1..300u32, 1 => 1..PAGES];
    let salt = prop_oneof![1 => Just(0), 3 => 1..=255u8];
    let run = (0..PAGES, len, salt).prop_map(|(start, len, salt)| Run { start, len, salt });
    proptest::collection::vec(run, 0..40)
}

fn every_page_arrives(machine: MachineType) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    let bench = std::cell::RefCell::new(runtime.block_on(Bench::new(machine))?);
    let load =
        |runs: &[Run], leave_out| runtime.block_on(bench.borrow_mut().wrong_pages(runs, leave_out));
    for runs in special() {
        assert_eq!(load(&runs, None)?, [0; 0], "{runs:?}");
    }
    let cases = match std::env::var("FP_EXACT_CASES") {
        Ok(cases) => cases.parse()?,
        Err(_) => 12,
    };
    let mut runner = TestRunner::new(Config {
        cases,
        failure_persistence: None,
        ..Config::default()
    });
    runner.run(&any_runs(), |runs| {
        let wrong = load(&runs, None).map_err(|error| TestCaseError::fail(format!("{error:#}")))?;
        prop_assert!(wrong.is_empty(), "wrong pages: {wrong:?}");
        Ok(())
    })?;
    // Tests this check itself: if one page is missing from the stream, exactly this page is reported.
    let runs = [run(100, 50, 3), run(4000, 7, 0)];
    for page in [100, 130, 149, 4001] {
        assert_eq!(load(&runs, Some(page))?, [page]);
    }
    Ok(())
}

#[test]
fn every_page_arrives_in_a_microvm() -> anyhow::Result<()> {
    every_page_arrives(MachineType::Microvm)
}

#[test]
fn every_page_arrives_in_a_q35() -> anyhow::Result<()> {
    every_page_arrives(q35())
}

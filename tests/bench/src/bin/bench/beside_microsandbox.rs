//! Compares forks under KVM with those of microsandbox, on the same host. The products take turns: only one has VMs at
//! a time.

mod entries;
mod figures;
mod products;

use std::{
    fs::{self, File},
    io,
    path::Path,
    thread::sleep,
    time::{Duration, Instant},
};

use self::{
    entries::Entries,
    figures::{Figure, Figures},
    products::Product,
};
use crate::{host, report::Report};

/// Time in which a booted VM becomes quiet, and its agent copies its memory.
const REST: Duration = Duration::from_secs(6);
/// The same on an emulated host, which needs ten times as long for the same work.
const EMULATED_REST: Duration = Duration::from_secs(15);
const PARENT: &str = "parent";

/// Runs the measurements, adds the results to `report`, and writes them to `table` as Markdown. `peer` is the folder of
/// microsandbox.
pub fn run(report: &mut Report, quick: bool, peer: &Path, table: &Path) -> anyhow::Result<()> {
    let rounds = if quick { 2 } else { 5 };
    let sizes: &[usize] = match (quick, host::is_emulated()?) {
        (true, _) => &[1, 10],
        // A hundred guests that resume together overload an emulated host.
        (false, true) => &[1, 10, 20],
        (false, false) => &[1, 10, 20, 100],
    };
    let products = [Product::ours()?, Product::microsandbox(peer)?];
    report.machine = host::describe(Path::new("."))?;
    let mut figures: [Figures; 2] = Default::default();
    for round in 1..=rounds {
        // The product that begins changes, because a host may become slower or faster.
        for which in [(round + 1) % 2, round % 2] {
            let (product, figures) = (&products[which], &mut figures[which]);
            eprintln!("==> {}, {round} of {rounds}", product.name());
            Turn::take(product, figures, Turn::copies)?;
            Turn::take(product, figures, Turn::parent)?;
        }
    }
    for (product, figures) in products.iter().zip(&mut figures) {
        eprintln!("==> {}, many copies", product.name());
        Turn::take(product, figures, |turn| turn.many(sizes))?;
    }
    report.held = figures::held(&figures);
    Ok(fs::write(table, figures::table(&figures, &report.machine))?)
}

/// Measurements with one new VM of a product.
struct Turn<'a> {
    product: &'a Product,
    figures: &'a mut Figures,
    /// Used disk space when the VM had booted, in MiB.
    booted_disk: f64,
    copies: Vec<String>,
}

impl<'a> Turn<'a> {
    /// Boots a VM, runs `measure`, and deletes all VMs. A failure of microsandbox is counted and ends only this turn,
    /// because it gives up copies that start slowly.
    fn take(
        product: &'a Product,
        figures: &'a mut Figures,
        measure: impl FnOnce(&mut Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        // microsandbox deletes the snapshots of earlier VMs during its next fork. Open files keep their space, so that it
        // is not subtracted from the cost of that fork.
        let _earlier = open_files(Path::new("."))?;
        let mut turn = Self {
            product,
            figures,
            booted_disk: 0.0,
            copies: Vec::new(),
        };
        let measured = turn.boot().and_then(|()| measure(&mut turn));
        turn.copies.push(PARENT.to_owned());
        match measured.and(turn.remove_copies()) {
            Err(error) if matches!(product, Product::Microsandbox(_)) => {
                eprintln!("    gave up: {error:#}");
                turn.figures.failures += 1;
                Ok(())
            }
            other => other,
        }
    }

    fn boot(&mut self) -> anyhow::Result<()> {
        let begun = Instant::now();
        self.product.create(PARENT)?;
        self.product.exec(PARENT, &["hostname"])?;
        self.figures.add(Figure::ColdStart, millis(begun));
        // At once: the copy of a quiet VM's memory belongs to the cost of its first fork.
        self.booted_disk = used_disk()?;
        let serve = "echo hello >/root/index.html; httpd -h /root";
        self.product.exec(PARENT, &["sh", "-c", serve])?;
        sleep(match host::is_emulated()? {
            true => EMULATED_REST,
            false => REST,
        });
        Ok(())
    }

    /// Measures the time, memory and disk space that copies of an idle VM take.
    fn copies(&mut self) -> anyhow::Result<()> {
        self.time(Figure::FirstFork, "first", 1, &["echo", "hello"])?;
        let (_, disk) = self.usage()?;
        self.figures.add(Figure::FirstDisk, disk - self.booted_disk);
        self.time(Figure::NextFork, "second", 1, &["echo", "hello"])?;
        let before = self.usage()?;
        self.time(Figure::FourCopies, "four", 4, &["echo", "hello"])?;
        let (memory, disk) = self.usage()?;
        self.figures.add(Figure::Memory, (memory - before.0) / 4.0);
        self.figures
            .add(Figure::FurtherDisk, (disk - before.1) / 4.0);
        Ok(())
    }

    /// Measures how long the first fork disturbs the parent. This needs a VM of its own, because copies inherit the
    /// program that prints the marks, and are then not idle.
    fn parent(&mut self) -> anyhow::Result<()> {
        let beats = self.product.beats(PARENT)?;
        let entries = Entries::record()?;
        sleep(Duration::from_secs(2));
        let begun;
        (self.copies, begun) = self.product.fork(PARENT, "first", 1)?;
        entries.stop()?;
        self.figures.add(Figure::Gap, beats.longest_gap(begun)?);
        self.figures.add(Figure::Stop, entries.longest_gap()?);
        Ok(())
    }

    /// Measures the time until all copies have answered an HTTP request, for each number of copies in `sizes`.
    fn many(&mut self, sizes: &[usize]) -> anyhow::Result<()> {
        let request = ["wget", "-q", "-O", "-", "http://127.0.0.1/"];
        for size in sizes {
            self.time(Figure::Http(*size), "many", *size, &request)?;
            self.remove_copies()?;
        }
        Ok(())
    }

    /// Forks the VM, and records the time until `program` has printed "hello" in all copies.
    fn time(
        &mut self,
        figure: Figure,
        name: &str,
        count: usize,
        program: &[&str],
    ) -> anyhow::Result<()> {
        let (names, begun) = self.product.fork(PARENT, name, count)?;
        self.copies.extend_from_slice(&names);
        for copy in &names {
            let answer = self.product.exec(copy, program)?;
            anyhow::ensure!(answer.trim() == "hello", "{copy} answers {answer:?}");
        }
        self.figures.add(figure, millis(begun));
        Ok(())
    }

    /// Returns the used memory and disk space in MiB, once waiting processes are replaced and guests have written their
    /// journals.
    fn usage(&self) -> anyhow::Result<(f64, f64)> {
        sleep(REST);
        Ok((self.product.memory()?, used_disk()?))
    }

    fn remove_copies(&mut self) -> anyhow::Result<()> {
        self.product.remove(&std::mem::take(&mut self.copies))
    }
}

/// Opens all files below a folder.
fn open_files(folder: &Path) -> io::Result<Vec<File>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let opened = match entry.file_type()? {
            kind if kind.is_dir() => open_files(&entry.path()),
            kind if kind.is_file() => File::open(entry.path()).map(|file| vec![file]),
            _ => continue,
        };
        match opened {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            opened => files.extend(opened?),
        }
    }
    Ok(files)
}

fn millis(begun: Instant) -> f64 {
    begun.elapsed().as_secs_f64() * 1e3
}

/// Used space of the file system, in MiB. Includes files that were deleted while they are open.
fn used_disk() -> anyhow::Result<f64> {
    rustix::fs::sync();
    let space = rustix::fs::statvfs(".")?;
    Ok(((space.f_blocks - space.f_bfree) * space.f_frsize) as f64 / f64::from(1 << 20))
}

//! One simulated process with its record and its files: what `qemu::machine::Machine` is for a real one.

use std::{fs, io, ops::RangeInclusive, path::Path, sync::Arc, time::Duration};

use common::cluster::clock;
use domain::NodeId;
use os::{PAGE, failpoint, files::remove_if_there, process::ProcessId};
use qemu::{
    checksum::{self, CheckedStream},
    layout::{self, VmDir},
    machine::{
        Engine, Launch, MachineError,
        capture::{AfterCapture, Captured, Expected, Report},
        new_record,
    },
    names::{BaseName, DiskLayerName, StreamName, VmName},
    record::{Stage, VmRecord},
};
use tokio::time::{Instant, sleep};

use super::{
    guest::{self, Guest},
    processes::{GuestEventKind, Processes},
};
use crate::runtime::{chance, trace};

/// The version of QEMU on all hosts.
pub const VERSION: &str = "10.0.2";

/// How long a command waits for a frozen process.
const MONITOR_TIMEOUT: Duration = Duration::from_secs(10);

/// What the machines of one agent share.
#[derive(Debug, Clone)]
pub struct Site {
    pub host: NodeId,
    pub engine: Arc<Engine>,
    pub processes: Processes,
}

#[derive(Debug)]
pub struct Machine {
    site: Site,
    name: VmName,
    process: ProcessId,
    pub record: VmRecord,
}

/// Takes as long as a step of QEMU does, in milliseconds. Now and then, a busy host takes much longer.
pub async fn take(usual: RangeInclusive<u64>) {
    let factor = if chance::one_in(50) { 30 } else { 1 };
    sleep(chance::millis(usual) * factor).await;
}

pub fn failed(source: io::Error) -> MachineError {
    MachineError::System {
        what: "the simulated machine failed",
        source,
    }
}

fn gone() -> io::Error {
    io::Error::other("the process has no guest")
}

/// Creates an empty layer for a lineage.
fn create_layer(engine: &Engine, name: &DiskLayerName, lineage: Option<u32>) -> io::Result<()> {
    guest::create_layer(&engine.layout, name)?;
    layout::share(&engine.layout.layer(name), lineage)
}

/// Puts a new layer on top of a disk, and saves the record. Changes nothing after a failure.
pub fn add_layer(
    engine: &Engine,
    dir: &VmDir,
    record: &mut VmRecord,
    name: &DiskLayerName,
) -> Result<(), MachineError> {
    create_layer(engine, name, record.lineage()).map_err(failed)?;

    let mut changed = record.clone();
    changed.layers.insert(0, name.clone());
    changed.save(dir)?;
    *record = changed;
    VmRecord::sync(dir).map_err(failed)
}

impl Machine {
    /// Creates the VM's record and files, and starts a process without a guest.
    pub async fn launch(site: &Site, launch: &Launch) -> Result<Self, MachineError> {
        let engine = &site.engine;
        let dir = engine.layout.vm(&launch.vm);
        dir.create(launch.user).map_err(failed)?;
        let record = new_record(engine, launch, None);
        record.save(&dir)?;

        take(0..=4).await;
        if launch.new_layer
            && let Some(top) = launch.layers.first()
            && let Err(error) = create_layer(engine, top, record.lineage())
        {
            fs::remove_file(dir.record()).map_err(failed)?;
            return Err(failed(error));
        }

        let mut machine = Self {
            site: site.clone(),
            name: launch.vm.clone(),
            process: site.processes.start(site.host, &launch.vm),
            record,
        };
        failpoint::reached("restore.process-started");
        let process = machine.process;
        if let Err(error) = machine.update_record(|record| record.process = Some(process)) {
            machine.kill();
            return Err(error);
        }

        take(5..=60).await;
        Ok(machine)
    }

    /// Returns `None` if the record's process has ended.
    pub fn adopt(site: &Site, name: &VmName, record: VmRecord) -> Option<Self> {
        let process = record.process?;
        drop(site.processes.get(process)?);
        Some(Self {
            site: site.clone(),
            name: name.clone(),
            process,
            record,
        })
    }

    pub fn process(&self) -> ProcessId {
        self.process
    }

    pub fn is_running(&self) -> bool {
        let process = self.site.processes.get(self.process);
        process.is_some_and(|process| process.is_running)
    }

    /// Returns when the process has ended.
    pub async fn ended(&self) {
        let ended = self
            .site
            .processes
            .get(self.process)
            .map(|process| process.ended.clone());
        if let Some(ended) = ended {
            ended.cancelled().await;
        }
    }

    fn answers(&self) -> bool {
        self.site
            .processes
            .get(self.process)
            .is_some_and(|process| !process.is_frozen)
    }

    async fn wait_for_answer(&self) -> Result<(), MachineError> {
        let deadline = Instant::now() + MONITOR_TIMEOUT;
        while !self.answers() {
            if Instant::now() >= deadline || self.site.processes.get(self.process).is_none() {
                return Err(failed(io::Error::other("the process does not answer")));
            }
            take(50..=50).await;
        }
        Ok(())
    }

    fn dir(&self) -> VmDir {
        self.site.engine.layout.vm(&self.name)
    }

    /// Changes nothing if the record cannot be saved.
    fn update_record(&mut self, change: impl FnOnce(&mut VmRecord)) -> Result<(), MachineError> {
        let mut changed = self.record.clone();
        change(&mut changed);
        changed.save(&self.dir())?;
        self.record = changed;
        Ok(())
    }

    fn with_guest<T>(&self, work: impl FnOnce(&mut Guest) -> io::Result<T>) -> io::Result<T> {
        let mut process = self.site.processes.get(self.process).ok_or_else(gone)?;
        work(process.guest.as_mut().ok_or_else(gone)?)
    }

    fn set_guest(&self, guest: Guest) {
        if let Some(mut process) = self.site.processes.get(self.process) {
            process.guest = Some(guest);
        }
    }

    /// Gives the process a new guest on the VM's disk.
    pub fn boot(&mut self) -> Result<(), MachineError> {
        let disk = guest::read_disk(&self.site.engine.layout, &self.record.layers);
        // A power failure damages files, but only the product deletes them.
        if let Err(error) = &disk
            && error.kind() == io::ErrorKind::NotFound
        {
            trace::violate(format!("{} boots without its disk: {error}", self.name));
        }

        self.set_guest(Guest::boot(disk.map_err(failed)?));
        Ok(())
    }

    pub async fn load(&mut self, stream: &CheckedStream) -> Result<(), MachineError> {
        let engine = Arc::clone(&self.site.engine);
        let read = || {
            let map = engine.bases.map_of(stream.name())?;
            let map = map.ok_or_else(|| io::Error::other("the stream has no map"))?;
            let files = engine.bases.read_all(&map)?;
            let bytes = fs::read(engine.layout.stream(stream.name()))?;
            io::Result::Ok((Guest::load(&bytes, map.clone(), files)?, map))
        };
        let (guest, map) = read().map_err(failed)?;

        // The disk's files are opened last, as QEMU opens them.
        let disk = guest.check_disk(&engine.layout, &self.record.layers);
        match disk {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(failed(error)),
            Err(error) => trace::violate(format!("{} loads a wrong disk: {error}", self.name)),
            Ok(()) => {}
        }

        self.update_record(|record| {
            record.base = map.files().first().cloned();
            record.mapped = Some(map);
        })?;
        self.set_guest(guest);
        take(2..=20).await;
        Ok(())
    }

    pub fn rename(&mut self, name: &VmName) -> Result<(), MachineError> {
        let new = self.site.engine.layout.vm(name);
        fs::rename(self.dir().path(), new.path()).map_err(failed)?;

        self.name = name.clone();
        if let Some(mut process) = self.site.processes.get(self.process) {
            process.name = name.clone();
        }
        Ok(())
    }

    /// Makes the process the VM, unless it is that already.
    pub fn claim(&mut self, boot: u64) -> Result<(), MachineError> {
        if self.record.stage == Stage::Running {
            return Ok(());
        }

        self.with_guest(|_| Ok(())).map_err(failed)?;
        self.update_record(|record| {
            record.stage = Stage::Running;
            record.boot = boot;
            record.has_run = true;
            record.exits.running_since = Some(clock::of_host());
        })?;
        self.site.processes.claim(self.process, boot);
        Ok(())
    }

    /// Lets the guest of a claimed process run.
    pub async fn resume(&mut self) -> Result<(), MachineError> {
        take(0..=4).await;
        self.wait_for_answer().await?;
        self.run();
        failpoint::reached("restore.resumed");

        if self.record.stays_paused {
            self.update_record(|record| record.stays_paused = false)?;
        }
        Ok(())
    }

    fn run(&self) {
        self.site.processes.run(self.process);

        if let Some(top) = self.record.layers.first()
            && self.answers()
            && chance::one_in(2)
            && let Err(error) =
                self.with_guest(|guest| guest.write_block(&self.site.engine.layout, top))
        {
            trace::violate(format!("{} cannot write its disk: {error}", self.name));
        }
        if self.answers() {
            self.site.processes.note(self.process, GuestEventKind::Ran);
        }
    }

    pub fn pause(&self) {
        self.site.processes.stop(self.process);
    }

    pub fn kill(&self) {
        self.site
            .processes
            .end(self.process, GuestEventKind::Killed);
    }

    /// True if the guest has not written to the top layer of its disk, which a snapshot then leaves out.
    fn is_top_untouched(&self) -> io::Result<bool> {
        match self.record.layers.first() {
            Some(top) => Ok(guest::read_layer(&self.site.engine.layout, top)?.is_empty()),
            None => Ok(true),
        }
    }

    pub fn expected_capture(&self) -> Result<Expected, MachineError> {
        let skipped = usize::from(self.is_top_untouched().map_err(failed)?);
        Ok(Expected {
            can_be_served: false,
            layers: self.record.layers.iter().skip(skipped).cloned().collect(),
            hardware: self.record.hardware.clone(),
        })
    }

    /// Captures the guest. `layer` becomes the top of its disk, if it has written to the present one.
    pub async fn capture(
        &mut self,
        stream: &StreamName,
        layer: &DiskLayerName,
        after: AfterCapture,
    ) -> Result<Captured, MachineError> {
        take(0..=30).await;
        self.wait_for_answer().await?;
        if after == AfterCapture::StayPaused {
            self.update_record(|record| record.stays_paused = true)?;
        }

        let was_running = self.is_running();
        self.pause();
        take(2..=10).await;
        let captured = self.save(stream, layer);
        failpoint::reached("capture.saved");

        if was_running && (after == AfterCapture::Resume || captured.is_err()) {
            self.run();
        }
        take(0..=10).await;
        captured
    }

    /// Writes the files of a snapshot. Leaves none after a failure.
    fn save(
        &mut self,
        stream: &StreamName,
        layer: &DiskLayerName,
    ) -> Result<Captured, MachineError> {
        let engine = Arc::clone(&self.site.engine);
        if !self.is_top_untouched().map_err(failed)? {
            add_layer(&engine, &self.dir(), &mut self.record, layer)?;
        }

        let base = BaseName(stream.0.clone());
        let earlier = self.record.builds_on();
        let capture = self.with_guest(|guest| guest.capture(earlier, &base));
        let capture = capture.map_err(failed)?;

        let files = [
            (engine.layout.base(&base), &capture.memory),
            (engine.layout.stream(stream), &capture.stream),
        ];
        let written = files
            .iter()
            .filter(|(_, content)| !content.is_empty())
            .try_for_each(|(path, content)| self.write_shared(path, content))
            .map_err(failed)
            .and_then(|()| {
                self.update_record(|record| record.captured = Some(capture.map.clone()))
            });
        if let Err(error) = written {
            for (path, _) in &files {
                remove_if_there(path).map_err(failed)?;
            }
            return Err(error);
        }

        self.with_guest(|guest| {
            guest.note_captured();
            Ok(())
        })
        .map_err(failed)?;
        self.site
            .processes
            .note(self.process, GuestEventKind::Captured(stream.clone()));
        Ok(self.describe(&capture))
    }

    fn write_shared(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        fs::write(path, content)?;
        layout::share(path, self.record.lineage())
    }

    fn describe(&self, capture: &guest::Capture) -> Captured {
        let used_bytes = capture.map.used_pages().into_iter().map(|runs| {
            let pages: usize = runs.iter().map(ExactSizeIterator::len).sum();
            (pages * PAGE) as u64
        });
        let files = capture.map.files().iter().cloned();
        let layers = Vec::from_iter(self.record.layers.iter().skip(1).cloned());

        Captured {
            memory: files.zip(used_bytes).collect(),
            layer_sizes: vec![PAGE as u64; layers.len()],
            layers,
            hardware: self.record.hardware.clone(),
            qemu_version: VERSION.to_owned(),
            new_memory_bytes: capture.memory.len() as u64,
            stream_bytes: capture.stream.len() as u64,
            stream_checksum: checksum::of_parts(&[io::IoSlice::new(&capture.stream)]),
            layer_bytes: 0,
            report: Report::default(),
        }
    }
}

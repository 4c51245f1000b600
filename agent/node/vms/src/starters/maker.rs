//! Makes new starters, and verifies stored ones.

use std::{io, sync::Arc, time::Duration};

use common::host::{
    Host,
    admission::{Need, NoRoom},
};
use domain::VmId;
use guest::starter::{EMPTY_DISK_BYTES, WAIT_WORD, WAITING_LINE};
use os::{cgroups::Limits, failpoint};
use parking_lot::Mutex;
use qemu::{
    checksum::{BadStream, CheckedStream},
    console::ReadyLine,
    layout,
    machine::{
        Launch,
        starter::{CapturedStarter, StarterError},
    },
    spec::Start,
};
use storage::{
    Storage, errors::Unusable, files::FileSet, lineages::NoUser, names,
    snapshots::work::verify_starter_base,
};
use ulid::Ulid;

use super::{
    catalog::{Catalog, StarterRecord},
    profile::Profile,
};
use crate::{Vms, handle::VmWiring, launch, starter::Starter};

/// Disk space of a starter, apart from what the kernel needs to manage its memory: a sixty-fourth of that.
const KERNEL_BYTES: u64 = 64 << 20;

/// Why a starter cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum StarterProblem {
    #[error(transparent)]
    NoRoom(#[from] NoRoom),
    #[error(transparent)]
    NoUser(#[from] NoUser),
    #[error(transparent)]
    NotCaptured(#[from] StarterError),
    #[error(transparent)]
    Stream(#[from] BadStream),
    #[error(transparent)]
    Base(#[from] Unusable),
    #[error("cannot read or write its files")]
    Io(#[from] io::Error),
}

#[derive(Debug)]
pub(super) struct Maker {
    pub host: Arc<Host>,
    pub storage: Arc<Storage>,
    pub vms: Arc<Vms>,
    pub catalog: Arc<Mutex<Catalog>>,
}

impl Maker {
    /// Makes a starter, and adds it to the catalog. `start` is how its VMs would boot. The collection removes the other
    /// files of the process, and all of them after a failure.
    pub async fn make(
        &self,
        profile: &Profile,
        start: Start,
        boot_timeout: Duration,
        abandoned: impl Future<Output = ()>,
    ) -> Result<(), StarterProblem> {
        self.host.admit(Need {
            memory: 0,
            disk: KERNEL_BYTES + profile.memory_bytes() / 64,
        })?;

        let stream = names::stream_name(Ulid::generate().0);
        let capture_pin = self.storage.pins.pin();
        capture_pin.add(&FileSet {
            bases: [stream.0.clone()].into(),
            streams: [stream.0.clone()].into(),
            layers: [stream.0.clone()].into(),
            ..FileSet::default()
        });

        // The handle reserves a user for the process, and deletes its folder.
        let id = VmId(Ulid::generate().0);
        let handle = self.vms.get_or_create(id, None)?;
        let launch = waiting_guest(id, profile, start, handle.place());
        let captured = CapturedStarter::make(
            &self.host.engine,
            launch,
            stream.clone(),
            boot_timeout,
            abandoned,
        )
        .await;
        handle.destroy().await;
        let captured = captured?;

        let base = names::base_name(captured.base);
        let _pin = self.catalog.lock().pin(&base, &stream);
        let stream_checksum = captured.install(&self.host.engine.bases)?;
        self.catalog.lock().add(StarterRecord {
            profile: profile.clone(),
            base,
            stream,
            stream_checksum,
        })?;
        failpoint::reached("starter.recorded");

        self.note_verified(profile)
    }

    /// Compares the files of a starter with their checksums.
    pub async fn verify(&self, profile: &Profile, starter: &Starter) -> Result<(), StarterProblem> {
        let base = &starter.stream.base;
        let id = Ulid::from_string(&base.0).map_err(io::Error::other)?;
        verify_starter_base(&self.storage, id.0).await?;
        self.storage.snapshots.check_file(&layout::base(base))?;

        let stream = CheckedStream::check(&self.host.engine.bases, starter.stream.clone()).await?;
        self.storage
            .snapshots
            .forget(&layout::stream(stream.name()))?;

        self.note_verified(profile)
    }

    fn note_verified(&self, profile: &Profile) -> Result<(), StarterProblem> {
        if let Some(entry) = self.catalog.lock().find(profile) {
            entry.note_verified()?;
        }
        Ok(())
    }
}

/// The parameters of a starter's own process. It gets an empty disk, no identity, and nothing else of any VM.
fn waiting_guest(id: VmId, profile: &Profile, mut start: Start, wiring: VmWiring) -> Launch {
    if let Start::Boot { cmdline, .. } = &mut start {
        *cmdline = format!("{cmdline} {WAIT_WORD}");
    }

    Launch {
        start,
        layers: vec![names::layer_name(id.0)],
        disk_bytes: EMPTY_DISK_BYTES,
        boot_size: profile.boot_size,
        ready_line: ReadyLine::Text(WAITING_LINE.to_owned()),
        ..launch::skeleton(id, 1, profile.hardware.clone(), Limits::default(), wiring)
    }
}

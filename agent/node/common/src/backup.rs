//! Backups of the replicated state. A node writes a backup as a single file on request; `fpagent backup check` and
//! `fpagent restore` read it. A backup contains no disks or memory of VMs, and contains the authority's private key
//! only on request.
//!
//! The file format is: `MAGIC`, a version byte, three parts with their lengths (the description, the state, and the
//! private key, which may be empty), and a SHA-256 of everything before.

use std::{collections::BTreeMap, fs, io};

use domain::{
    self, ClusterId, FoundCondition, FoundHardware, FoundVm, Millis, Published, State, Violation,
    Vm, VmId,
    codec::{self, CodecError},
};
use os::files::if_there;
use qemu::{
    disk::format::layer_virtual_bytes,
    exits::Cause,
    hardware::Device,
    layer_disk::AppLayerDisk,
    layout::Layout,
    machine::has_layer_disk,
    memory_slots::SLOT_BYTES,
    names::VmName,
    record::{RecordError, Stage, VmRecord},
};
use raft::node::Position;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use trust::authority::Authority;

use crate::cluster::Cluster;

/// The first bytes of a backup.
const MAGIC: &[u8; 8] = b"fpbackup";
const VERSION: u8 = 1;
/// Size of `MAGIC` and the version, bytes.
const HEADER: usize = MAGIC.len() + 1;
/// Maximum size of the description, bytes.
const ABOUT_LIMIT: u64 = 1 << 20;
const SUM: usize = 32;

/// The description of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct About {
    /// The cluster's id.
    pub cluster: u128,
    /// The cluster's incarnation.
    pub incarnation: u128,
    /// The name of the node that wrote the backup.
    pub node: String,
    /// The time of the backup, by that node's clock.
    pub taken_at: Millis,
    /// The Raft term at that time.
    pub term: u64,
    /// The last log entry that the state includes.
    pub index: u64,
    /// The version of the agent that wrote the backup.
    pub agent_version: String,
    /// The authority's certificate, DER.
    pub authority: Vec<u8>,
}

impl About {
    /// Returns the state's position in the log of its incarnation.
    pub fn position(&self) -> Position {
        Position {
            term: self.term,
            index: self.index,
        }
    }
}

/// A backup of a cluster.
pub struct Backup {
    /// The description.
    pub about: About,
    /// The replicated state.
    pub state: State,
    /// The authority's private key, PKCS #8 DER, if the backup contains it. It is a secret.
    pub authority_key: Option<Vec<u8>>,
}

impl std::fmt::Debug for Backup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Backup")
            .field("about", &self.about)
            .field("has_key", &self.authority_key.is_some())
            .finish_non_exhaustive()
    }
}

/// The reason why a file cannot be used as a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The file is not a backup.
    #[error("it is no backup of a cluster")]
    Foreign,
    /// A newer agent wrote the backup.
    #[error(
        "this fpagent does not support its version {0}; use the version of fpagent that wrote it"
    )]
    Version(u8),
    /// The end of the file is missing.
    #[error("it is incomplete: it has {there} bytes instead of at least {expected}")]
    CutOff {
        /// The file's size, bytes.
        there: usize,
        /// The minimum size that the file must have, bytes.
        expected: u64,
    },
    /// The checksum does not match the content.
    #[error("it is damaged: its checksum is wrong")]
    Damaged,
    /// The content cannot be decoded, although the checksum matches.
    #[error("its content cannot be read")]
    Content(#[from] CodecError),
    #[error("its state is inconsistent: {0}")]
    Impossible(#[from] Violation),
}

impl Backup {
    /// Makes a backup of a state of this node, without the authority's key.
    pub fn of(cluster: &Cluster, published: &Published, authority: &Authority) -> Self {
        let identity = &cluster.identity;
        Self {
            about: About {
                cluster: identity.cluster.0,
                incarnation: identity.incarnation.0,
                node: identity.name.clone(),
                taken_at: cluster.now(),
                term: cluster.raft.status().term,
                index: published.index,
                agent_version: env!("CARGO_PKG_VERSION").to_owned(),
                authority: authority.certificate().to_vec(),
            },
            state: State::clone(&published.view),
            authority_key: None,
        }
    }

    /// Returns the content of the backup file.
    pub fn to_bytes(&self) -> Vec<u8> {
        let about = codec::encode(&self.about);
        let state = codec::encode_state(&self.state);
        let key = self.authority_key.as_deref().unwrap_or_default();
        let mut bytes = MAGIC.to_vec();
        bytes.push(VERSION);
        for part in [&about[..], &state, key] {
            bytes.extend_from_slice(&(part.len() as u64).to_be_bytes());
            bytes.extend_from_slice(part);
        }
        let sum = Sha256::digest(&bytes);
        bytes.extend_from_slice(&sum);
        bytes
    }

    /// Parses the content of a backup file, and checks all of it.
    pub fn read(bytes: &[u8]) -> Result<Self, BackupError> {
        check_header(bytes)?;
        let [about, state, key] = split_parts(bytes)?;

        let state = codec::decode_state(state)?;
        domain::check(&state)?;
        Ok(Self {
            about: codec::decode(about, ABOUT_LIMIT)?,
            state,
            authority_key: (!key.is_empty()).then(|| key.to_vec()),
        })
    }

    /// Returns the id of the backup's cluster.
    pub fn cluster(&self) -> ClusterId {
        ClusterId(self.about.cluster)
    }
}

fn check_header(bytes: &[u8]) -> Result<(), BackupError> {
    let rest = bytes.strip_prefix(MAGIC).ok_or(BackupError::Foreign)?;
    match rest.first() {
        None => Err(cut_off(bytes, HEADER as u64)),
        Some(&VERSION) => Ok(()),
        Some(&version) => Err(BackupError::Version(version)),
    }
}

/// Returns the three parts of a file whose header was checked, and verifies its checksum.
fn split_parts(bytes: &[u8]) -> Result<[&[u8]; 3], BackupError> {
    let mut at = HEADER;
    let mut parts = [&bytes[..0]; 3];
    for part in &mut parts {
        let (length, rest) = bytes[at..]
            .split_first_chunk::<8>()
            .ok_or_else(|| cut_off(bytes, (at + 8) as u64))?;
        let length = u64::from_be_bytes(*length);
        let end = length.saturating_add((at + 8) as u64);
        *part = usize::try_from(length)
            .ok()
            .and_then(|length| rest.get(..length))
            .ok_or_else(|| cut_off(bytes, end.saturating_add(SUM as u64)))?;
        at += 8 + part.len();
    }

    let (body, sum) = bytes.split_at(at);
    if sum.len() < SUM {
        return Err(cut_off(bytes, (at + SUM) as u64));
    }
    if sum != Sha256::digest(body).as_slice() {
        return Err(BackupError::Damaged);
    }
    Ok(parts)
}

fn cut_off(bytes: &[u8], expected: u64) -> BackupError {
    BackupError::CutOff {
        there: bytes.len(),
        expected,
    }
}

/// The directory below the data directory that has one entry for each local volume, named by its id.
pub const VOLUMES_FOLDER: &str = "volumes";

/// The VMs that have run on a host according to their records, for the comparison with a backup. A record does not show
/// whether its process is paused or frozen, or has ended while no agent ran.
pub fn recorded_vms(
    layout: &Layout,
    state: &State,
) -> Result<BTreeMap<VmId, FoundVm>, RecordError> {
    let mut vms = BTreeMap::new();
    for entry in if_there(fs::read_dir(layout.vms()))?.into_iter().flatten() {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let Ok(id) = name.parse() else { continue };
        let directory = layout.vm(&VmName(name));
        let record = VmRecord::load(&directory)?;
        let Some(record) = record.filter(|record| record.has_run) else {
            continue;
        };

        let was_stopped = record
            .exits
            .last
            .as_ref()
            .is_some_and(|end| end.cause == Cause::Stopped);
        let condition = match (&record.stage, record.stays_paused) {
            (Stage::Running, true) => FoundCondition::Held,
            (Stage::Running, false) => FoundCondition::Running,
            (Stage::Ended, true) => FoundCondition::Suspended,
            (Stage::Ended, false) if was_stopped => FoundCondition::Stopped,
            (Stage::Ended | Stage::Preparing, _) => FoundCondition::Ended,
        };
        let mut hardware = hardware_of(layout, &record)?;
        if let (Some(vm), Stage::Running) = (state.vms.get(&id), &record.stage) {
            hardware.has_other_layers = !has_layer_disk(&directory, &layer_files(state, vm))?;
        }

        let found = FoundVm {
            boot: record.boot,
            condition,
            hardware,
        };
        vms.insert(id, found);
    }
    Ok(vms)
}

/// The files that the state puts into the slots of a VM's layer disk.
fn layer_files(state: &State, vm: &Vm) -> AppLayerDisk {
    let file = |layer| {
        let sha256 = state.images.get(layer)?.disk.as_ref()?.blob.sha256;
        Some(sha256.map(|byte| format!("{byte:02x}")).concat())
    };
    let slots = vm.spec.attachments.layers.slots.iter();
    slots
        .filter_map(|(slot, layer)| Some((*slot, file(layer)?)))
        .collect()
}

fn hardware_of(layout: &Layout, record: &VmRecord) -> io::Result<FoundHardware> {
    const { assert!(FoundHardware::SLOT_BYTES == SLOT_BYTES) };
    let has_maxima = record.hardware.devices.contains(&Device::MemorySlots);
    // Hardware with memory slots has one slot more than its guest can use.
    let reserved_bytes = if has_maxima { SLOT_BYTES } else { 0 };

    // The disk can grow while the guest runs, which changes only its top layer.
    let mut disk_bytes = 0;
    for layer in record.layers.iter().chain(&record.next_layer) {
        disk_bytes = layer_virtual_bytes(&layout.layer(layer))?
            .map_or(disk_bytes, |bytes| bytes.max(disk_bytes));
    }

    Ok(FoundHardware {
        cpus: record.hardware.cpus,
        memory_bytes: record.hardware.memory_bytes - reserved_bytes,
        has_maxima,
        disk_bytes,
        has_other_layers: false,
    })
}

#[cfg(test)]
mod tests {
    use domain::{Found, Proposal, apply};

    use super::*;

    fn backup(authority_key: Option<Vec<u8>>) -> Backup {
        let mut state = State::new();
        let found = Proposal {
            request: None,
            by: domain::Actor::cluster(),
            now: 5,
            command: Found {
                cluster: ClusterId(1),
                name: "host-a".to_owned(),
                address: "h:1".to_owned(),
                features: domain::features::supported().clone(),
            }
            .into(),
        };
        apply(&mut state, &found).unwrap();
        let about = About {
            cluster: 1,
            incarnation: 2,
            node: "host-a".to_owned(),
            taken_at: 7,
            term: 3,
            index: 9,
            agent_version: "0.1.0".to_owned(),
            authority: vec![1, 2, 3],
        };
        Backup {
            about,
            state,
            authority_key,
        }
    }

    #[test]
    fn a_backup_is_read_as_it_was_written() {
        for key in [None, Some(vec![9; 40])] {
            let written = backup(key);
            let read = Backup::read(&written.to_bytes()).unwrap();
            assert_eq!(read.about, written.about);
            assert_eq!(read.state, written.state);
            assert_eq!(read.authority_key, written.authority_key);
            assert!(!format!("{read:?}").contains("9, 9"), "a key is not shown");
        }
    }

    #[test]
    fn a_backup_is_whole_or_refused_with_what_is_wrong() {
        let whole = backup(Some(vec![9; 40])).to_bytes();
        for end in 0..whole.len() {
            let error = Backup::read(&whole[..end]).unwrap_err();
            let fits = if end < MAGIC.len() {
                matches!(error, BackupError::Foreign)
            } else {
                matches!(error, BackupError::CutOff { there, .. } if there == end)
            };
            assert!(fits, "{end}: {error}");
        }
        for at in 0..whole.len() {
            let mut bad = whole.clone();
            bad[at] ^= 1;
            assert!(Backup::read(&bad).is_err(), "byte {at}");
        }
        let mut longer = whole.clone();
        longer.push(0);
        assert!(matches!(Backup::read(&longer), Err(BackupError::Damaged)));
        let mut newer = whole;
        newer[MAGIC.len()] = VERSION + 1;
        assert!(matches!(Backup::read(&newer), Err(BackupError::Version(2))));
    }

    #[test]
    fn a_state_that_cannot_be_is_refused() {
        let mut impossible = backup(None);
        impossible.state.next_node = 1;
        let error = Backup::read(&impossible.to_bytes()).unwrap_err();
        assert!(matches!(error, BackupError::Impossible(_)), "{error}");
        let mut newer = backup(None);
        newer.state.features.insert("of-a-newer-agent".to_owned());
        let error = Backup::read(&newer.to_bytes()).unwrap_err();
        let BackupError::Content(error) = error else {
            panic!("{error}");
        };
        assert!(matches!(error, CodecError::Feature(_)), "{error}");
    }
}

//! Version 2 of the storage formats. Each consists of the format of version 1, followed by the data that version 1
//! cannot hold.
#![allow(missing_docs)] // The original fields are documented in `crate::state`.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};

use super::{
    attachments::{Attach, Attachments, HostDevice, Released},
    gateway::Serving,
    mirror::{Mirror, mirrors},
    v1,
};
use crate::state as m;

mirrors! {
    struct NodePort { port: u16, chosen: bool }
    enum Firmware { Bios, Uefi }
    struct FirstBoot { ssh_keys: Vec<String>, password: String, user_data: String, installs_agent: bool }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    base: v1::Proposal,
    more: Option<More>,
}

/// Fields of commands that version 1 does not have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum More {
    CreateVm {
        node_ports: BTreeMap<u16, u16>,
        first_boot: Option<FirstBoot>,
        attach: Attach,
    },
    ImportImage {
        firmware: Option<Firmware>,
        is_layer: bool,
    },
    Fork {
        attach: Attach,
    },
}

impl Mirror<m::Proposal> for Proposal {
    fn store(model: &m::Proposal) -> Self {
        let more = match &model.command {
            m::Command::CreateVm {
                node_ports,
                first_boot,
                attach,
                ..
            } => Some(More::CreateVm {
                node_ports: node_ports.clone(),
                first_boot: Mirror::store(first_boot),
                attach: Mirror::store(attach),
            }),
            m::Command::ImportImage {
                firmware, is_layer, ..
            } => Some(More::ImportImage {
                firmware: Mirror::store(firmware),
                is_layer: *is_layer,
            }),
            m::Command::Fork { attach, .. } => Some(More::Fork {
                attach: Mirror::store(attach),
            }),
            _ => None,
        };
        Self {
            base: Mirror::store(model),
            more,
        }
    }

    fn load(self) -> m::Proposal {
        let mut proposal: m::Proposal = self.base.load();
        match (&mut proposal.command, self.more) {
            (
                m::Command::CreateVm {
                    node_ports,
                    first_boot,
                    attach,
                    ..
                },
                Some(More::CreateVm {
                    node_ports: ports,
                    first_boot: first,
                    attach: stored,
                }),
            ) => {
                *node_ports = ports;
                *first_boot = first.load();
                *attach = stored.load();
            }
            (
                m::Command::ImportImage {
                    firmware, is_layer, ..
                },
                Some(More::ImportImage {
                    firmware: own,
                    is_layer: stored,
                }),
            ) => {
                *firmware = own.load();
                *is_layer = stored;
            }
            (m::Command::Fork { attach, .. }, Some(More::Fork { attach: stored })) => {
                *attach = stored.load()
            }
            _ => {}
        }
        proposal
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    base: v1::State,
    ports: BTreeMap<u128, BTreeMap<u16, NodePort>>,
    firmware: BTreeMap<u128, Firmware>,
    first_boots: BTreeMap<u128, Box<FirstBoot>>,
    layers: BTreeMap<u128, ()>,
    #[allow(
        clippy::box_collection,
        reason = "a box is the stored form of a shared value"
    )]
    devices: BTreeMap<u64, Box<Vec<HostDevice>>>,
    released: BTreeMap<(u64, String), Box<Released>>,
    of_vms: BTreeMap<u128, Attachments>,
    of_snapshots: BTreeMap<u128, Attachments>,
    keys: BTreeMap<u128, [u8; 32]>,
    serving: BTreeMap<u128, Box<Serving>>,
}

/// The attachments of those specifications that have any, by the id of their object.
fn attachments<'a>(
    specs: impl Iterator<Item = (u128, &'a m::VmSpec)>,
) -> BTreeMap<u128, Attachments> {
    let with = specs.filter(|(_, spec)| spec.attachments != m::Attachments::default());
    with.map(|(id, spec)| (id, Mirror::store(&spec.attachments)))
        .collect()
}

impl Mirror<m::State> for State {
    fn store(model: &m::State) -> Self {
        Self {
            base: Mirror::store(model),
            ports: Mirror::store(&model.ports),
            firmware: Mirror::store(&model.firmware),
            first_boots: Mirror::store(&model.first_boots),
            layers: Mirror::store(&model.layers),
            devices: Mirror::store(&model.devices),
            released: Mirror::store(&model.released),
            keys: Mirror::store(&model.keys),
            serving: Mirror::store(&model.serving),
            of_vms: attachments(model.vms.values().map(|vm| (vm.id.0, &vm.spec))),
            of_snapshots: attachments(model.snapshots.values().map(|one| (one.id.0, &one.spec))),
        }
    }

    fn load(self) -> m::State {
        let mut state = m::State {
            ports: self.ports.load(),
            firmware: self.firmware.load(),
            first_boots: self.first_boots.load(),
            layers: self.layers.load(),
            devices: self.devices.load(),
            released: self.released.load(),
            keys: self.keys.load(),
            serving: self.serving.load(),
            ..self.base.load()
        };
        for (id, stored) in self.of_vms {
            if let Some(mut vm) = state.vms.remove(&m::VmId(id)) {
                Arc::make_mut(&mut vm).spec.attachments = stored.load();
                state.vms.insert(m::VmId(id), vm);
            }
        }
        for (id, stored) in self.of_snapshots {
            if let Some(snapshot) = state.snapshots.get_mut(&m::SnapshotId(id)) {
                Arc::make_mut(snapshot).spec.attachments = stored.load();
            }
        }
        state
    }
}

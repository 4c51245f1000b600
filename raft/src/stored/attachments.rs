//! Layers and devices, since version 2.
#![allow(missing_docs)] // The original fields are documented in `crate::state`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{
    gateway::Serving,
    mirror::{Mirror, mirrors},
};
use crate::state as m;

mirrors! {
    struct Attachments { layers: Layers, devices: DeviceRequest }
    struct Layers { mounts: BTreeMap<String, Mount>, slots: BTreeMap<u32, u128>, is_changing: bool, problem: String }
    struct Mount { layers: Vec<u128>, is_read_only: bool }
    struct DeviceRequest { wanted: Vec<String>, waits: bool, nodes: BTreeSet<u64> }
    struct HostDevice {
        address: String,
        ids: String,
        class: u32,
        description: String,
        driver: String,
        group: Option<u32>,
        parent: String,
        mediated_type: String,
        problem: String,
        is_ready: bool,
    }
    struct Released { device: HostDevice, name: String, vm: Option<u128> }
    struct Attach { mounts: Vec<MountRequest>, devices: Option<Vec<String>>, waits_for_devices: bool, serving: Box<Serving> }
    struct MountRequest { path: String, layers: Vec<String>, is_read_only: bool }
    struct LayersReport { vm: u128, boot: u64, mounts: BTreeMap<String, Mount>, used: Vec<u32>, problem: String }
}

//! Devices of hosts, as they are printed.

use proto::v1;
use serde::Serialize;

use super::cell;
use crate::output::{Column, Row, column, wide};

/// A device.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct DeviceView {
    pub node: String,
    pub address: String,
    pub kind: String,
    pub ids: String,
    pub class: String,
    pub description: String,
    pub driver: String,
    pub iommu_group: Option<u32>,
    pub parent: String,
    pub mediated_type: String,
    pub state: &'static str,
    pub name: String,
    pub vm: String,
    pub problem: String,
}

impl From<v1::Device> for DeviceView {
    fn from(device: v1::Device) -> Self {
        Self {
            state: device.state().word(),
            node: device.node,
            address: device.address,
            kind: device.kind,
            ids: device.ids,
            class: format!("{:06x}", device.class),
            description: device.description,
            driver: device.driver,
            iommu_group: device.iommu_group,
            parent: device.parent,
            mediated_type: device.mediated_type,
            name: device.name,
            vm: device.vm,
            problem: device.problem,
        }
    }
}

impl Row for DeviceView {
    const COLUMNS: &'static [Column<Self>] = &[
        column("NODE", |device| device.node.clone()),
        column("ADDRESS", |device| device.address.clone()),
        column("KIND", |device| device.kind.clone()),
        column("IDS", |device| device.ids.clone()),
        column("GROUP", |device| cell(&device.iommu_group, u32::to_string)),
        column("DRIVER", |device| device.driver.clone()),
        column("STATE", |device| device.state.to_owned()),
        column("NAME", |device| device.name.clone()),
        column("VM", |device| device.vm.clone()),
        column("MODEL", |device| device.description.clone()),
        column("PROBLEM", |device| device.problem.clone()),
        wide("CLASS", |device| device.class.clone()),
        wide("PARENT", |device| device.parent.clone()),
        wide("TYPE", |device| device.mediated_type.clone()),
    ];
    const MINOR: &'static [&'static str] = &["IDS", "GROUP", "DRIVER", "MODEL"];
}

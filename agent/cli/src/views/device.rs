//! Devices of hosts, as they are printed.

use proto::v1;
use serde::Serialize;

use crate::output::Row;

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
    const MINOR: &'static [&'static str] = &["IDS", "GROUP", "DRIVER", "MODEL"];

    fn header(wide: bool) -> Vec<&'static str> {
        let mut header = vec![
            "NODE", "ADDRESS", "KIND", "IDS", "GROUP", "DRIVER", "STATE", "NAME", "VM", "MODEL",
            "PROBLEM",
        ];
        if wide {
            header.extend(["CLASS", "PARENT", "TYPE"]);
        }
        header
    }

    fn cells(&self, wide: bool) -> Vec<String> {
        let group = self
            .iommu_group
            .map(|group| group.to_string())
            .unwrap_or_default();
        let cells = [
            &self.node,
            &self.address,
            &self.kind,
            &self.ids,
            &group,
            &self.driver,
            self.state,
            &self.name,
            &self.vm,
            &self.description,
            &self.problem,
            &self.class,
            &self.parent,
            &self.mediated_type,
        ];
        cells.map(str::to_owned)[..Self::header(wide).len()].to_vec()
    }
}

//! Tests of what is printed about volumes.

use proto::v1::{self, VolumeLocation};
use serde_json::json;

use super::{TIME, check_json};
use crate::views::volume::VolumeView;

#[test]
fn a_volume_is_printed() {
    let volume = VolumeView::from(v1::Volume {
        id: "01V".into(),
        name: "work".into(),
        owner: "ann".into(),
        sharing: Some(v1::Sharing {
            everyone: true,
            owners: Vec::new(),
        }),
        writers: Some(v1::Sharing {
            everyone: false,
            owners: vec!["bob".into()],
        }),
        limit_bytes: 2048,
        used_bytes: 1024,
        location: VolumeLocation::Node.into(),
        node: "host-b".into(),
        vms: vec!["web".into()],
        vm_count: 3,
        created_at: Some(TIME),
        ..Default::default()
    });

    check_json(
        &volume,
        &json!({
            "id": "01V", "name": "work", "owner": "ann", "sharing": {"everyone": true, "owners": []},
            "writers": {"everyone": false, "owners": ["bob"]}, "location": "node", "node": "host-b", "hostPath": "",
            "readOnly": false, "usedBytes": 1024, "limitBytes": 2048, "vms": ["web"], "vmCount": 3, "labels": {},
            "createdAt": "2023-11-14T22:13:20.250Z",
        }),
    );
    assert_eq!(
        volume.sharing_text(),
        "shared with everyone; writable for bob"
    );
    assert_eq!(volume.vms_text(), "web and 2 more");
}

#[test]
fn every_location_has_a_text() {
    for (location, node, host_path, text) in [
        (VolumeLocation::Node, "b", "", "b"),
        (VolumeLocation::Host, "b", "/srv", "b:/srv"),
        (VolumeLocation::Shared, "", "", "(shared)"),
        (VolumeLocation::Lost, "", "", "(lost)"),
    ] {
        let volume = VolumeView::from(v1::Volume {
            location: location.into(),
            node: node.into(),
            host_path: host_path.into(),
            ..Default::default()
        });
        assert_eq!(volume.place(), text);
        assert_eq!(
            volume.access() == "no access",
            location == VolumeLocation::Lost
        );
    }
}

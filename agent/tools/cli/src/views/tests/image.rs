//! Tests of what is printed about images.

use proto::v1;
use serde_json::json;

use super::{TIME, check_json};
use crate::views::image::ImageView;

#[test]
fn an_image_is_printed() {
    let file = v1::ImageFile {
        kind: v1::ImageFileKind::Disk.into(),
        sha256: "ab".into(),
        size_bytes: 5,
        virtual_bytes: 1 << 30,
    };
    let image = ImageView::from(v1::Image {
        warnings: Vec::new(),
        id: "01I".into(),
        name: "tiny".into(),
        files: vec![file],
        disk_layers: vec![v1::DiskLayer {
            sha256: "cd".into(),
            size_bytes: 70,
            ..v1::DiskLayer::default()
        }],
        cmdline: "quiet".into(),
        ready_line: "ready".into(),
        boot_timeout_ms: 60_000,
        nodes: vec!["host-a".into()],
        in_store: true,
        single_copy: false,
        created_at: Some(TIME),
        guest_agent: v1::GuestAgent::Qemu.into(),
        firmware: v1::Firmware::Unspecified.into(),
        hardware: Vec::new(),
        owner: "ann".into(),
        sharing: Some(v1::Sharing {
            everyone: true,
            owners: vec![],
        }),
    });
    check_json(
        &image,
        &json!({
            "id": "01I", "name": "tiny", "owner": "ann", "sharing": {"everyone": true, "owners": []},
            "files": [{"kind": "disk", "sha256": "ab", "sizeBytes": 5, "virtualBytes": 1_073_741_824}],
            "diskLayers": [{"sha256": "cd", "sizeBytes": 70}], "sizeBytes": 75,
            "cmdline": "quiet", "readyLine": "ready", "bootTimeoutMs": 60_000, "nodes": ["host-a"],
            "createdAt": "2023-11-14T22:13:20.250Z", "guestAgent": "qemu", "inStore": true, "singleCopy": false,
        }),
    );
}

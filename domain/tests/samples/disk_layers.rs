//! Samples of the records that use the feature `disk-layers`.

use std::sync::Arc;

use domain::*;

/// Enables the feature in `state`, and gives its field a value.
pub fn added_to(mut state: State) -> State {
    let origin = LayerOrigin {
        key: [7; 32],
        outline: blob(8),
    };
    let mut image = Image::clone(state.images.get(&ImageId(0x31)).unwrap());
    image.disk.as_mut().unwrap().lower = vec![
        DiskLayer {
            blob: blob(5),
            origin: Some(origin),
        },
        DiskLayer {
            blob: blob(6),
            origin: None,
        },
    ];

    state.features.insert("disk-layers".to_owned());
    state.images.insert(image.id, Arc::new(image));
    state
}

fn blob(byte: u8) -> Blob {
    Blob {
        sha256: [byte; 32],
        size_bytes: byte.into(),
    }
}

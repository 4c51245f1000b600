//! Names of the files to which the replicated state refers.

use domain::{Content, FileId, VmId};
use qemu::{
    checksum::StreamRef,
    names::{BaseName, DiskLayerName, StreamName},
};

/// Name of a layer's file.
pub fn layer_name(layer: FileId) -> DiskLayerName {
    DiskLayerName(VmId(layer).to_string())
}

/// Name of the file of a base or a memory layer.
pub fn base_name(base: FileId) -> BaseName {
    BaseName(VmId(base).to_string())
}

/// Name of a stream's file.
pub fn stream_name(stream: FileId) -> StreamName {
    StreamName(VmId(stream).to_string())
}

/// Reference to a snapshot's stream.
pub fn stream(content: &Content) -> StreamRef {
    StreamRef {
        name: stream_name(content.stream),
        checksum: content.stream_checksum,
        base: base_name(content.base),
    }
}

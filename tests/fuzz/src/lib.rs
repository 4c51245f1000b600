//! Fuzz targets for all code that reads untrusted bytes: the channel between a guest's agent and its host, join tokens,
//! settings files, disks of images, data on a node's disk, messages between nodes, snapshot streams, exported snapshots,
//! the frames of guests, the egress proxy, the HTTP gateway and the servers of volumes. Each target accepts any bytes and
//! panics if a property does not hold.
//!
//! `deploy/fuzz.sh` runs the targets with an engine that chooses the bytes by the code that they reach. The tests of
//! this crate run the targets with the inputs in `corpus`.

mod archive;
mod disk;
mod egress;
mod end;
mod frame;
mod gateway;
mod input;
mod memory;
mod messages;
mod network;
mod pair;
mod pattern;
mod records;
mod settings;
mod stream;
mod token;
mod volume;

/// Name of a target, and the function that processes the bytes.
pub type Target = (&'static str, fn(&[u8]));

/// All targets.
pub const TARGETS: [Target; 16] = [
    ("frame", frame::run),
    ("host_end", end::host),
    ("guest_end", end::guest),
    ("pair", pair::run),
    ("messages", messages::run),
    ("token", token::run),
    ("settings", settings::run),
    ("disk", disk::run),
    ("stored", records::stored),
    ("peers", records::peers),
    ("stream", stream::run),
    ("archive", archive::run),
    ("egress", egress::run),
    ("network", network::run),
    ("gateway", gateway::run),
    ("volume", volume::run),
];

//! Volumes on this node: their folders, their server processes, and the routes to the volumes of other nodes. The agent
//! decides who may connect, and relays bytes. Only a confined server reads what a guest sends.

mod access;
mod directories;
mod drain;
mod errors;
mod import;
mod leftovers;
mod reconciler;
mod relay;
mod routes;
mod servers;
mod shared;
mod slots;
mod trash;

pub use self::{
    access::Client,
    directories::{FOLDER, Folders},
    drain::Drain,
    errors::VolumeError,
    import::Import,
    reconciler::VolumeReconciler,
    routes::{Connection, Volumes},
    servers::{HEADROOM, Servers},
    shared::SharedFolder,
    slots::{DeletedFiles, Slots},
};

//! The networks of groups: frames from one member of a group reach the other members, and no other VMs.
//!
//! The *switch* ([`serve`]) is a separate process, one for each node. It has a socket to the QEMU of each member; the
//! agent takes the socket from QEMU and passes it to the switch ([`link`](Switch)). So the switch knows the sender of
//! each frame by its socket, whatever addresses a guest writes into the frame. It forwards frames only within a group
//! ([`segments`]). It has no files, no keys and no other network access, and runs under its own user.
//! Like QEMU, it outlives the agent, so that groups keep their network while the agent is away.

mod link;
mod segments;
pub mod serve;
mod wire;

pub use self::link::{Attachment, Member, Switch, SwitchError};

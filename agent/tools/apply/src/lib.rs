//! `fpagent apply`: merges what a source has changed since a base into a target directory.
//!
//! ```text
//! base    frozen fork --.                        .-- the user's directory, in this process
//!                        >-- plan --- write --- <
//! source  frozen fork --'                        '-- or a running VM
//! ```
//!
//! 1. An agent forks the base and the source as for a `diff`, and lists the paths that differ ([`Source`]). All further
//!    work is proportional to that list, not to the tree.
//! 2. [`Plan`] leaves out what must not be applied, looks at the three versions of each remaining path, and lets `decide`
//!    and `lines` merge them. `earlier` supplies the bases from earlier applies, and `whole` stops changes of which only a
//!    half could be carried. Nothing has changed so far.
//! 3. Unless there is a conflict, the plan sends the new contents and one commit to the target.
//!
//! Each of the three directories is a [`tree::Tree`] behind a [`Handle`]. The guests may lie, so their answers are
//! bounded and checked. For a local target this runs in the command line, and for a VM in an agent ([`into_vm`]).

mod decide;
mod earlier;
mod handle;
mod lines;
pub mod mirror;
mod moves;
mod patch;
mod plan;
mod reverts;
mod run;
mod select;
mod source;
mod source_ignores;
mod target;
mod texts;
mod undo;
mod whole;

pub use self::{
    handle::Handle,
    patch::{PatchOptions, write_patch},
    plan::Plan,
    run::{into_directory, into_vm},
    source::{Source, with_source},
    target::Target,
    undo::undo,
};
pub use tree::sync;

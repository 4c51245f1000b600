//! The messages with which a guest forks, ends or checkpoints its own VM, and waits for its children.

use prost::Message;

/// Forks the VM that sends this request.
#[derive(Clone, PartialEq, Message)]
pub struct Fork {
    /// Number of children.
    #[prost(uint32, tag = "1")]
    pub count: u32,
    /// The children's name or name prefix; empty for the parent's name.
    #[prost(string, tag = "2")]
    pub name: String,
    /// Identifies the request. A repeated request with the same value does not fork again, and each
    /// child receives the value in [`Identity::asked_for`](super::Identity::asked_for).
    #[prost(string, tag = "3")]
    pub request: String,
}

/// The result of a fork, for the parent.
#[derive(Clone, PartialEq, Message)]
pub struct Forked {
    /// The error; empty on success.
    #[prost(string, tag = "1")]
    pub error: String,
    /// The children.
    #[prost(message, repeated, tag = "2")]
    pub children: Vec<Child>,
}

/// A child VM.
#[derive(Clone, PartialEq, Message)]
pub struct Child {
    /// The child's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The child's id.
    #[prost(string, tag = "2")]
    pub id: String,
    /// Why the child does not run; empty if it runs.
    #[prost(string, tag = "3")]
    pub error: String,
}

/// Ends the VM that sends this request.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Exit {
    /// The exit code.
    #[prost(int32, tag = "1")]
    pub code: i32,
}

/// Waits for child VMs to end.
#[derive(Clone, PartialEq, Message)]
pub struct Wait {
    /// Names or ids of the children. Empty selects all children that this VM forked itself.
    #[prost(string, repeated, tag = "1")]
    pub children: Vec<String>,
}

/// Reports the end of a child VM.
#[derive(Clone, PartialEq, Message)]
pub struct Ended {
    /// The child's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The child's id.
    #[prost(string, tag = "2")]
    pub id: String,
    /// The exit code, if the child ended itself.
    #[prost(int32, optional, tag = "3")]
    pub code: Option<i32>,
    /// A description of how the child ended, for display.
    #[prost(string, tag = "4")]
    pub how: String,
    /// Why the request cannot be answered; empty otherwise.
    #[prost(string, tag = "5")]
    pub error: String,
}

/// Marks a step of the VM that sends this request.
#[derive(Clone, PartialEq, Message)]
pub struct Checkpoint {
    /// Describes the step.
    #[prost(string, tag = "1")]
    pub message: String,
    /// The exit code of the step's command.
    #[prost(int32, optional, tag = "2")]
    pub code: Option<i32>,
    /// The [step](super::Request::step) whose program makes the mark, or an empty text. Not set by an older agent.
    #[prost(string, optional, tag = "3")]
    pub step: Option<String>,
}

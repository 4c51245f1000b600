//! One attempt to copy an object.

use domain::{Holding, NodeId};

/// Who gets a copy.
#[derive(Debug, Clone, Copy)]
pub enum Holder {
    Node(NodeId),
    Bucket,
}

#[derive(Debug, Clone, Copy)]
pub struct Attempt {
    pub object: Holding,
    pub holder: Holder,
}

/// The error says why the object must wait before its next attempt.
pub type Outcome = Result<(), String>;

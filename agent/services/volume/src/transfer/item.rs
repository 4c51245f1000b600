//! The messages of a transfer, each in a frame.

use guest::volume::Attributes;
use prost::{Message, Oneof};

#[derive(Clone, PartialEq, Message)]
pub struct Envelope {
    #[prost(oneof = "Item", tags = "1, 2, 3, 4, 5, 6, 7, 8")]
    pub item: Option<Item>,
}

#[derive(Clone, PartialEq, Oneof)]
pub enum Item {
    /// Begins or updates the content of a file. The data is the target of a symbolic link.
    #[prost(message, tag = "1")]
    Content(Content),
    /// The data belongs at this offset of the latest `Content` or `SessionFile`.
    #[prost(uint64, tag = "2")]
    Data(u64),
    /// The data is a name of this file in the present folder.
    #[prost(message, tag = "3")]
    Name(Attributes),
    /// A file without a name.
    #[prost(message, tag = "4")]
    Orphan(Attributes),
    /// The data is the name of a folder, which becomes the present one.
    #[prost(message, tag = "5")]
    Enter(()),
    /// Completes the present folder. The last one is for the top.
    #[prost(message, tag = "6")]
    Leave(Attributes),
    /// Begins a file in this folder of the sessions. The data is its name.
    #[prost(string, tag = "7")]
    SessionFile(String),
    #[prost(message, tag = "8")]
    End(()),
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct Content {
    #[prost(message, required, tag = "1")]
    pub attributes: Attributes,
    /// So many bytes of the earlier content stay.
    #[prost(uint64, tag = "2")]
    pub kept: u64,
}

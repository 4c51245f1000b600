//! The limits of owners on nested virtualization and emulation.

use proto::v1;

use crate::output::{Column, Row, column};

impl Row for v1::IsolationLimit {
    const COLUMNS: &'static [Column<Self>] = &[
        column("OWNER", |limit| limit.owner.clone()),
        column("NESTED", |limit| limit.nested().word().to_owned()),
        column("EMULATION", |limit| limit.emulation().word().to_owned()),
    ];
}

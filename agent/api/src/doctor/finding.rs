//! The result of one check.

use proto::v1::{HostCheck, HostCheckResult};

pub(super) fn result(
    name: &str,
    result: HostCheckResult,
    found: impl Into<String>,
    hint: &str,
) -> HostCheck {
    HostCheck {
        name: name.to_owned(),
        result: result.into(),
        found: found.into(),
        hint: hint.to_owned(),
        objects: Vec::new(),
    }
}

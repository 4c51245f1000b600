//! The result of one check, before it has a name.

use proto::v1::{HostCheck, HostCheckResult};

/// Most names in the text of a finding.
pub(super) const SHOWN: usize = 5;
/// Most names in `objects`: see [`HostCheck::objects`].
const LISTED: usize = 20_000;

/// What a check has found, and what to do about it.
#[derive(Debug, Default)]
pub(super) struct Verdict {
    pub result: HostCheckResult,
    pub found: String,
    pub hint: String,
    /// The VMs or snapshots that the check is about.
    pub objects: Vec<String>,
}

impl Verdict {
    pub fn ok(found: impl Into<String>) -> Self {
        Self {
            result: HostCheckResult::Ok,
            found: found.into(),
            ..Self::default()
        }
    }

    pub fn failed(found: impl Into<String>, hint: &str) -> Self {
        Self {
            result: HostCheckResult::Failed,
            hint: hint.to_owned(),
            ..Self::ok(found)
        }
    }

    pub fn warning(found: impl Into<String>, hint: &str) -> Self {
        Self {
            result: HostCheckResult::Warning,
            ..Self::failed(found, hint)
        }
    }

    /// Open if `names` has any. `what` describes them, such as "owners without a quota".
    pub fn open_for(what: &str, names: &[String], hint: &str) -> Option<Self> {
        (!names.is_empty()).then(|| Self::failed(format!("{what}: {}", listed(names)), hint))
    }

    /// Like [`Self::open_for`], and lists all VMs for scripts.
    pub fn open_for_vms(what: &str, vms: Vec<String>, hint: &str) -> Option<Self> {
        Some(Self::open_for(what, &vms, hint)?.about(vms))
    }

    /// Lists the objects of the finding for scripts.
    pub fn about(self, objects: Vec<String>) -> Self {
        Self { objects, ..self }
    }

    /// Joins the open parts of a check. Without any, the check has found `closed`.
    pub fn of_parts(parts: impl IntoIterator<Item = Option<Self>>, closed: &str) -> Self {
        let joined = parts.into_iter().flatten().reduce(|mut all, part| {
            all.found = format!("{}; {}", all.found, part.found);
            all.hint = format!("{}; {}", all.hint, part.hint);
            all.objects.extend(part.objects);
            all
        });
        joined.unwrap_or_else(|| Self::ok(closed))
    }

    pub fn named(mut self, name: &str) -> HostCheck {
        self.objects.truncate(LISTED);
        HostCheck {
            name: name.to_owned(),
            result: self.result.into(),
            found: self.found,
            hint: self.hint,
            objects: self.objects,
        }
    }
}

/// The first names, and the number of the others.
pub(super) fn listed(names: &[String]) -> String {
    match names.split_at_checked(SHOWN) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

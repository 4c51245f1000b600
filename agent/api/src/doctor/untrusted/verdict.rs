//! The result of one check, before it has a name.

use proto::v1::{HostCheck, HostCheckResult};

/// Most names in the text of a finding.
const SHOWN: usize = 5;
/// Most names in `objects`: see [`HostCheck::objects`].
const LISTED: usize = 20_000;

/// What a check has found, and what to do about it.
#[derive(Debug, Default)]
pub(super) struct Verdict {
    pub result: HostCheckResult,
    pub found: String,
    pub hint: String,
    /// The VMs that the check is about.
    pub vms: Vec<String>,
}

impl Verdict {
    pub fn closed(found: impl Into<String>) -> Self {
        Self {
            result: HostCheckResult::Ok,
            found: found.into(),
            ..Self::default()
        }
    }

    pub fn open(found: impl Into<String>, hint: &str) -> Self {
        Self {
            result: HostCheckResult::Failed,
            hint: hint.to_owned(),
            ..Self::closed(found)
        }
    }

    pub fn unsure(found: impl Into<String>, hint: &str) -> Self {
        Self {
            result: HostCheckResult::Warning,
            ..Self::open(found, hint)
        }
    }

    /// Open if `names` has any. `what` describes them, such as "owners without a quota".
    pub fn open_for(what: &str, names: &[String], hint: &str) -> Option<Self> {
        (!names.is_empty()).then(|| Self::open(format!("{what}: {}", listed(names)), hint))
    }

    /// Like [`Self::open_for`], and lists all VMs for scripts.
    pub fn open_for_vms(what: &str, vms: Vec<String>, hint: &str) -> Option<Self> {
        let open = Self::open_for(what, &vms, hint)?;
        Some(Self { vms, ..open })
    }

    /// Joins the open parts of a check. Without any, the check has found `closed`.
    pub fn of_parts(parts: impl IntoIterator<Item = Option<Self>>, closed: &str) -> Self {
        let joined = parts.into_iter().flatten().reduce(|mut all, part| {
            all.found = format!("{}; {}", all.found, part.found);
            all.hint = format!("{}; {}", all.hint, part.hint);
            all.vms.extend(part.vms);
            all
        });
        joined.unwrap_or_else(|| Self::closed(closed))
    }

    pub fn named(mut self, name: &str) -> HostCheck {
        self.vms.truncate(LISTED);
        HostCheck {
            name: name.to_owned(),
            result: self.result.into(),
            found: self.found,
            hint: self.hint,
            objects: self.vms,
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

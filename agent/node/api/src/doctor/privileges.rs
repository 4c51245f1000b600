//! Checks that the agent has the capabilities of root on a host.

use os::privileges::Privilege;

use super::verdict::Verdict;

const ALL_HELD: &str = "the agent has all capabilities that it uses";

pub(super) fn check() -> Verdict {
    match gap() {
        Some((found, hint)) => Verdict::warning(found, &hint),
        None => Verdict::ok(ALL_HELD),
    }
}

/// Hostile guests need all of them: without `CAP_SYS_PTRACE`, the agent cannot even see which binary a process runs.
pub(super) fn check_for_untrusted() -> Verdict {
    match gap() {
        Some((found, hint)) => Verdict::failed(found, &hint),
        None => Verdict::ok(ALL_HELD),
    }
}

/// Returns what the missing capabilities cost, and how to grant them.
fn gap() -> Option<(String, String)> {
    let missing = Privilege::missing();
    if missing.is_empty() {
        return None;
    }

    let mut losses = Vec::new();
    let mut hint = "start the container with".to_owned();
    for privilege in missing {
        let name = privilege.name();
        losses.push(format!("without CAP_{name}, {}", privilege.loss()));
        hint += &format!(" --cap-add {name}");
    }
    Some((losses.join("; "), hint + " (docs/docker.md)"))
}

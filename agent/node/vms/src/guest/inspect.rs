//! Information about a guest, for display.

use std::time::Duration;

use guest::channel::message::{GuestReport, Look, OOM_VICTIMS, request};
use proto::v1::{GuestAgent, GuestInfo};
use tokio::time::timeout;

use super::{Contact, Guest, shown};

/// How long a guest may take to answer.
const TIMEOUT: Duration = Duration::from_millis(400);
/// Maximum length of a displayed name or version, in characters.
const LONGEST: usize = 200;
/// Maximum number of displayed addresses.
const MAX_ADDRESSES: usize = 16;

/// Asks a guest for information. `None` if its agent does not answer. Partly empty if the guest is paused or takes
/// too long to describe itself.
pub async fn inspect(guest: &Guest, is_paused: bool) -> Option<GuestInfo> {
    if let Contact::Qemu(qemu) = guest.contact() {
        return Some(GuestInfo {
            agent: GuestAgent::Qemu.into(),
            agent_version: qemu.version.clone(),
            ..GuestInfo::default()
        });
    }

    let session = guest.session().ok()?;
    let report = if is_paused {
        None
    } else {
        timeout(TIMEOUT, ask(guest)).await.ok().flatten()
    };
    let report = report.unwrap_or_default();

    let welcome = &session.welcome;
    Some(GuestInfo {
        agent: GuestAgent::Forkypig.into(),
        agent_version: shown(&welcome.agent_version, LONGEST),
        os: shown(&welcome.os, LONGEST),
        kernel: shown(&welcome.kernel, LONGEST),
        hostname: shown(&report.hostname, LONGEST),
        addresses: report
            .addresses
            .iter()
            .take(MAX_ADDRESSES)
            .map(|address| shown(address, LONGEST))
            .collect(),
        memory_bytes: report.memory_total,
        available_bytes: report.memory_available,
        oom_kills: report.oom_kills,
        oom_victims: report
            .oom_victims
            .iter()
            .take(OOM_VICTIMS)
            .map(|victim| shown(victim, LONGEST))
            .collect(),
    })
}

async fn ask(guest: &Guest) -> Option<GuestReport> {
    let stream = guest.open(request::What::Look(Look {})).ok()?;
    stream.hear::<GuestReport>().await.ok().flatten()
}

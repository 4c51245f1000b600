//! Warns of users' certificates and API keys that expire soon, or are not valid yet.

use std::time::Duration;

use common::cluster::{clock::timestamp, findings::EXPIRY_NOTICE};
use domain::{Actor, Certificate, Millis, State};

/// A certificate is valid from this long before its creation.
const BACKDATED: Millis = 24 * 3_600_000;

/// Lists the warnings about the certificates and keys of `by`, or about all for an administrator.
pub fn warnings(state: &State, by: &Actor, now: Millis) -> Vec<String> {
    state
        .certificates
        .values()
        .filter(|one| by.is_admin || one.owner == by.owner)
        .filter(|one| one.revoked_at.is_none() && one.session.is_none())
        .filter_map(|one| warning(one, now))
        .collect()
}

fn warning(certificate: &Certificate, now: Millis) -> Option<String> {
    let name = &certificate.name;
    let begins = certificate.created_at.saturating_sub(BACKDATED);
    let (kind, command) = match certificate.key_hash {
        Some(_) => ("API key", "key create"),
        None => ("certificate", "cert create --replace"),
    };
    let fault = if certificate.key_hash.is_none() && now < begins {
        format!("is not valid before {}", timestamp(begins))
    } else if ends_soon(certificate.created_at, certificate.expires_at, now) {
        format!("expires on {}", timestamp(certificate.expires_at))
    } else {
        return None;
    };
    Some(format!(
        "the {kind} {name:?} {fault}: an administrator creates a new one (fpagent {command})"
    ))
}

/// A certificate that is meant to be short-lived is reported only in the last third of its life.
fn ends_soon(created_at: Millis, end: Millis, now: Millis) -> bool {
    let lifetime = Duration::from_millis(end.saturating_sub(created_at));
    now < end && Duration::from_millis(end - now) <= EXPIRY_NOTICE.min(lifetime / 3)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_notice_suits_the_lifetime() {
        let day = 24 * 3_600_000;
        let warned =
            |days| Vec::from_iter((0..400).filter(|now| ends_soon(0, days * day, now * day)));
        assert_eq!(warned(365), Vec::from_iter(351..365));
        assert_eq!(warned(6), [4, 5]);
    }
}

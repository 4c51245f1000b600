//! Problems of the cluster's certificate authority.

use std::time::SystemTime;

use common::cluster::Cluster;
use domain::{ReplacementPhase, State};
use trust::{authority::valid_from, replacement};

/// Time before the authority's end at which a warning starts, milliseconds. Users' certificates must be reissued in
/// that time, too.
const AHEAD_MS: u64 = 90 * 24 * 3_600_000;

/// Lists the authority's problems as this node sees them, each with what to do.
pub fn problems(cluster: &Cluster, state: &State) -> Vec<String> {
    let mut problems = Vec::new();
    if let Some(by) = cluster.peers.outdated() {
        problems.push(format!(
            "node {by} says that the cluster's authority was replaced without this node, whose certificate is not \
             valid any more: on another node remove it (fpagent node rm {} --force), save what you need from its data \
             directory, empty the directory, and join with a new token",
            cluster.identity.name
        ));
    }

    let known = state.replacement.as_deref();
    let signing = known.map(|replacement| replacement.signing().expires_at);
    let own = replacement::certificate(cluster.authority().certificate().to_vec());
    let ends = signing.or(own.ok().map(|own| own.expires_at));
    let is_open = known.is_some_and(domain::Replacement::is_open);
    if !is_open && let Some(ends) = ends {
        problems.extend(end_nears(ends, cluster.now()));
    }
    let now = SystemTime::UNIX_EPOCH + std::time::Duration::from_millis(cluster.now());
    if !is_open
        && let Ok(begins) = valid_from(cluster.authority().certificate())
        && now < begins
    {
        problems.push(format!(
            "the cluster's authority is not valid before {}, so other programs refuse its certificates: correct the \
             voters' clocks, or replace it (fpagent authority replace) if a clock was ahead at its creation",
            prost_types::Timestamp::from(begins)
        ));
    }
    if let Some(replacement) = known.filter(|replacement| replacement.is_open()) {
        problems.push(under_way(replacement, state));
    }
    problems
}

/// Returns a warning if the authority has ended or will end soon.
fn end_nears(ends_at: u64, now: u64) -> Option<String> {
    let ends = prost_types::Timestamp::from(
        SystemTime::UNIX_EPOCH + std::time::Duration::from_millis(ends_at),
    );
    let what_to_do = "replace it (fpagent authority replace), see docs/authority.md";
    // Agents and `fpagent` continue to work: they ignore the end date of their authority.
    let and_then = "other programs refuse its certificates from then on";
    match ends_at.saturating_sub(now) {
        0 => Some(format!(
            "the cluster's authority ended on {ends}, and {and_then}: {what_to_do}"
        )),
        left => (left <= AHEAD_MS).then(|| {
            format!("the cluster's authority ends on {ends}, and {and_then}: {what_to_do}")
        }),
    }
}

fn under_way(replacement: &domain::Replacement, state: &State) -> String {
    let new = replacement.new.fingerprint;
    let behind = state.nodes.values().filter(|node| match replacement.phase {
        ReplacementPhase::Spreading => node.trust.as_ref().map(|trust| trust.holds) != Some(new),
        _ => node.trust.as_ref().map(|trust| trust.authority) != Some(new),
    });
    let behind: Vec<&str> = behind.map(|node| node.name.as_str()).collect();

    match (replacement.phase, behind.is_empty()) {
        (ReplacementPhase::Spreading, true) => {
            "the cluster's authority is being replaced: every node has the new one, which signs soon".to_owned()
        }
        (ReplacementPhase::Spreading, false) => format!(
            "the cluster's authority is being replaced, and these nodes do not have the new one: {}; offline nodes do \
             not delay the replacement",
            behind.join(", ")
        ),
        (_, false) => format!(
            "the cluster's authority is being replaced, and these nodes have certificates of the old one: {}; start \
             their agents (fpagent run), or remove them (fpagent node rm)",
            behind.join(", ")
        ),
        (_, true) => "the cluster's authority is being replaced, and every node is renewed: reissue the users' \
                      certificates (fpagent cert ls), then run fpagent authority finish"
            .to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_end_that_is_near_is_a_problem() {
        let now = 1_700_000_000_000;
        assert_eq!(end_nears(now + AHEAD_MS + 1, now), None);
        let near = end_nears(now + AHEAD_MS, now).unwrap();
        assert!(
            near.contains("ends on 2024-02-12") && near.contains("authority replace"),
            "{near}"
        );
        assert!(end_nears(now, now).unwrap().contains("ended on"));
    }
}

//! Problems that only one node can see, such as its wrong clock. They travel in the heartbeats, so `status` lists them
//! on every node, and only for as long as they are repeated.

use std::{collections::BTreeMap, time::Duration};

use domain::{Millis, NodeId};
use parking_lot::Mutex;
use proto::peer::Finding;
use tokio::time::Instant;

use super::{clock::timestamp, heartbeats::OFFLINE_AFTER};

/// How long before a certificate's end `status` warns. Automatic renewals usually come earlier.
pub const EXPIRY_NOTICE: Duration = Duration::from_secs(14 * 24 * 3600);

/// Most findings that the leader passes on. Every heartbeat of every node returns them.
const MAX_SHARED: usize = 20;

/// What a finding is about. A node has at most one finding for each topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    Clock,
    Log,
    NodeCertificate,
    GatewayCertificate,
}

/// The findings of this node and of the others.
#[derive(Debug, Default)]
pub struct Findings {
    own: Mutex<BTreeMap<Topic, Finding>>,
    /// On the leader: the latest report of each node that has findings.
    reported: Mutex<BTreeMap<NodeId, (Instant, Vec<Finding>)>>,
    /// The leader's latest answer.
    learned: Mutex<Option<(Instant, Vec<Finding>)>>,
}

impl Findings {
    /// Sets or clears a problem of this node. The text must name the node.
    pub fn set_problem(&self, topic: Topic, text: Option<String>) {
        self.set(
            topic,
            text.map(|text| Finding {
                text,
                is_warning: false,
            }),
        );
    }

    /// Warns if the certificate `what` ends soon. It is a problem once it has ended.
    pub fn set_expiry(&self, topic: Topic, what: &str, end: Millis, now: Millis, remedy: &str) {
        let is_near = Duration::from_millis(end.saturating_sub(now)) <= EXPIRY_NOTICE;
        let is_warning = now < end;
        let verb = if is_warning { "expires" } else { "expired" };
        self.set(
            topic,
            is_near.then(|| Finding {
                text: format!("{what} {verb} on {}: {remedy}", timestamp(end)),
                is_warning,
            }),
        );
    }

    fn set(&self, topic: Topic, finding: Option<Finding>) {
        match finding {
            Some(finding) => self.own.lock().insert(topic, finding),
            None => self.own.lock().remove(&topic),
        };
    }

    /// The findings of this node.
    pub fn own(&self) -> Vec<Finding> {
        self.own.lock().values().cloned().collect()
    }

    /// On the leader: records the findings of `node`, and returns those of all nodes, problems first.
    pub fn exchange(&self, node: NodeId, findings: Vec<Finding>) -> Vec<Finding> {
        let mut reported = self.reported.lock();
        reported.insert(node, (Instant::now(), findings));
        reported.retain(|_, (at, findings)| !findings.is_empty() && at.elapsed() < OFFLINE_AFTER);

        let mut all = Vec::from_iter(reported.values().flat_map(|(_, findings)| findings));
        all.sort_by_key(|finding| finding.is_warning);
        let rest = all.get(MAX_SHARED).map(|next| Finding {
            text: format!(
                "{} more findings are listed only by `fpagent status` on their nodes",
                all.len() - MAX_SHARED
            ),
            is_warning: next.is_warning,
        });
        all.into_iter()
            .take(MAX_SHARED)
            .cloned()
            .chain(rest)
            .collect()
    }

    /// Applies the leader's answer to a heartbeat that contained `sent`.
    pub fn learn(&self, mut findings: Vec<Finding>, sent: &[Finding]) {
        findings.retain(|finding| !sent.contains(finding));
        *self.learned.lock() = Some((Instant::now(), findings));
    }

    /// The current findings of all nodes.
    pub fn all(&self) -> Vec<Finding> {
        let mut all = self.own();
        if let Some((at, others)) = &*self.learned.lock()
            && at.elapsed() < OFFLINE_AFTER
        {
            all.extend_from_slice(others);
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn findings_are_bounded_and_end_with_their_reports() {
        let node = Findings::default();
        let leader = Findings::default();
        let end = 2 * EXPIRY_NOTICE.as_millis() as Millis;
        for (now, is_warning) in [(end, Some(false)), (0, None), (end - 1, Some(true))] {
            node.set_expiry(Topic::GatewayCertificate, "it", end, now, "renew it");
            assert_eq!(node.all().first().map(|one| one.is_warning), is_warning);
        }
        for id in 1..=50_usize {
            assert_eq!(
                leader.exchange(id as NodeId, node.own()).len(),
                id.min(MAX_SHARED + 1)
            );
        }

        node.set_problem(Topic::Clock, Some("wrong".to_owned()));
        leader.learn(leader.exchange(50, node.own()), &[]);
        assert_eq!(leader.all()[0].text, "wrong");
        assert!(leader.all()[MAX_SHARED].text.starts_with("31 more"));

        tokio::time::advance(OFFLINE_AFTER).await;
        assert!(leader.all().is_empty());
        assert!(leader.exchange(1, Vec::new()).is_empty());
    }
}

//! Tests members whose disks are slow, stalled or failing. A proposal must not be acknowledged before it is on enough
//! disks.

use std::time::Duration;

use raft::consensus::{Config, Handle, ProposeError, Proposed, Unavailable};

use crate::support::{
    app::TextApp,
    cluster::{Cluster, TIMEOUT, usual_config, within},
    disk::Mood,
};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

const LIMIT: Duration = Duration::from_secs(60);

/// Long enough for messages to arrive, and shorter than the time after which a disk counts as stalled.
const MOMENT: Duration = Duration::from_millis(700);

/// Keeps a stalled process from causing an election, in tests in which the leader must stay.
fn without_elections(config: &mut Config) {
    config.election = (LIMIT, 2 * LIMIT);
}

/// Proposes a text through a member without waiting for the outcome.
fn propose(cluster: &Cluster, id: u64, text: &str) -> JoinHandle<Result<Proposed, ProposeError>> {
    let (handle, ask): (Handle<TextApp>, _) = (cluster.handle(id), cluster.ask(text));
    tokio::spawn(async move { handle.propose(ask, Instant::now() + TIMEOUT).await })
}

/// Waits until a member's log has grown.
async fn until_longer(cluster: &Cluster, id: u64, last: u64) {
    let handle = cluster.handle(id);
    while handle.status().last_log <= last {
        sleep(Duration::from_millis(5)).await;
    }
}

fn holds(cluster: &Cluster, id: u64, text: &str) -> bool {
    cluster.texts(id).list.iter().any(|there| there == text)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_the_leader_has_not_on_its_disk_does_not_count() {
    within(LIMIT, async {
        let mut cluster = Cluster::of(3, without_elections).await;
        let leader = cluster.leader(1, &[]).await;
        cluster.stop(leader % 3 + 1).await;
        let (term, last) = (
            cluster.handle(leader).status().term,
            cluster.handle(leader).status().last_log,
        );
        cluster.set_disk(leader, Mood::StandsStill);
        let proposed = propose(&cluster, leader, "held");
        // The leader sends the entry before its own sync, so the entry is in two logs of three, but on one disk.
        for id in cluster.ids() {
            until_longer(&cluster, id, last).await;
        }
        sleep(MOMENT).await;
        assert!(!proposed.is_finished());
        for id in cluster.ids() {
            assert!(
                !holds(&cluster, id, "held"),
                "node {id} has applied the entry"
            );
        }
        cluster.set_disk(leader, Mood::Works);
        proposed.await.unwrap().unwrap();
        for id in cluster.ids() {
            cluster.until_text(id, "held").await;
        }
        assert_eq!(
            cluster.handle(leader).status().term,
            term,
            "there must be no election"
        );
        cluster.end().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_follower_has_not_on_its_disk_does_not_count() {
    within(LIMIT, async {
        let mut cluster = Cluster::of(3, without_elections).await;
        let leader = cluster.leader(1, &[]).await;
        let others: Vec<u64> = cluster
            .ids()
            .into_iter()
            .filter(|id| *id != leader)
            .collect();
        cluster.stop(others[0]).await;
        let last = cluster.handle(leader).status().last_log;
        cluster.set_disk(others[1], Mood::StandsStill);
        let proposed = propose(&cluster, leader, "held");
        until_longer(&cluster, others[1], last).await;
        sleep(MOMENT).await;
        assert!(!proposed.is_finished());
        assert!(!holds(&cluster, leader, "held"));
        cluster.set_disk(others[1], Mood::Works);
        proposed.await.unwrap().unwrap();
        cluster.end().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_whose_disks_stand_still_are_no_majority() {
    within(LIMIT, async {
        let cluster = Cluster::of(3, usual_config).await;
        let leader = cluster.leader(1, &[]).await;
        let mut followers = cluster.ids();
        followers.remove(&leader);
        for id in &followers {
            cluster.set_disk(*id, Mood::StandsStill);
        }
        let proposed = propose(&cluster, leader, "held");
        cluster
            .until_status(leader, "no majority", |status| !status.quorum_ok)
            .await;

        for id in followers {
            cluster.set_disk(id, Mood::Works);
        }
        proposed.await.unwrap().unwrap();
        cluster.end().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_disk_stands_still_is_replaced() {
    within(LIMIT, async {
        let cluster = Cluster::of(3, usual_config).await;
        let slow = cluster.leader(1, &[]).await;
        let other = cluster.ids().into_iter().find(|id| *id != slow).unwrap();
        cluster.set_disk(slow, Mood::StandsStill);
        let waits = propose(&cluster, slow, "waits");
        cluster.leader(other, &[slow]).await;
        cluster.write(other, "goes on").await;
        assert!(!holds(&cluster, slow, "waits"));

        cluster.set_disk(slow, Mood::Works);
        cluster.until_text(slow, "goes on").await;
        waits.await.unwrap().unwrap();
        for id in cluster.ids() {
            cluster.until_text(id, "waits").await;
            assert_eq!(cluster.texts(id).list, cluster.texts(slow).list);
        }
        cluster.end().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_disk_is_full_is_replaced_and_goes_on_when_there_is_space() {
    within(LIMIT, async {
        let mut cluster = Cluster::of(3, usual_config).await;
        let full = cluster.leader(1, &[]).await;
        let other = cluster.ids().into_iter().find(|id| *id != full).unwrap();
        cluster.set_disk(full, Mood::Full);
        let waits = propose(&cluster, full, "waits");
        cluster.leader(other, &[full]).await;
        cluster.write(other, "goes on").await;
        assert!(cluster.handle(full).fatal().borrow().is_none());
        assert!(!holds(&cluster, full, "waits"));

        cluster.set_disk(full, Mood::Works);
        cluster.until_text(full, "goes on").await;
        waits.await.unwrap().unwrap();
        // A member that is stopped does not wait for disk space.
        cluster.set_disk(full, Mood::Full);
        cluster.write(other, "unseen").await;
        timeout(TIMEOUT, cluster.stop(full)).await.unwrap();
        cluster.end().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_disk_fails_ends_and_the_others_go_on() {
    within(LIMIT, async {
        let cluster = Cluster::of(3, usual_config).await;
        let broken = cluster.leader(1, &[]).await;
        let other = cluster.ids().into_iter().find(|id| *id != broken).unwrap();
        cluster.set_disk(broken, Mood::Fails);
        let refused = propose(&cluster, broken, "lost");
        let mut fatal = cluster.handle(broken).fatal();
        let why = timeout(TIMEOUT, fatal.wait_for(Option::is_some)).await;
        let why = why.unwrap().unwrap().clone().unwrap();
        assert!(why.contains("no disk"), "{why}");
        let refused = refused.await.unwrap();
        assert!(
            matches!(
                refused,
                Err(ProposeError::Unavailable(Unavailable::Stopped))
            ),
            "{refused:?}"
        );
        cluster.leader(other, &[broken]).await;
        cluster.write(other, "goes on").await;
        assert!(!holds(&cluster, broken, "lost"));
        cluster.end().await;
    })
    .await;
}

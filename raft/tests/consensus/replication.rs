//! Tests several members together: elections, proposals and reads through any member, and members that stop and return.

use std::{collections::BTreeSet, time::Duration};

use futures::future::join_all;
use raft::consensus::{Config, ProposeError, Unavailable};

use crate::support::{
    cluster::{Cluster, TIMEOUT, usual_config, within},
    disk::Mood,
};
use tokio::time::{Instant, sleep};

const LIMIT: Duration = Duration::from_secs(60);

fn soon() -> Instant {
    Instant::now() + TIMEOUT
}

/// Makes a member refuse requests as early as an agent does.
fn impatient(config: &mut Config) {
    config.timeout = Duration::from_secs(2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_take_proposals_anywhere_and_agree() {
    within(LIMIT, async {
        let cluster = Cluster::of(3, usual_config).await;
        for id in cluster.ids() {
            let text = format!("through {id}");
            let proposed = cluster.write(id, &text).await;
            // The node that accepted the proposal has already applied it.
            assert!(cluster.texts(id).list.contains(&text));
            assert!(cluster.handle(id).status().applied >= proposed.index);
            assert_eq!(proposed.outcome, (id - 1).to_be_bytes());
        }
        for id in cluster.ids() {
            cluster.until_text(id, "through 3").await;
            let expected = ["through 1", "through 2", "through 3"];
            assert_eq!(cluster.texts(id).list, expected);
            assert!(cluster.handle(id).status().quorum_ok);
        }
        cluster.end().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_proposals_share_entries() {
    within(LIMIT, async {
        const COUNT: u64 = 500;
        let cluster = Cluster::of(3, usual_config).await;
        let before = cluster.handle(1).status().last_log;
        let writes = (0..COUNT).map(|n| {
            let handle = cluster.handle(n % 3 + 1);
            let ask = cluster.ask(&n.to_string());
            async move { handle.propose(ask, soon()).await.unwrap() }
        });
        let proposed = join_all(writes).await;
        let places: BTreeSet<Vec<u8>> = proposed.iter().map(|p| p.outcome.clone()).collect();
        assert_eq!(
            places.len(),
            proposed.len(),
            "each proposal must have its own outcome"
        );
        let entries: BTreeSet<u64> = proposed.iter().map(|p| p.index).collect();
        let last = proposed.iter().map(|p| p.index).max().unwrap();
        println!("{COUNT} proposals in {} entries", entries.len());
        assert!(last - before < COUNT / 2, "{} entries", last - before);
        cluster.end().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_leader_takes_over_and_a_repeated_proposal_gets_its_answer() {
    within(LIMIT, async {
        let mut cluster = Cluster::of(3, usual_config).await;
        let first = cluster.ask("once");
        let leader = cluster.leader(2, &[]).await;
        let answer = cluster.handle(leader).propose(first.clone(), soon()).await;
        let others: Vec<u64> = cluster
            .ids()
            .into_iter()
            .filter(|id| *id != leader)
            .collect();

        // Proposals are in progress when the leader stops.
        let flying = (0..40u64).map(|n| {
            let handle = cluster.handle(others[usize::from(n % 2 == 0)]);
            let ask = cluster.ask(&format!("flying {n}"));
            async move { handle.propose(ask, soon()).await.unwrap() }
        });
        let flying = tokio::spawn(join_all(flying.collect::<Vec<_>>()));
        let gone = Instant::now();
        cluster.stop(leader).await;
        let next = cluster.leader(others[0], &[leader]).await;
        println!("a new leader after {:?}", gone.elapsed());
        assert!(others.contains(&next));
        flying.await.unwrap();

        let again = cluster
            .handle(others[1])
            .propose(first, soon())
            .await
            .unwrap();
        assert_eq!(again.outcome, answer.unwrap().outcome);
        for id in others {
            cluster.handle(id).read_barrier(soon()).await.unwrap();
            let texts = cluster.texts(id);
            assert_eq!(texts.list.len(), 41);
            assert_eq!(texts.list.iter().filter(|t| *t == "once").count(), 1);
        }
        cluster.end().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_away_catches_up() {
    within(LIMIT, async {
        let mut cluster = Cluster::of(3, usual_config).await;
        cluster.write(1, "before").await;
        let leader = cluster.leader(1, &[]).await;
        let away = leader % 3 + 1;
        cluster.until_text(away, "before").await;
        cluster.stop(away).await;
        for n in 0..20 {
            cluster.write(leader, &format!("meanwhile {n}")).await;
        }
        cluster.start(away, false).await;
        // Entries that were committed before the node stopped are available at once.
        assert_eq!(cluster.texts(away).list[..1], ["before"]);
        cluster.until_text(away, "meanwhile 19").await;
        assert_eq!(cluster.texts(away), cluster.texts(leader));
        cluster.end().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_away_for_long_gets_a_snapshot() {
    within(LIMIT, async {
        let often = |config: &mut Config| {
            config.snapshot_every = 20;
            config.keep_entries = 5;
        };
        let mut cluster = Cluster::of(3, often).await;
        let leader = cluster.leader(1, &[]).await;
        let away = leader % 3 + 1;
        cluster.stop(away).await;
        // The snapshot is larger than one message.
        let large = "x".repeat(100 << 10);
        for n in 0..100 {
            cluster.write(leader, &format!("{n} {large}")).await;
        }
        cluster.write(leader, "last").await;
        cluster.start(away, false).await;
        cluster.until_text(away, "last").await;
        assert_eq!(cluster.texts(away), cluster.texts(leader));
        let snapshots = std::fs::read_dir(cluster.dir(away).join("snapshots")).unwrap();
        let sizes: Vec<u64> = snapshots
            .map(|f| f.unwrap().metadata().unwrap().len())
            .collect();
        assert_eq!(sizes.len(), 1, "exactly one snapshot is kept");
        assert!(sizes[0] > 5 << 20, "{} bytes", sizes[0]);

        // The node must also start from the snapshot on its own disk.
        cluster.stop(away).await;
        cluster.start(away, false).await;
        cluster.until_text(away, "last").await;
        assert_eq!(cluster.texts(away), cluster.texts(leader));
        cluster.end().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_anywhere_see_what_was_answered() {
    within(LIMIT, async {
        let cluster = Cluster::of(3, usual_config).await;
        for round in 0..30u64 {
            let text = format!("round {round}");
            cluster.write(round % 3 + 1, &text).await;
            let reads = cluster.ids().into_iter().map(|id| {
                let handle = cluster.handle(id);
                async move { handle.read_barrier(soon()).await.unwrap() }
            });
            join_all(reads).await;
            for id in cluster.ids() {
                assert!(cluster.texts(id).list.contains(&text), "node {id}, {text}");
            }
        }
        cluster.end().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_majority_requests_are_refused() {
    within(LIMIT, async {
        for leader_stays in [true, false] {
            let mut cluster = Cluster::of(3, impatient).await;
            let leader = cluster.leader(1, &[]).await;
            let stays = if leader_stays { leader } else { leader % 3 + 1 };
            for id in cluster.ids().into_iter().filter(|id| *id != stays) {
                cluster.stop(id).await;
            }
            let handle = cluster.handle(stays);
            let begun = Instant::now();
            let write = handle.propose(cluster.ask("in vain"), soon());
            let (write, read) = tokio::join!(write, handle.read_barrier(soon()));
            println!(
                "stays {stays}, leader {leader}: {write:?} after {:?}",
                begun.elapsed()
            );
            assert!(matches!(
                write,
                Err(ProposeError::Unavailable(Unavailable::NoLeader))
            ));
            assert_eq!(read, Err(Unavailable::NoLeader));

            let write = handle.propose(cluster.ask("in vain"), soon()).await;
            assert_eq!(write, Err(ProposeError::Unavailable(Unavailable::NoLeader)));
            assert!(!handle.status().quorum_ok);

            // The cluster recovers without intervention.
            cluster.start(stays % 3 + 1, false).await;
            let again = cluster.ask("again");
            while let Err(error) = handle.propose(again.clone(), soon()).await {
                assert_eq!(error, Unavailable::NoLeader.into());
                sleep(Duration::from_millis(50)).await;
            }
            cluster
                .until_status(stays, "a majority", |status| status.quorum_ok)
                .await;
            cluster.end().await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_follower_that_restores_the_majority_refuses_nothing() {
    within(LIMIT, async {
        let mut cluster = Cluster::of(3, impatient).await;
        let leader = cluster.leader(1, &[]).await;
        let follower = leader % 3 + 1;
        for id in cluster.ids().into_iter().filter(|id| *id != leader) {
            cluster.stop(id).await;
        }
        let uncommitted = cluster.ask("uncommitted");
        let refused = cluster.handle(leader).propose(uncommitted, soon()).await;
        assert_eq!(refused, Err(Unavailable::NoLeader.into()));

        // The follower hears the leader, but acknowledges the pending entry only after a slow sync.
        cluster.retune(usual_config);
        cluster.start(follower, false).await;
        cluster.set_disk(follower, Mood::StandsStill);
        let slow_sync = async {
            sleep(Duration::from_millis(500)).await;
            cluster.set_disk(follower, Mood::Works);
        };

        let handle = cluster.handle(follower);
        let write = handle.propose(cluster.ask("again"), soon());
        let (write, read, ()) = tokio::join!(write, handle.read_barrier(soon()), slow_sync);
        assert!(write.is_ok() && read.is_ok(), "{write:?}, {read:?}");
        cluster.end().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_steps_aside_follows_its_successor() {
    within(LIMIT, async {
        let cluster = Cluster::of(3, usual_config).await;
        let old = cluster.leader(1, &[]).await;
        assert!(cluster.handle(old).step_aside());

        let new = cluster.leader(old, &[old]).await;
        cluster.write(new, "afterwards").await;
        cluster.until_text(old, "afterwards").await;
        cluster.end().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_leader_does_not_resume_its_term() {
    within(LIMIT, async {
        let mut cluster = Cluster::of(3, usual_config).await;
        let leader = cluster.leader(1, &[]).await;
        let term = cluster.handle(leader).status().term;
        for id in cluster.ids() {
            cluster.stop(id).await;
        }

        // Without a majority that hears no leader, it neither leads nor campaigns.
        cluster.start(leader, false).await;
        let handle = cluster.handle(leader);
        assert_eq!(handle.confirm_leading().await, None);
        sleep(Duration::from_secs(1)).await;
        assert_eq!((handle.status().leader, handle.status().term), (None, term));

        cluster.start(leader % 3 + 1, false).await;
        cluster.write(leader, "afterwards").await;
        assert!(handle.status().term > term);
        cluster.end().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proposal_on_the_leader_outlasts_a_short_loss_of_the_majority() {
    within(LIMIT, async {
        let mut cluster = Cluster::of(3, usual_config).await;
        let leader = cluster.leader(1, &[]).await;
        for id in cluster.ids().into_iter().filter(|id| *id != leader) {
            cluster.stop(id).await;
        }
        cluster
            .until_status(leader, "no majority", |status| !status.quorum_ok)
            .await;

        let handle = cluster.handle(leader);
        let write = handle.propose_leading(cluster.ask("waits"));
        let (write, ()) = tokio::join!(write, cluster.start(leader % 3 + 1, false));
        write.unwrap();
        cluster.end().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_only_voter_keeps_its_majority() {
    within(LIMIT, async {
        let cluster = Cluster::of_one(impatient).await;
        let handle = cluster.handle(1);
        // Node 2 becomes a learner that never answers.
        for members in [&[1][..], &[1, 2]] {
            cluster.set_members(1, members).await;
            sleep(Duration::from_secs(4)).await;
            assert!(handle.status().quorum_ok, "{members:?}");
            cluster.write(1, "after a pause").await;
        }
        cluster.end().await;
    })
    .await;
}

//! These tests run on a simulated clock.

use std::{os::fd::AsFd as _, time::Duration};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, repeat, sink},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::{Bandwidth, RateLimit};

const RATE: usize = 100_000;
const SECOND: Duration = Duration::from_secs(1);

fn limited() -> Bandwidth {
    let bandwidth = Bandwidth::default();
    bandwidth.set(RATE as u64);
    bandwidth
}

#[track_caller]
fn assert_took(begun: Instant, seconds: f64) {
    let took = begun.elapsed().as_secs_f64();
    assert!((took - seconds).abs() < 0.11, "{took} s, not {seconds} s");
}

/// Reads `length` bytes from one new connection, and writes as many to another.
async fn echo(bandwidth: Bandwidth, length: usize) {
    let content: Vec<u8> = (0..length).map(|index| (index % 251) as u8).collect();
    let mut received = Vec::new();
    let mut source = bandwidth.throttle(&content[..]);
    let mut target = bandwidth.throttle(Vec::new());

    let reading = source.read_to_end(&mut received);
    tokio::try_join!(reading, target.write_all(&content)).unwrap();
    assert_eq!(received, content);
    assert_eq!(*target.get_ref(), content);
}

#[tokio::test(start_paused = true)]
async fn connections_share_the_rate_of_each_direction() {
    for connections in [1, 10, 2000] {
        let bandwidth = limited();
        let begun = Instant::now();

        let echoes = (0..connections).map(|_| echo(bandwidth.clone(), 4 * RATE / connections));
        echoes.collect::<JoinSet<_>>().join_all().await;
        assert_took(begun, 4.0);
    }
}

#[tokio::test(start_paused = true)]
async fn idle_time_is_not_saved_up() {
    let bandwidth = limited();
    echo(bandwidth.clone(), 1).await;
    sleep(60 * SECOND).await;

    let begun = Instant::now();
    echo(bandwidth, 2 * RATE).await;
    assert_took(begun, 2.0);
}

#[tokio::test(start_paused = true)]
async fn a_new_rate_applies_to_callers_that_wait() {
    for (rate, seconds) in [(0, 1.0), (1000, 2.0)] {
        let limit = RateLimit::default();
        limit.set(1);
        let begun = Instant::now();

        tokio::join!(limit.acquire(500), limit.acquire(500), async {
            sleep(SECOND).await;
            limit.set(rate);
        });
        assert_took(begun, seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn bulk_transfers_and_stalled_streams_do_not_hold_others_up() {
    let bandwidth = limited();
    let mut stalled = bandwidth.throttle(repeat(0));
    let mut buffer = vec![0; 10 * RATE];
    timeout(SECOND, stalled.read_exact(&mut buffer))
        .await
        .unwrap_err();

    let mut bulk = bandwidth.throttle(sink());
    tokio::spawn(async move { bulk.write_all(&buffer).await });
    sleep(SECOND).await;

    let begun = Instant::now();
    timeout(SECOND, echo(bandwidth, 100)).await.unwrap();
    assert_took(begun, 0.0);
}

/// Returns limits with a mapping of their own, as another process has.
fn joined(owner: &Bandwidth, rate: usize) -> Bandwidth {
    let file = owner.share(rate as u64).unwrap().unwrap();
    let other = Bandwidth::default();
    other.join(Some(file.as_fd())).unwrap();
    other
}

#[tokio::test(start_paused = true)]
async fn processes_share_one_rate_equally() {
    let owner = limited();
    let begun = Instant::now();

    let all = [joined(&owner, RATE), joined(&owner, RATE), owner];
    let echoes = all.map(|bandwidth| async move {
        echo(bandwidth, RATE).await;
        begun.elapsed()
    });
    let times = JoinSet::from_iter(echoes).join_all().await;

    assert_took(begun, 2.9);
    assert!(times.iter().all(|time| *time > SECOND * 5 / 2), "{times:?}");
}

#[tokio::test(start_paused = true)]
async fn a_shared_rate_changes_for_all_and_a_cancelled_call_uses_nothing() {
    let owner = Bandwidth::default();
    let other = joined(&owner, 1);
    owner.set(RATE as u64);
    timeout(SECOND, owner.inbound.acquire(100 * RATE))
        .await
        .unwrap_err();

    let begun = Instant::now();
    echo(other.clone(), RATE).await;
    assert_took(begun, 0.9);

    other.join(None).unwrap();
    assert_eq!(other.inbound.get(), None);
    assert_eq!(owner.inbound.get(), Some(RATE as u64));
}

#[test]
fn a_file_that_could_shrink_is_not_joined() {
    let file = tempfile::tempfile().unwrap();
    file.set_len(32).unwrap();
    Bandwidth::default().join(Some(file.as_fd())).unwrap_err();
}

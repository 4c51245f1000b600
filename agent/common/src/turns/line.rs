//! The order of one owner's requests for a turn.
//!
//! A client that creates a VM then runs commands in it, forks it, and deletes it. If a burst of such jobs were served in the
//! order of the requests, all jobs would advance in step, and all their VMs would exist until the end. So the request of the
//! oldest job comes first, and only a few jobs are under way at a time. To starve nobody, an overdue request comes before that.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

/// Half of the time that clients give a call.
const OVERDUE: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub struct Line(Mutex<Requests>);

#[derive(Debug, Default)]
struct Requests {
    next_number: u64,
    /// The number of the request that waits for a free turn. It is not in the lists.
    first: Option<u64>,
    by_number: BTreeMap<u64, Arc<Request>>,
    /// The beginning of each request's job, and its number.
    by_seniority: BTreeSet<(Instant, u64)>,
}

#[derive(Debug)]
struct Request {
    number: u64,
    arrived: Instant,
    job_begun: Instant,
    is_first: Notify,
}

/// A request in a line. Dropping it lets the next one move up.
pub struct Place {
    line: Arc<Line>,
    request: Arc<Request>,
}

impl Line {
    pub fn join(self: &Arc<Self>, seniority: Duration) -> Place {
        let mut requests = self.0.lock();
        let arrived = Instant::now();
        let number = requests.next_number;
        let request = Arc::new(Request {
            number,
            arrived,
            job_begun: arrived.checked_sub(seniority).unwrap_or(arrived),
            is_first: Notify::new(),
        });

        requests.next_number += 1;
        requests.by_number.insert(number, Arc::clone(&request));
        requests.by_seniority.insert(request.rank());
        requests.choose_first();
        Place {
            line: Arc::clone(self),
            request,
        }
    }
}

impl Request {
    fn rank(&self) -> (Instant, u64) {
        (self.job_begun, self.number)
    }
}

impl Requests {
    fn choose_first(&mut self) {
        let oldest = self.by_number.values().next();
        let overdue = oldest.filter(|request| request.arrived.elapsed() >= OVERDUE);
        let senior = self.by_seniority.first();
        let next = overdue.or(senior.map(|(_, number)| &self.by_number[number]));
        if let (None, Some(request)) = (self.first, next.cloned()) {
            self.remove(&request);
            self.first = Some(request.number);
            request.is_first.notify_one();
        }
    }

    fn remove(&mut self, request: &Request) {
        self.by_number.remove(&request.number);
        self.by_seniority.remove(&request.rank());
    }
}

impl Place {
    pub async fn wait_until_first(&self) {
        self.request.is_first.notified().await;
    }

    pub fn waited(&self) -> Duration {
        self.request.arrived.elapsed()
    }

    /// How many requests have arrived between the one that has waited longest and this one. A count of the waiting ones would be a
    /// poor measure of progress: it also falls when one gives up, and rises when an older job continues.
    pub fn ahead(&self) -> u32 {
        let requests = self.line.0.lock();
        let oldest = requests.by_number.keys().next();
        oldest.map_or(0, |oldest| self.request.number.saturating_sub(*oldest)) as u32
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut requests = self.line.0.lock();
        requests.remove(&self.request);
        requests
            .first
            .take_if(|first| *first == self.request.number);
        requests.choose_first();
    }
}

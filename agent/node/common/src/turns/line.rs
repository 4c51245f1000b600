//! The order of one owner's requests for a turn.
//!
//! A client that creates a VM then runs commands in it, forks it, and deletes it. If a burst of such jobs were served in the
//! order of the requests, all jobs would advance in step, and all their VMs would exist until the end. So the request of the
//! oldest job comes first, and only a few jobs are under way at a time. To starve nobody, an overdue request comes before that.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

#[derive(Debug, Default)]
pub struct Line(Mutex<Requests>);

#[derive(Debug, Default)]
struct Requests {
    next_number: u64,
    /// The number of the request that waits for a free turn. It is not in the lists.
    first: Option<u64>,
    /// How many requests have left the line from its front.
    served: u64,
    /// The keys are the time at which a request is overdue, and its number.
    by_due_time: BTreeMap<(Instant, u64), Arc<Request>>,
    /// The keys are the beginning of a request's job, and its number.
    by_seniority: BTreeMap<(Instant, u64), Arc<Request>>,
}

#[derive(Debug)]
struct Request {
    number: u64,
    due: Instant,
    job_begun: Instant,
    is_first: Notify,
}

/// A request in a line. Dropping it lets the next one move up.
pub struct Place {
    line: Arc<Line>,
    request: Arc<Request>,
    arrived: Instant,
    served_at_arrival: u64,
}

impl Line {
    /// Adds a request that is overdue after `due_in`.
    pub fn join(self: &Arc<Self>, seniority: Duration, due_in: Duration) -> Place {
        let mut requests = self.0.lock();
        let arrived = Instant::now();
        let request = Arc::new(Request {
            number: requests.next_number,
            due: arrived + due_in,
            job_begun: arrived.checked_sub(seniority).unwrap_or(arrived),
            is_first: Notify::new(),
        });

        requests.next_number += 1;
        requests.insert(&request);
        requests.choose_first();
        Place {
            line: Arc::clone(self),
            request,
            arrived,
            served_at_arrival: requests.served,
        }
    }
}

impl Request {
    fn urgency(&self) -> (Instant, u64) {
        (self.due, self.number)
    }

    fn rank(&self) -> (Instant, u64) {
        (self.job_begun, self.number)
    }
}

impl Requests {
    fn choose_first(&mut self) {
        let most_urgent = self.by_due_time.values().next();
        let overdue = most_urgent.filter(|request| request.due <= Instant::now());
        let next = overdue.or(self.by_seniority.values().next());
        if let (None, Some(request)) = (self.first, next.cloned()) {
            self.remove(&request);
            self.first = Some(request.number);
            request.is_first.notify_one();
        }
    }

    fn insert(&mut self, request: &Arc<Request>) {
        self.by_due_time
            .insert(request.urgency(), Arc::clone(request));
        self.by_seniority
            .insert(request.rank(), Arc::clone(request));
    }

    fn remove(&mut self, request: &Request) {
        self.by_due_time.remove(&request.urgency());
        self.by_seniority.remove(&request.rank());
    }
}

impl Place {
    pub async fn wait_until_first(&self) {
        self.request.is_first.notified().await;
    }

    pub fn waited(&self) -> Duration {
        self.arrived.elapsed()
    }

    /// How long the line needs for the waiting requests of older jobs, at its speed since this request arrived.
    ///
    /// The speed counts all requests. That of new jobs alone would mislead: none begins while older ones have work to do.
    pub fn backlog(&self) -> Duration {
        let requests = self.line.0.lock();
        let ahead = requests.by_seniority.range(..self.request.rank()).count();
        let served = (requests.served - self.served_at_arrival).max(1);
        self.waited().mul_f64(ahead as f64 / served as f64)
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut requests = self.line.0.lock();
        requests.remove(&self.request);
        if requests.first == Some(self.request.number) {
            requests.first = None;
            requests.served += 1;
        }
        requests.choose_first();
    }
}

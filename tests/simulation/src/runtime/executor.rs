//! Runs the tasks of one simulated process, and knows when they must run next.
//!
//! Each process has a Tokio runtime without threads of its own. Its turn ends where Tokio would wait in `epoll_wait`, whose
//! timeout tells the time of the next timer.
//!
//! Tokio starts a thread for blocking calls. That thread waits until the executor lets it run, and the executor then waits
//! until it has ended. So only one thread runs at a time, in an order that depends on nothing but the seed.
//!
//! A process crashes in the middle of a function when its thread is parked there for good.

use std::{
    cell::{Cell, OnceCell},
    future::poll_fn,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Poll, Waker},
    thread,
    time::Duration,
};

use parking_lot::{Condvar, Mutex};
use tokio::runtime::{Builder, Runtime};

use super::{time, trace::event};

/// As large as the main thread's stack.
const STACK_BYTES: usize = 8 << 20;

thread_local! {
    /// Ends the turn of the runtime on this thread.
    static TURN: Cell<Option<Waker>> = const { Cell::new(None) };
    /// Set at the end of a turn.
    static NEXT_TIMER: Cell<Option<Duration>> = const { Cell::new(None) };
    /// Set on threads that can be parked for good.
    static CRASHABLE: OnceCell<Arc<Worker>> = const { OnceCell::new() };
}

pub struct Executor {
    runtime: Arc<Runtime>,
    next_timer: Arc<Mutex<Duration>>,
    blocking: Arc<Worker>,
    crash: Arc<Crash>,
}

#[derive(Default)]
struct Crash {
    /// The number of failpoints until the crash; 0 if none is planned.
    countdown: AtomicU64,
    /// If set, only the failpoint with this name counts.
    only_at: Mutex<Option<&'static str>>,
    has_happened: AtomicBool,
}

/// A thread that runs only while the main thread waits for it.
#[derive(Default)]
struct Worker {
    crash: Arc<Crash>,
    is_waiting: AtomicBool,
    has_turn: Mutex<bool>,
    changed: Condvar,
}

impl Worker {
    fn new(crash: &Arc<Crash>) -> Arc<Self> {
        Arc::new(Self {
            crash: Arc::clone(crash),
            ..Self::default()
        })
    }

    /// Called by the thread before its work.
    fn begin(self: &Arc<Self>) {
        self.wait_for_turn(true);
        CRASHABLE.with(|own| drop(own.set(Arc::clone(self))));
    }

    /// Called by the main thread. Returns when the thread has ended or crashed.
    fn run(&self) {
        self.set_turn(true);
        self.wait_for_turn(false);
    }

    fn set_turn(&self, has_turn: bool) {
        *self.has_turn.lock() = has_turn;
        self.changed.notify_all();
    }

    fn wait_for_turn(&self, wanted: bool) {
        let mut has_turn = self.has_turn.lock();
        self.changed
            .wait_while(&mut has_turn, |has_turn| *has_turn != wanted);
    }
}

impl Executor {
    pub fn new() -> io::Result<Self> {
        let crash = Arc::default();
        let blocking = Worker::new(&crash);

        let [named, started, stopped] = [(); 3].map(|()| Arc::clone(&blocking));
        let runtime = Builder::new_current_thread()
            .enable_all()
            .max_blocking_threads(1)
            // The thread ends as soon as it has made all queued calls.
            .thread_keep_alive(Duration::ZERO)
            // Unlike the next two hooks, this one runs on the thread that queues the first call.
            .thread_name_fn(move || {
                named.is_waiting.store(true, Ordering::Relaxed);
                "blocking".to_owned()
            })
            .on_thread_start(move || started.begin())
            .on_thread_stop(move || stopped.set_turn(false))
            .build()?;

        Ok(Self {
            runtime: Arc::new(runtime),
            next_timer: Arc::default(),
            blocking,
            crash,
        })
    }

    /// The task begins in the next step.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(task);
    }

    /// When a task can continue, unless something wakes one earlier.
    pub fn due(&self) -> Duration {
        if self.runtime.metrics().global_queue_depth() > 0 {
            return Duration::ZERO;
        }
        *self.next_timer.lock()
    }

    /// Makes the runtime due, because a real socket has data for it.
    pub fn wake(&self) {
        *self.next_timer.lock() = Duration::ZERO;
    }

    /// Runs the tasks until all of them wait, or the process crashes.
    pub fn run_tasks(&self) -> io::Result<()> {
        if self.crash.countdown.load(Ordering::Relaxed) == 0 {
            *self.next_timer.lock() = take_turn(&self.runtime);
            return Ok(());
        }

        let worker = Worker::new(&self.crash);
        let own = Arc::clone(&worker);
        let runtime = Arc::clone(&self.runtime);
        let next_timer = Arc::clone(&self.next_timer);
        let span = tracing::Span::current();
        thread::Builder::new()
            .stack_size(STACK_BYTES)
            .spawn(move || {
                own.begin();
                let next = span.in_scope(|| take_turn(&runtime));
                *next_timer.lock() = next;
                own.set_turn(false);
            })?;

        worker.run();
        Ok(())
    }

    pub fn has_blocking_calls(&self) -> bool {
        self.blocking.is_waiting.load(Ordering::Relaxed)
    }

    pub fn make_blocking_calls(&self) {
        if self.blocking.is_waiting.swap(false, Ordering::Relaxed) {
            self.blocking.run();
        }
    }

    /// Lets the process crash at the `count`th failpoint from now, or at none for 0.
    pub fn crash_after(&self, count: u64) {
        self.crash.countdown.store(count, Ordering::Relaxed);
        *self.crash.only_at.lock() = None;
    }

    pub fn crash_at(&self, failpoint: &'static str) {
        self.crash_after(1);
        *self.crash.only_at.lock() = Some(failpoint);
    }

    /// A crashed process must be killed.
    pub fn has_crashed(&self) -> bool {
        self.crash.has_happened.load(Ordering::Relaxed)
    }

    /// Ends the process as `SIGKILL` does: no destructor runs.
    pub fn kill(self) {
        std::mem::forget(self);
    }
}

/// Returns the time of the next timer.
fn take_turn(runtime: &Runtime) -> Duration {
    runtime.block_on(poll_fn(|context| match NEXT_TIMER.take() {
        Some(next) => Poll::Ready(next),
        None => {
            TURN.set(Some(context.waker().clone()));
            Poll::Pending
        }
    }))
}

/// Called when this thread's runtime has nothing to do until `next_timer`.
pub(super) fn end_turn(next_timer: Duration) {
    if let Some(turn) = TURN.take() {
        debug_assert!(next_timer > time::now());
        NEXT_TIMER.set(Some(next_timer));
        turn.wake();
    }
}

/// Does not return if the calling process is to crash here.
pub fn reach_failpoint(name: &str) {
    let Some(worker) = CRASHABLE.with(|own| own.get().cloned()) else {
        return;
    };
    let Crash {
        countdown,
        only_at,
        has_happened,
    } = &*worker.crash;
    if only_at.lock().is_some_and(|chosen| chosen != name) {
        return;
    }
    if countdown.load(Ordering::Relaxed) == 0 || countdown.fetch_sub(1, Ordering::Relaxed) > 1 {
        return;
    }

    event!("CRASH at {name}");
    crate::coverage::Mark::Crash.count();
    has_happened.store(true, Ordering::Relaxed);
    worker.set_turn(false);
    loop {
        thread::park();
    }
}

/// Makes a system call a failpoint, inside blocking calls. In tasks, a model may have made the call while it holds a lock.
pub(super) fn reach_system_call(name: &str) {
    if thread::current().name() == Some("blocking") {
        reach_failpoint(name);
    }
}

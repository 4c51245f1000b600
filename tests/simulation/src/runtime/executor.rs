//! Runs the tasks of one simulated process, one tick at a time.
//!
//! Each process has a Tokio runtime with a paused clock and no threads of its own. Tokio starts a thread for blocking
//! calls. That thread waits until the executor lets it run, and the executor then waits until it has ended. So only one
//! thread runs at a time, in an order that depends on nothing but the seed.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::{Condvar, Mutex};
use tokio::{
    runtime::{Builder, Runtime},
    sync::Notify,
    time::advance,
};

use super::time::TICK;

pub struct Executor {
    runtime: Runtime,
    /// Notified when no task can continue.
    idle: Arc<Notify>,
    blocking: Arc<BlockingThread>,
}

/// Says whether the thread for blocking calls may run.
#[derive(Default)]
struct BlockingThread {
    is_waiting: AtomicBool,
    has_turn: Mutex<bool>,
    changed: Condvar,
}

impl BlockingThread {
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
        let idle = Arc::<Notify>::default();
        let blocking = Arc::<BlockingThread>::default();

        let parks = Arc::clone(&idle);
        let [named, started, stopped] = [(); 3].map(|()| Arc::clone(&blocking));
        let runtime = Builder::new_current_thread()
            .enable_all()
            .start_paused(true)
            .on_thread_park(move || parks.notify_one())
            .max_blocking_threads(1)
            // The thread ends as soon as it has made all queued calls.
            .thread_keep_alive(Duration::ZERO)
            // Unlike the next two hooks, this one runs on the thread that queues the first call.
            .thread_name_fn(move || {
                named.is_waiting.store(true, Ordering::Relaxed);
                "blocking".to_owned()
            })
            .on_thread_start(move || started.wait_for_turn(true))
            .on_thread_stop(move || stopped.set_turn(false))
            .build()?;

        Ok(Self {
            runtime,
            idle,
            blocking,
        })
    }

    /// The task begins in the next step.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(task);
    }

    /// Advances the clock by a tick, and runs the tasks until all of them wait.
    pub fn step(&self) {
        self.runtime.block_on(async {
            advance(TICK).await;
            self.idle.notified().await;
        });
    }

    pub fn has_blocking_calls(&self) -> bool {
        self.blocking.is_waiting.load(Ordering::Relaxed)
    }

    /// Makes the queued blocking calls. Their callers continue in the next step.
    pub fn make_blocking_calls(&self) {
        if self.blocking.is_waiting.swap(false, Ordering::Relaxed) {
            self.blocking.set_turn(true);
            self.blocking.wait_for_turn(false);
        }
    }

    /// Ends the process as `SIGKILL` does: no destructor runs.
    pub fn kill(self) {
        std::mem::forget(self);
    }
}

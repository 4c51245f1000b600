//! The programs whose stream the host can continue.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use fp_guest::channel::{
    link::Stream,
    message::{Continue, Received},
};
use tokio::sync::mpsc;

/// A stream that continues an earlier one.
#[derive(Debug)]
pub struct Next {
    pub stream: Stream,
    /// The output that the host has.
    pub received: Received,
    /// Whether the program is to end.
    pub aborts: bool,
}

type ByKey = BTreeMap<Vec<u8>, mpsc::Sender<Next>>;

/// The programs that were started with a key and have not ended.
#[derive(Debug, Clone, Default)]
pub struct Calls(Arc<Mutex<ByKey>>);

impl Calls {
    fn by_key(&self) -> MutexGuard<'_, ByKey> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a program. Without a key, it gets no further streams.
    pub fn register(&self, key: Vec<u8>) -> Registered {
        let (sender, next) = mpsc::channel(1);
        if !key.is_empty() {
            self.by_key().insert(key.clone(), sender);
        }
        Registered {
            calls: self.clone(),
            key,
            next,
        }
    }

    /// Returns whether a program with this key runs.
    pub fn has(&self, key: &[u8]) -> bool {
        self.by_key().contains_key(key)
    }

    /// Gives a stream to the program that it continues.
    pub fn resume(&self, stream: Stream, request: &Continue) {
        let program = self.by_key().get(&request.key).cloned();
        let Some(program) = program else {
            return stream.fail("the program has ended");
        };
        let next = Next {
            stream,
            received: request.received,
            aborts: request.abort,
        };
        if let Err(refused) = program.try_send(next) {
            let next = refused.into_inner();
            next.stream.fail("another stream continues this program");
        }
    }
}

/// The registration of a program. Ends when it is dropped.
#[derive(Debug)]
pub struct Registered {
    calls: Calls,
    key: Vec<u8>,
    next: mpsc::Receiver<Next>,
}

impl Registered {
    /// Returns whether the program's stream can be continued.
    pub fn has_key(&self) -> bool {
        !self.key.is_empty()
    }

    /// Waits for the next stream. Without a key there is none.
    pub async fn next(&mut self) -> Next {
        match self.next.recv().await {
            Some(next) => next,
            None => std::future::pending().await,
        }
    }
}

impl Drop for Registered {
    fn drop(&mut self) {
        self.calls.by_key().remove(&self.key);
    }
}

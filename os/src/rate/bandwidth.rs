//! The two limits of a guest's network, and how several processes share them.

use std::{
    io,
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    sync::Arc,
};

use parking_lot::Mutex;

use super::{
    bucket::{Bucket, SharedBuckets},
    limit::RateLimit,
    stream::Throttled,
};

/// A limit for each direction. Clones share the limits.
#[derive(Debug, Clone, Default)]
pub struct Bandwidth {
    pub inbound: Arc<RateLimit>,
    pub outbound: Arc<RateLimit>,
    /// The file of the buckets, once this process has [shared](Self::share) them.
    file: Arc<Mutex<Option<Arc<OwnedFd>>>>,
}

impl Bandwidth {
    /// Sets the bytes a second of each direction. 0 removes the limits.
    pub fn set(&self, rate: u64) {
        let _not_while_sharing = self.file.lock();
        self.inbound.set(rate);
        self.outbound.set(rate);
    }

    /// Sets the rate, and returns the file with which other processes [join](Self::join) the limits. `None` for the
    /// rate 0. Callers that wait in those processes notice a new rate when they join again.
    pub fn share(&self, rate: u64) -> io::Result<Option<Arc<OwnedFd>>> {
        let mut file = self.file.lock();
        if rate != 0 && file.is_none() {
            let created = SharedBuckets::create_file("network-rate")?;
            let buckets = map(created.as_fd())?;
            // The limits must hold at every moment.
            for bucket in &buckets {
                bucket.set_rate(rate);
            }

            self.replace_buckets(buckets);
            *file = Some(Arc::new(created));
        }

        self.inbound.set(rate);
        self.outbound.set(rate);
        Ok(if rate == 0 { None } else { file.clone() })
    }

    /// Counts against the limits that another process has [shared](Self::share). `None` removes the limits.
    pub fn join(&self, file: Option<BorrowedFd<'_>>) -> io::Result<()> {
        self.replace_buckets(file.map(map).transpose()?.unwrap_or_default());
        Ok(())
    }

    fn replace_buckets(&self, [inbound, outbound]: [Bucket; 2]) {
        self.inbound.replace_bucket(inbound);
        self.outbound.replace_bucket(outbound);
    }

    /// Limits a connection to the outside: its reads are inbound, and its writes outbound.
    pub fn throttle<T>(&self, outside: T) -> Throttled<T> {
        Throttled::new(outside, &self.inbound, &self.outbound)
    }
}

fn map(file: BorrowedFd<'_>) -> io::Result<[Bucket; 2]> {
    let mapping = Arc::new(SharedBuckets::map(file)?);
    Ok([0, 1].map(|index| Bucket::Shared(Arc::clone(&mapping), index)))
}

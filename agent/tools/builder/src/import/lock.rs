//! A lock with a lease of its own, so that a build can hold it beside its other one. It only avoids repeated work, so
//! the work continues if the lock is lost.

use std::{pin::pin, time::Duration};

use client::{change, failure::Failure, map::lease::Lease, reach::Reach};
use proto::v1::Reason;
use tokio::time::timeout;

use crate::cluster::Cluster;

/// Others wait this long for the lock of a process that was killed.
const TTL: Duration = Duration::from_secs(15);

pub struct Lock<'a> {
    reach: &'a Reach,
    lease: Lease<'a>,
}

impl<'a> Lock<'a> {
    /// An empty `owner` selects the caller's own. [`Self::hold`] must follow.
    pub async fn new(reach: &'a Reach, owner: &str) -> Result<Self, Failure> {
        let lease = change!(
            reach,
            leases.create_lease,
            CreateLeaseRequest {
                ttl_ms: units::millis(TTL),
                owner: owner.to_owned()
            }
        )?;
        Ok(Self {
            reach,
            lease: Lease::existing(reach, lease.id, lease.owner, TTL),
        })
    }

    /// Waits until nobody else of the owner holds `name`. Replaces the previous name; an empty one only releases it.
    pub async fn take(&self, name: &str) -> Result<(), Failure> {
        let cluster = Cluster {
            reach: self.reach,
            lease: &self.lease,
        };
        match cluster.lock(name).await {
            // The lease has expired, which `hold` reports.
            Err(failure) if failure.reason == Reason::NotFound => Ok(()),
            locked => locked,
        }
    }

    /// Renews the lease during `work`, and ends it afterwards.
    pub async fn while_locked<T>(
        &self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let mut work = pin!(work);
        let result = tokio::select! {
            result = &mut work => result,
            _ = self.lease.keep() => {
                eprintln!("warning: a lock has expired, so other imports may repeat the work of this one");
                work.await
            }
        };

        let _expires_otherwise = timeout(TTL, self.lease.end()).await;
        result
    }
}

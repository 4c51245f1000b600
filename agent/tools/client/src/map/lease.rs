//! The lease that keeps everything a map or a build creates.

use std::time::Duration;

use proto::v1::{
    CreateLeaseRequest, EndLeaseRequest, Keep, Reason, RenewLeaseRequest, keep::HowLong,
};
use tokio::time::{Instant, sleep};
use ulid::Ulid;
use units::millis;

use crate::{ask, change, failure::Failure, reach::Reach};

/// Number of renewals during the lifetime of the lease.
const RENEWALS: u32 = 6;

/// A lease that this process holds.
pub struct Lease<'a> {
    reach: &'a Reach,
    id: String,
    owner: String,
    /// Time after which the map's objects are deleted if the lease is not renewed.
    ttl: Duration,
}

impl<'a> Lease<'a> {
    /// Creates a lease that ends after `ttl` unless it is renewed.
    pub async fn take(reach: &'a Reach, ttl: Duration) -> Result<Self, Failure> {
        let request = CreateLeaseRequest {
            ttl_ms: millis(ttl),
            request_id: Ulid::generate().to_string(),
            ..CreateLeaseRequest::default()
        };
        let taken = change!(reach, leases.create_lease, request)?;
        Ok(Self::existing(reach, taken.id, taken.owner, ttl))
    }

    /// Uses an existing lease.
    pub fn existing(reach: &'a Reach, id: String, owner: String, ttl: Duration) -> Self {
        Self {
            reach,
            id,
            owner,
            ttl,
        }
    }

    pub fn id(&self) -> &str {
        &self.id
    }

    pub fn owner(&self) -> &str {
        &self.owner
    }

    /// Returns the option that binds a new object to the lease.
    pub fn keeps(&self) -> Keep {
        Keep {
            how_long: Some(HowLong::Lease(self.id.clone())),
        }
    }

    /// Returns a request id that is unique to this map and `what`.
    pub fn request_id(&self, what: &str) -> String {
        format!("{}-{what}", self.id)
    }

    /// Renews the lease regularly. Returns when the lease is lost.
    pub async fn keep(&self) -> Failure {
        let mut renewed = Instant::now();
        loop {
            sleep(self.ttl / RENEWALS).await;
            let request = RenewLeaseRequest {
                lease: self.id.clone(),
            };
            let answer = ask!(self.reach, leases.renew_lease, request.clone());
            match answer {
                Ok(_) => renewed = Instant::now(),
                Err(failure) if failure.reason == Reason::NotFound => {
                    return failure.and("its forks are deleted");
                }
                // The owner lost the permission.
                Err(failure) if failure.reason == Reason::NotAllowed => return failure,
                Err(failure) if renewed.elapsed() > self.ttl => return failure,
                Err(_) => {}
            }
        }
    }

    /// Ends the lease, and deletes everything that it keeps.
    pub async fn end(&self) -> Result<(), Failure> {
        let request = EndLeaseRequest {
            lease: self.id.clone(),
            request_id: self.request_id("end"),
        };
        let ended = change!(self.reach, leases.end_lease, request);
        match ended {
            Ok(_) => Ok(()),
            Err(failure) if failure.reason == Reason::NotFound => Ok(()),
            Err(failure) => {
                let seconds = self.ttl.as_secs();
                Err(failure.and(&format!(
                    "its remaining forks are deleted when lease {} ends, within {seconds} s",
                    self.id
                )))
            }
        }
    }
}

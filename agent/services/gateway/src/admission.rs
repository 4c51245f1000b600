//! Checks credentials, and limits the rate of requests.

use std::{
    net::{IpAddr, SocketAddr},
    num::NonZeroU32,
    sync::Arc,
};

use domain::{Certificate, CertificateId, State};
use governor::{DefaultKeyedRateLimiter, Quota, RateLimiter};
use hyper::HeaderMap;
use tonic::Status;

use crate::{
    agent::Agent,
    body::{authorization, header},
    caller::{Caller, holder},
    limits, secret,
    token::{Purpose, Tokens},
};

/// The counters of requests.
pub struct Admission {
    pub agent: Arc<dyn Agent>,
    by_key: DefaultKeyedRateLimiter<CertificateId>,
    unknown: DefaultKeyedRateLimiter<IpAddr>,
}

impl Admission {
    pub fn new(agent: Arc<dyn Agent>, rate: NonZeroU32) -> Self {
        Self {
            agent,
            by_key: RateLimiter::keyed(Quota::per_second(rate)),
            unknown: RateLimiter::keyed(Quota::per_second(limits::UNKNOWN_RATE)),
        }
    }

    pub fn tidy(&self) {
        self.by_key.retain_recent();
        self.unknown.retain_recent();
    }
}

/// The API key in a request. Browsers never add these headers by themselves, unlike cookies and Basic authentication.
pub fn key_in(headers: &HeaderMap) -> Option<&str> {
    let places = [
        header(headers, "x-api-key"),
        authorization(headers, "bearer").unwrap_or_default(),
    ];
    places.into_iter().find(|key| secret::is_credential(key))
}

/// A request whose credentials are not checked yet.
#[derive(Clone, Copy)]
pub struct Unauthenticated<'a> {
    pub admission: &'a Admission,
    pub from: SocketAddr,
    /// Whether the key of a sign-in link counts.
    pub accepts_link: bool,
}

impl Unauthenticated<'_> {
    /// Admits a request to an API by its key.
    pub async fn to_api(self, headers: &HeaderMap) -> Result<Caller, Status> {
        let missing = "send an API key from `fpagent key create` as `Authorization: Bearer KEY` or `X-API-Key: KEY`";
        let key = key_in(headers).ok_or_else(|| self.refuse(missing))?;
        self.count(self.with_key(key).await?)
    }

    pub async fn with_key(self, key: &str) -> Result<Caller, Status> {
        let hash = secret::key_hash(key);
        self.admit(|state| state.key(&hash)).await
    }

    pub async fn with_token(
        self,
        token: &str,
        subject: u128,
        purpose: Purpose,
    ) -> Result<Caller, Status> {
        self.admit(|state| {
            let secrets = self.admission.agent.token_secrets(state);
            Tokens { state, secrets }.key_of(token, subject, purpose)
        })
        .await
    }

    /// Admits the holder of the key that `identify` finds.
    pub async fn admit(
        self,
        identify: impl Fn(&State) -> Option<CertificateId>,
    ) -> Result<Caller, Status> {
        let agent = &self.admission.agent;
        let key = self
            .find(identify)
            .await?
            .ok_or_else(|| self.refuse("unknown API key or access token"))?;

        let state = agent.state();
        if !self.accepts_link
            && state
                .certificates
                .get(&key)
                .is_some_and(Certificate::is_link)
        {
            return Err(
                self.refuse("this key belongs to a sign-in link: open the link in a browser")
            );
        }

        let user = holder(&state, key, agent.now());
        let user = user
            .ok_or_else(|| self.refuse(&format!("the API key {key} has expired or was revoked")))?;
        Ok(Caller {
            agent: Arc::clone(agent),
            user,
            from: self.from,
        })
    }

    /// Searches the state for a stranger. A miss costs a round trip to the leader, so misses are limited.
    pub async fn find<T>(self, search: impl Fn(&State) -> Option<T>) -> Result<Option<T>, Status> {
        if search(&self.admission.agent.state()).is_none() {
            self.count_unknown()?;
        }
        self.admission.agent.find(search).await
    }

    /// Counts a request against the rate of its key.
    pub fn count(self, caller: Caller) -> Result<Caller, Status> {
        match self.admission.by_key.check_key(&caller.user.certificate) {
            Ok(()) => Ok(caller),
            Err(_) => Err(Status::resource_exhausted(
                "too many requests with this key: slow down, or raise --http-rate",
            )),
        }
    }

    /// Counts a request against the rate of its address.
    pub fn count_unknown(self) -> Result<(), Status> {
        let counted = self.admission.unknown.check_key(&self.from.ip());
        counted.map_err(|_| {
            Status::resource_exhausted("too many requests without a known key from this address")
        })
    }

    /// Refuses the credentials, and records this.
    pub fn refuse(self, why: &str) -> Status {
        self.admission
            .agent
            .refused(self.from, &format!("HTTP: {why}"));
        Status::unauthenticated(why)
    }
}

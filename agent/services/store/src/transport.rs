//! Sends HTTP requests to an S3 service, and repeats those that hang or break on a new connection. Every request of
//! this crate can be repeated. `object_store` repeats those that the service refuses for the moment.
//!
//! A request has no time limit as a whole, so that a slow link finishes it. Only silence is a time-out.

use std::{sync::OnceLock, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use futures::TryStreamExt as _;
use object_store::{
    ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
        HttpService, ReqwestConnector,
    },
};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

/// How long the service may be silent in the first attempt of a request. Each time-out doubles it.
const SILENCE: Duration = Duration::from_secs(4);
/// Most attempts of a request that end in silence.
const MAX_TIMEOUTS: u32 = 3;
/// Most attempts of a request whose connection breaks.
const MAX_BREAKS: u32 = 5;
/// How long an unused connection is kept.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// Smaller bodies say more about the round trip than about the link's rate.
const LARGE_BODY: usize = 256 << 10;
/// The assumed time to send one MiB, until a large body has been sent.
const FIRST_PACE: Duration = Duration::from_secs(4);
/// A body may take this many times as long as the last one.
const PACE_MARGIN: f64 = 4.0;

/// Makes the [`Transport`] of a client.
#[derive(Debug)]
pub(crate) struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let options = options
            .clone()
            .with_timeout_disabled()
            .with_pool_idle_timeout(IDLE_TIMEOUT);
        Ok(HttpClient::new(Transport {
            pooled: ReqwestConnector::default().connect(&options)?,
            unpooled: OnceLock::new(),
            options,
            failed_at: Mutex::default(),
            pace: Mutex::new(FIRST_PACE),
        }))
    }
}

#[derive(Debug)]
struct Transport {
    pooled: HttpClient,
    /// Opens a connection for each request. Made at the first failure, because that reads the host's certificates.
    unpooled: OnceLock<HttpClient>,
    options: ClientOptions,
    failed_at: Mutex<Option<Instant>>,
    /// The time that one MiB of the last large body took.
    pace: Mutex<Duration>,
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let mut timeouts = 0;
        let mut breaks = 0;
        loop {
            let answer = self
                .attempt(request.clone(), SILENCE * (1 << timeouts))
                .await;
            if answer
                .as_ref()
                .is_ok_and(|answer| !answer.status().is_server_error())
            {
                return answer;
            }
            *self.failed_at.lock() = Some(Instant::now());

            match answer.as_ref().map_err(HttpError::kind) {
                Ok(_) | Err(HttpErrorKind::InvalidRequest | HttpErrorKind::Connect) => {
                    return answer;
                }
                Err(HttpErrorKind::Timeout) => timeouts += 1,
                Err(_) => breaks += 1,
            }
            if timeouts == MAX_TIMEOUTS || breaks == MAX_BREAKS {
                return answer;
            }
        }
    }
}

impl Transport {
    /// Returns an answer with its whole body.
    async fn attempt(
        &self,
        request: HttpRequest,
        silence: Duration,
    ) -> Result<HttpResponse, HttpError> {
        let (head, body) = self.send(request, silence).await?.into_parts();

        let mut pieces = body.bytes_stream();
        let mut content = Vec::new();
        while let Some(piece) = within(silence, pieces.try_next()).await? {
            content.extend_from_slice(&piece);
        }
        Ok(HttpResponse::from_parts(head, Bytes::from(content).into()))
    }

    /// Waits for the head of the answer. Buffers and proxies hide how far a body has come, so the time for it follows
    /// from the last one.
    async fn send(
        &self,
        request: HttpRequest,
        silence: Duration,
    ) -> Result<HttpResponse, HttpError> {
        let bytes = request.body().content_length();
        let mib = bytes as f64 / f64::from(1 << 20);
        let pace = *self.pace.lock();

        let begun = Instant::now();
        let limit = silence + pace.mul_f64(mib * PACE_MARGIN);
        let answer = within(limit, self.client()?.execute(request)).await;

        if bytes >= LARGE_BODY {
            match &answer {
                Ok(head) if head.status().is_success() => {
                    *self.pace.lock() = begun.elapsed().div_f64(mib)
                }
                Err(error) if error.kind() == HttpErrorKind::Timeout => {
                    *self.pace.lock() = (pace * 2).clamp(FIRST_PACE, FIRST_PACE * 4);
                }
                Ok(_) | Err(_) => {}
            }
        }
        answer
    }

    /// What has broken one connection may have broken all. So the pool rests until its connections have expired.
    fn client(&self) -> Result<&HttpClient, HttpError> {
        if self
            .failed_at
            .lock()
            .is_none_or(|at| at.elapsed() > IDLE_TIMEOUT)
        {
            return Ok(&self.pooled);
        }
        if let Some(client) = self.unpooled.get() {
            return Ok(client);
        }

        let options = self.options.clone().with_pool_max_idle_per_host(0);
        let client = ReqwestConnector::default()
            .connect(&options)
            .map_err(|error| HttpError::new(HttpErrorKind::Connect, error))?;
        Ok(self.unpooled.get_or_init(|| client))
    }
}

async fn within<T>(
    limit: Duration,
    step: impl Future<Output = Result<T, HttpError>>,
) -> Result<T, HttpError> {
    timeout(limit, step)
        .await
        .map_err(|elapsed| HttpError::new(HttpErrorKind::Timeout, elapsed))?
}

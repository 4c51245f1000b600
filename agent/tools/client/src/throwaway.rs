//! Temporary forks for comparisons, bisections and dry runs.

use std::time::Duration;

pub use guest::temporary::Purpose;
use proto::v1::{CheckpointPolicy, EgressPolicy, EgressScope, ForkRequest};
use ulid::Ulid;

use crate::{change, failure::Failure, map::lease::Lease, reach::Reach};

/// The forks are deleted this long after their client was lost.
const LEASE: Duration = Duration::from_secs(30);

/// What a temporary fork may change outside itself. By default, nothing.
#[derive(Debug, Clone, Copy, Default)]
pub struct Effects {
    pub network: bool,
    pub writable_volumes: bool,
}

/// Runs `work` with a lease, and then deletes all that the lease keeps.
pub async fn with_lease<T>(
    reach: &Reach,
    work: impl AsyncFnOnce(&Lease<'_>) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let lease = Lease::take(reach, LEASE).await?;
    let outcome = tokio::select! {
        outcome = work(&lease) => outcome,
        lost = lease.keep() => Err(lost),
    };

    let ended = lease.end().await;
    outcome.and_then(|value| ended.map(|()| value))
}

/// A request for one fork of `source`, whose name begins with `prefix`.
pub fn request(
    prefix: &str,
    purpose: Purpose,
    source: &str,
    effects: Effects,
    lease: &Lease<'_>,
) -> ForkRequest {
    let request_id = Ulid::generate().to_string();
    let no_egress = EgressPolicy {
        scope: EgressScope::None.into(),
        ..Default::default()
    };
    ForkRequest {
        source: source.to_owned(),
        count: 1,
        name: format!("{prefix}-{request_id}").to_lowercase(),
        keep: Some(lease.keeps()),
        egress: (!effects.network).then_some(no_egress),
        read_only_volumes: !effects.writable_volumes,
        checkpoints: Some(CheckpointPolicy::default()),
        settings: [purpose.setting()].into(),
        request_id,
        ..Default::default()
    }
}

/// Creates one fork, and returns its id.
pub async fn fork(reach: &Reach, request: ForkRequest) -> Result<String, Failure> {
    let forked = change!(reach, vms.fork, request)?;
    let fork = forked.children.into_iter().next().unwrap_or_default();
    if !fork.error.is_empty() {
        return Err(Failure::refused(&fork.error, "").with_reason(fork.error_reason()));
    }
    Ok(fork.id)
}

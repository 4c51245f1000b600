//! What all builds on a node take from their job, and how they end.

use std::time::Duration;

use client::failure::Failure;
use proto::{
    peer::BuildJob,
    v1::{self, StartBuildRequest},
};

use crate::{
    cluster::{Cluster, last_vm},
    machine::RunningVm,
    steps::{CacheOptions, VmOptions},
};

/// Time for which the snapshot of a step is kept after its last use.
const CACHE_TTL: Duration = Duration::from_secs(7 * 24 * 3600);

pub fn vm_options(job: &BuildJob) -> VmOptions {
    VmOptions {
        cpus: job.cpus,
        memory_bytes: job.memory_bytes,
        max_cpus: job.max_cpus,
        max_memory_bytes: job.max_memory_bytes,
        free_bytes: job.free_bytes,
        accelerator: v1::Accelerator::Unspecified,
        cpu_model: job.cpu_model.clone(),
        is_nested: job.nested,
        screen: None,
        publish: Vec::new(),
        egress: job.egress.clone(),
    }
}

pub fn cache_options(request: &StartBuildRequest) -> CacheOptions {
    CacheOptions {
        is_skipped: request.skip_cache,
        ttl: CACHE_TTL,
    }
}

/// Returns the VM whose snapshot becomes the template. The cache keeps `last_step`, which other templates may share.
pub async fn fork_for_result<'a>(
    cluster: Cluster<'a>,
    last_step: &str,
    template: &str,
) -> Result<RunningVm<'a>, Failure> {
    let name = last_vm(template.replace(['_', '.'], "-").trim_start_matches('-'));
    let name = name.trim_start_matches('-');
    cluster.lock(name).await?;
    cluster.fork(last_step, name.to_owned()).await
}

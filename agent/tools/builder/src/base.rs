//! The images from which builds boot. They are named after a hash of their inputs.

use std::time::{Duration, SystemTime};

use client::failure::Failure;
use guest::container::Config;
use proto::v1::{Image, ImportImageHeader, Reason};
use serde_json::{Value, json};
use ulid::Ulid;

use crate::{
    cluster::{Cluster, MARK, PREFIX, cache_name},
    import::{Container, Stack, sha256},
    tiny::Tiny,
};

/// A younger base image is not deleted, because another build may be about to boot it.
const YOUNG: Duration = Duration::from_secs(3600);

/// Imports a container image without its entry point, unless another build has. Returns the image's id.
pub async fn import(
    cluster: Cluster<'_>,
    container: &Container,
    tiny: &Tiny,
    free_bytes: u64,
) -> Result<String, Failure> {
    import_stack(
        cluster,
        container,
        &Stack::of(&container.image),
        tiny,
        free_bytes,
    )
    .await
}

/// Like [`import`], for the layers of `stack`. Container images that have these layers in common get the same result.
pub async fn import_stack(
    cluster: Cluster<'_>,
    container: &Container,
    stack: &Stack,
    tiny: &Tiny,
    free_bytes: u64,
) -> Result<String, Failure> {
    let digests = container.image.digests();
    let mut idle = Config::default();
    if stack.layers == digests.len() {
        idle.working_dir
            .clone_from(&container.image.config.working_dir);
        idle.volumes.clone_from(&container.image.config.volumes);
    }

    let mut inputs = json!([
        digests[..stack.layers],
        stack.extra.as_ref().map(|extra| (&extra.id, extra.after)),
        stack.open_folders,
        idle.working_dir,
        // The initrd contains the kernel's modules, so it changes with the kernel.
        sha256(&tiny.initrd)?,
        tiny.cmdline,
        free_bytes
    ]);
    // Images without volumes keep the names that earlier releases gave them.
    if !idle.volumes.is_empty() {
        inputs = json!([inputs, idle.volumes]);
    }

    cached(cluster, &inputs, async |name| {
        let header = ImportImageHeader {
            name: name.to_owned(),
            cmdline: MARK.to_owned(),
            request_id: Ulid::generate().to_string(),
            ..ImportImageHeader::default()
        };
        eprintln!("    importing the image");
        container
            .import_stack(cluster.reach, tiny, header, stack, &idle, free_bytes)
            .await
    })
    .await
}

/// Returns the id of the image for `inputs`. If there is none, `create` makes it under the given name.
pub async fn cached(
    cluster: Cluster<'_>,
    inputs: &Value,
    create: impl AsyncFnOnce(&str) -> Result<Image, Failure>,
) -> Result<String, Failure> {
    let mut name = cache_name(inputs);
    cluster.lock(&name).await?;
    let image = loop {
        match cluster.image(&name).await? {
            Some(image) if image.in_store || cluster.is_reachable(&image.nodes).await? => {
                break image;
            }
            // An image on a lost node keeps its name as long as snapshots need it.
            Some(_) => name = cache_name(&json!(name)),
            None => match create(&name).await {
                Ok(image) => break image,
                // A build without locks may have been faster.
                Err(failure) => break cluster.image(&name).await?.ok_or(failure)?,
            },
        }
    };
    cluster.unlock().await?;
    Ok(image.id)
}

pub fn is_built(image: &Image) -> bool {
    image.cmdline.split(' ').any(|word| word == MARK)
}

/// Deletes the images of `FROM` whose snapshots have expired. The cluster refuses to delete the others.
pub async fn remove_unused(cluster: Cluster<'_>) -> Result<(), Failure> {
    for image in cluster.unused_bases().await? {
        let created = image
            .created_at
            .and_then(|time| SystemTime::try_from(time).ok());
        let is_old = created.is_some_and(|time| time.elapsed().is_ok_and(|age| age > YOUNG));
        if is_old
            && is_built(&image)
            && image.name.starts_with(PREFIX)
            && let Err(failure) = cluster.remove_image(image).await
            && failure.reason != Reason::InUse
        {
            return Err(failure);
        }
    }
    Ok(())
}

//! What owners use of their quotas.

use std::collections::BTreeMap;

use crate::{
    model::{Image, State, Volume},
    problem::{Problem, Resource},
    quotas::{Usage, over_limit},
    response::Rejection,
};

impl State {
    /// Resources used by an owner.
    pub fn used_by(&self, owner: &str) -> Usage {
        Usage {
            snapshots: self.snapshots.count_of(owner),
            images: self.images.count_of(owner),
            ..self.vms.used_by(owner)
        }
    }

    /// All owners with objects, sorted.
    pub fn owners(&self) -> impl Iterator<Item = &str> {
        let mut all: Vec<&str> = self.vms.owners().collect();
        all.extend(self.snapshots.owners());
        all.extend(self.images.owners());
        all.extend(self.volumes.owners());
        all.sort_unstable();
        all.dedup();
        all.into_iter()
    }

    /// Bytes that an owner's images take together. Visits all images.
    pub fn image_bytes_of(&self, owner: &str) -> u64 {
        distinct_bytes(self.images_of(owner))
    }

    fn images_of(&self, owner: &str) -> impl Iterator<Item = &Image> {
        self.images
            .values()
            .map(|image| &**image)
            .filter(move |image| image.ownership.owner == owner)
    }

    /// Refuses a new image if the files that its owner does not have yet would exceed the quota.
    pub(super) fn check_image_space(&self, image: &Image) -> Result<(), Rejection> {
        let owner = &image.ownership.owner;
        let Some(allowed) = self.quotas.get(owner).and_then(|quota| quota.image_bytes) else {
            return Ok(());
        };

        let used = self.image_bytes_of(owner);
        let total = distinct_bytes(self.images_of(owner).chain([image]));
        if total <= allowed.max(used) {
            return Ok(());
        }
        Err(Rejection::OverQuota {
            owner: owner.clone(),
            exceeded: vec![Problem::OverLimit {
                resource: Resource::ImageSpace,
                used,
                allowed,
                more: total - used,
            }],
        })
    }

    /// The sum of the size limits of an owner's volumes. Visits all volumes.
    pub fn volume_bytes_of(&self, owner: &str) -> u64 {
        // Files may have been written between the last report and the lowering of a limit.
        self.volumes_of(owner)
            .filter(|volume| volume.limit_bytes != 0)
            .map(|volume| volume.limit_bytes.max(volume.used_bytes))
            .fold(0, u64::saturating_add)
    }

    pub(super) fn volumes_of(&self, owner: &str) -> impl Iterator<Item = &Volume> {
        self.volumes
            .values()
            .map(|volume| &**volume)
            .filter(move |volume| volume.ownership.owner == owner)
    }

    /// Refuses a request that adds `count` volumes and `bytes` of their limits, if that would exceed the owner's quota.
    pub(super) fn check_volume_quota(
        &self,
        owner: &str,
        count: u64,
        bytes: u64,
    ) -> Result<(), Rejection> {
        let Some(quota) = self.quotas.get(owner) else {
            return Ok(());
        };

        let too_many = over_limit(
            Resource::Volumes,
            quota.volumes,
            self.volumes.count_of(owner),
            count,
        );
        let too_large = over_limit(
            Resource::VolumeSpace,
            quota.volume_bytes,
            self.volume_bytes_of(owner),
            bytes,
        );
        refuse(owner, too_many.into_iter().chain(too_large).collect())
    }

    /// Refuses a request if `more` would exceed the owner's quota.
    pub(super) fn check_quota(&self, owner: &str, more: Usage) -> Result<(), Rejection> {
        let Some(quota) = self.quotas.get(owner) else {
            return Ok(());
        };
        let mut exceeded = quota.exceeded(self.used_by(owner), more);
        // The size of a capture is not known in advance, so captures are accepted until the limit is reached.
        if more.snapshots > 0
            && let Some(allowed) = quota.snapshot_bytes
        {
            let used = self.snapshot_bytes_of(owner);
            exceeded
                .extend((used >= allowed).then_some(Problem::NoSnapshotSpace { used, allowed }));
        }
        refuse(owner, exceeded)
    }
}

fn refuse(owner: &str, exceeded: Vec<Problem>) -> Result<(), Rejection> {
    if exceeded.is_empty() {
        return Ok(());
    }
    Err(Rejection::OverQuota {
        owner: owner.to_owned(),
        exceeded,
    })
}

/// The size of the images' files, each counted once.
fn distinct_bytes<'a>(images: impl Iterator<Item = &'a Image>) -> u64 {
    let sizes: BTreeMap<_, _> = images
        .flat_map(Image::blobs)
        .map(|blob| (&blob.sha256, blob.size_bytes))
        .collect();
    sizes.into_values().fold(0, u64::saturating_add)
}

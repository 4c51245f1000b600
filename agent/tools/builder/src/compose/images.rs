//! Brings images from their registries into a guest's Docker.

use std::collections::BTreeMap;

use client::{failure::Failure, progress::Progress};
use container::image::{Location, Pull, full_name};
use guest::container::Config;
use serde_json::{Value, json};

use super::{
    docker::script,
    local::{self, PullPolicy},
};
use crate::{
    import::Container,
    machine::{RunningVm, check, show},
    work::about,
};

const DIGEST: &str = "@sha256:";
/// Stands for [`DIGEST`] in an archive, which can only have tags.
const DIGEST_TAG: &str = ":forkypig-sha256-";

/// Images by their full names. Their layers are not downloaded yet.
pub(super) struct Images(BTreeMap<String, Container>);

impl Images {
    pub async fn find(
        names: BTreeMap<String, PullPolicy>,
        pull: &Pull,
        is_on_node: bool,
    ) -> Result<Self, Failure> {
        let mut images = BTreeMap::new();
        for (name, policy) in names {
            let found = if policy == PullPolicy::Always {
                let fresh = Pull {
                    refreshes: true,
                    saved: BTreeMap::new(),
                    ..pull.clone()
                };
                Container::find(&Location::Registry(name.clone()), fresh).await
            } else if is_on_node && policy == PullPolicy::Never && !pull.saved.contains_key(&name) {
                Err(local::missing())
            } else if is_on_node {
                Container::find(&Location::Registry(name.clone()), pull.clone()).await
            } else {
                local::find(&name, policy, pull).await
            };
            let found = found.map_err(|failure| about(&name, &failure))?;
            images.insert(name, found);
        }
        Ok(Self(images))
    }

    /// Returns empty settings for an image that is not loaded, such as `scratch`.
    pub fn config(&self, name: &str) -> Config {
        let container = full_name(name).ok().and_then(|name| self.0.get(&name));
        container.map_or_default(|container| container.image.config.clone())
    }

    /// Changes whenever the result of [`Self::load`] may change.
    pub fn key(&self) -> Value {
        let ids = self
            .0
            .iter()
            .map(|(name, container)| (name, &container.image.id));
        json!(["images", Vec::from_iter(ids)])
    }

    pub async fn load(self, machine: &RunningVm<'_>) -> Result<(), Failure> {
        let has_digests = self.0.keys().any(|name| name.contains(DIGEST));
        for (name, container) in self.0 {
            let loaded = async {
                let archive = container.save(name.replace(DIGEST, DIGEST_TAG)).await?;
                let _progress = Progress::spinner(format!("loading {name}"));
                check(
                    machine
                        .exec(script(&["load"]), Some(&archive), &mut show)
                        .await?,
                )
            };
            loaded.await.map_err(|failure| about(&name, &failure))?;
        }

        if has_digests {
            machine
                .run(script(&["rename_images", DIGEST_TAG, DIGEST]))
                .await?;
        }
        Ok(())
    }
}

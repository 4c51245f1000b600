//! Keeps exactly the released devices of this host ready for VMs, and reports all devices to the cluster.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use client::failure::chain;
use domain::{HostDevice, NodeId, Released, ReportDevices, State};
use tokio::time::Instant;

use super::{
    binding,
    inventory::{self, BUSES, go_together},
    names::Names,
};
use crate::{blocking::blocking, cluster::Cluster};

/// Time between two looks for new devices.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Runs until it is dropped. `data` is the data directory.
pub async fn report(cluster: Arc<Cluster>, data: PathBuf) {
    // An outdated state could take a device that was returned to the host.
    cluster.catch_up().await;
    let node = cluster.here();
    let mut names = Names::default();

    loop {
        let before = released_on(&cluster.state(), node);
        let released = before.clone();
        let data = data.clone();
        match blocking(move || prepare(&data, &released)).await {
            Ok(mut all) => {
                names.describe(&mut all);
                let state = cluster.state();
                let known = state.nodes.get(&node).and_then(|own| own.devices.as_ref());
                if known.map_or(&[][..], |known| known) != all {
                    cluster.report(ReportDevices { node, all }.into()).await;
                }
            }
            Err(error) => tracing::warn!(%error, "cannot list the devices of this host"),
        }

        cluster
            .wait_for(Instant::now() + POLL_INTERVAL, |state| {
                (released_on(state, node) != before).then_some(())
            })
            .await;
    }
}

/// Changes drivers as necessary, and then lists all devices.
fn prepare(data: &Path, released: &[Released]) -> io::Result<Vec<HostDevice>> {
    let all = inventory::list(Path::new(BUSES))?;
    let mut results = BTreeMap::new();
    let present: Vec<_> = all
        .iter()
        .filter(|device| release_of(released, device).is_some())
        .collect();

    for device in &all {
        if release_of(released, device).is_some() {
            results.insert(&device.address, binding::take(data, device));
        } else if !present.iter().any(|other| go_together(device, other))
            && let Err(error) = binding::give_back(data, device)
        {
            tracing::warn!(device = device.address, %error, "cannot return a device to its driver");
        }
    }

    let mut changed = inventory::list(Path::new(BUSES))?;
    for device in &mut changed {
        match results.get(&device.address) {
            Some(Ok(_)) => device.is_ready = true,
            Some(Err(error)) => device.problem = chain(error),
            None => {}
        }
    }
    Ok(changed)
}

fn released_on(state: &State, node: NodeId) -> Vec<Released> {
    state.released_on(node).cloned().collect()
}

fn release_of<'a>(released: &'a [Released], device: &HostDevice) -> Option<&'a Released> {
    released
        .iter()
        .find(|release| release.device.is_same(device))
}

//! Registers this node with its cluster when the agent starts.

use std::{path::Path, sync::Arc, time::Duration};

use control::node::Node;
use domain::{
    Accelerator, Capacity, IssueCertificate, NestedOffer, ReportNode, features, version::NEWEST,
};
use os::sizing::Sizing;
use qemu::host;
use tokio::time::sleep;
use trust::{
    authority::{self, load_certificate},
    identity::DataDir,
};

use super::founding;

/// Interval between two checks whether the host's capabilities have changed.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Registers the certificate that `fpagent init` created in the replicated state, so that it is listed and can be
/// revoked. The file may be missing: its owner may have moved it before the first start.
async fn note_first_admin(node: &Node, certs: &Path) {
    let file = certs.join("cert.pem");
    let certificate = match load_certificate(&file) {
        Ok(certificate) => certificate,
        Err(error) => {
            tracing::debug!(%error, "cannot read the first administrator's certificate; it may have been moved");
            return;
        }
    };
    let authority = node.cluster.authority();
    let read = authority::user_of(&certificate)
        .and_then(|user| Ok((user, authority.has_signed(&certificate)?)));
    match read {
        // A certificate from a replaced authority was registered earlier, or is no longer valid.
        Ok((user, true))
            if !node
                .cluster
                .state()
                .certificates
                .contains_key(&user.certificate) =>
        {
            let command = IssueCertificate {
                id: user.certificate,
                name: user.name,
                owner: user.owner,
                role: user.role,
                expires_at: user.expires_at,
                authority: authority.fingerprint(),
                replace: false,
            }
            .into();
            node.cluster.report(command).await;
        }
        Ok(_) => {}
        Err(error) => {
            tracing::warn!(%error, file = %file.display(), "cannot tell whose certificate this is");
        }
    }
}

/// Founds the cluster if this is its first node. Then reports this host's capabilities, now and after each change. Runs
/// until the agent ends.
pub(super) async fn introduce(node: Arc<Node>, data: DataDir) {
    if node.cluster.identity.is_founder() {
        founding::found(&node).await;
        note_first_admin(&node, &data.admin_certs()).await;
    }

    tokio::join!(
        report_capacity(&node),
        founding::set_defaults(&node, data.root())
    );
}

/// True unless QEMU was upgraded, or KVM or some of its features came or went. Other changes do not justify an entry
/// in the replicated log.
fn runs_the_same(one: &Capacity, other: &Capacity) -> bool {
    one.qemu_version == other.qemu_version
        && one.accelerators == other.accelerators
        && one.nested == other.nested
        && one.cpu_features == other.cpu_features
}

fn nested_offer(node: &Node) -> NestedOffer {
    if !node.host.fitness.now().can_nest {
        NestedOffer::Unavailable
    } else if node.settings.offers_nested {
        NestedOffer::Always
    } else {
        NestedOffer::OnRequest
    }
}

async fn report_capacity(node: &Node) {
    let mut reported: Option<Capacity> = None;
    let mut reported_failures = Vec::new();
    loop {
        let checks = api::doctor::check(node);
        let capacity = capacity(node, api::doctor::problems(&checks));
        // The texts contain figures that change all the time, so only the names are compared.
        let failures = api::doctor::failed_names(&checks);
        if failures != reported_failures
            || reported
                .as_ref()
                .is_none_or(|reported| !runs_the_same(reported, &capacity))
        {
            let command = ReportNode {
                node: node.cluster.here(),
                address: node.cluster.identity.advertise.clone(),
                capacity: capacity.clone(),
            }
            .into();
            node.cluster.report(command).await;
            reported = Some(capacity);
            reported_failures = failures;
        }

        tokio::select! {
            () = node.cancel.cancelled() => return,
            () = sleep(POLL_INTERVAL) => {}
        }
    }
}

/// The host's current capabilities.
fn capacity(node: &Node, problems: Vec<String>) -> Capacity {
    let fitness = node.host.fitness.now();
    let accelerators = fitness.accelerators().into_iter();
    let accelerators = accelerators.map(|accelerator| match accelerator {
        qemu::hardware::Accelerator::Kvm => Accelerator::Kvm,
        qemu::hardware::Accelerator::Tcg => Accelerator::Tcg,
    });
    Capacity {
        cpus: Sizing::here().processors as u32,
        memory_bytes: node
            .host
            .memory_budget()
            .map_or_else(|_| host::memory_bytes(), |budget| budget.total),
        qemu_version: fitness.qemu_version().to_owned(),
        accelerators: accelerators.collect(),
        processor: fitness.processor.to_string(),
        agent_version: env!("CARGO_PKG_VERSION").to_owned(),
        newest_version: NEWEST,
        features: features::supported().clone(),
        nested: nested_offer(node),
        cpu_features: fitness.cpu_features.all.clone(),
        problems,
    }
}

//! `Debug` implementations that omit secrets, so that log lines and errors can contain these messages.

use std::{collections::BTreeMap, fmt};

use prost::bytes::Bytes;

use crate::{
    peer::FetchAuthorityResponse,
    v1::{CreateSecretRequest, ForkRequest, JoinResponse, RegistryLogin, StoreSecrets},
};

/// Prints only the names of secrets.
struct Names<'a>(&'a BTreeMap<String, Bytes>);

impl fmt::Debug for Names<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

impl fmt::Debug for ForkRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Destructure without `..`, so that a new field does not compile until someone decides if it is secret.
        let Self {
            source,
            count,
            name,
            mode,
            paused,
            labels,
            request_id,
            settings,
            secrets,
            owner,
            node,
            spread,
            keep,
            constraints,
            layers,
            devices,
            sleep_after_ms,
            queue_ms,
            sandbox,
            egress,
            boot_disk,
            volumes,
            no_volumes,
            cpus,
            memory_bytes,
            disk_bytes,
            rates,
            checkpoints,
            read_only_volumes,
            renews_ttl,
        } = self;
        f.debug_struct("ForkRequest")
            .field("source", source)
            .field("boot_disk", boot_disk)
            .field("count", count)
            .field("name", name)
            .field("mode", mode)
            .field("paused", paused)
            .field("labels", labels)
            .field("request_id", request_id)
            .field("settings", settings)
            .field("secrets", &Names(secrets))
            .field("owner", owner)
            .field("layers", layers)
            .field("devices", devices)
            .field("volumes", volumes)
            .field("no_volumes", no_volumes)
            .field("cpus", cpus)
            .field("memory_bytes", memory_bytes)
            .field("disk_bytes", disk_bytes)
            .field("rates", rates)
            .field("checkpoints", checkpoints)
            .field("read_only_volumes", read_only_volumes)
            .field("renews_ttl", renews_ttl)
            .field("sleep_after_ms", sleep_after_ms)
            .field("queue_ms", queue_ms)
            .field("sandbox", sandbox)
            .field("egress", egress)
            .field("node", node)
            .field("spread", spread)
            .field("keep", keep)
            .field("constraints", constraints)
            .finish()
    }
}

impl fmt::Debug for RegistryLogin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RegistryLogin")
            .field("user", &self.user)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for StoreSecrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreSecrets").finish_non_exhaustive()
    }
}

impl fmt::Debug for CreateSecretRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CreateSecretRequest")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for FetchAuthorityResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { key: _ } = self;
        f.debug_struct("FetchAuthorityResponse")
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for JoinResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            cluster_id,
            node_id,
            certificate,
            authority_certificate,
            authority_key: _,
            nodes,
            incarnation,
            replacement,
        } = self;
        f.debug_struct("JoinResponse")
            .field("cluster_id", cluster_id)
            .field("node_id", node_id)
            .field("certificate", certificate)
            .field("authority_certificate", authority_certificate)
            .field("nodes", nodes)
            .field("incarnation", incarnation)
            .field("replacement", replacement)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_not_printed() {
        let secrets = BTreeMap::from([("key".to_owned(), Bytes::from_static(b"hunter2"))]);
        let fork = ForkRequest {
            source: "web".into(),
            secrets,
            ..Default::default()
        };
        let secret = Bytes::from_static(b"hunter2");
        let joined = JoinResponse {
            incarnation: "key".into(),
            authority_key: secret.clone(),
            ..Default::default()
        };
        let fetched = FetchAuthorityResponse { key: secret };
        assert_eq!(format!("{fetched:?}"), "FetchAuthorityResponse { .. }");
        // The secret must appear neither as text nor as a list of byte values.
        let hidden = ["hunter2", "104, 117", "68, 75"];
        for text in [
            format!("{fork:?}"),
            format!("{fork:#?}"),
            format!("{joined:?}"),
        ] {
            assert!(text.contains("key"), "{text}");
            for part in hidden {
                assert!(!text.contains(part), "{text}");
            }
        }
    }
}

//! Nodes renew their own certificates before these expire, and after the authority was replaced. Every node can do
//! this, because every node has the authority's key. The node's key stays, so that only one file changes; its name
//! stays, too.

use std::time::{Duration, SystemTime};

use super::{
    TrustError,
    authority::{Authority, Credentials, expiry, valid_from},
    identity::{DataDir, Identity, LocalNode},
};

/// Time before a certificate's end at which it is renewed: a third of its lifetime. A host may be offline for months
/// meanwhile.
const AHEAD: Duration = Duration::from_secs(120 * 24 * 3600);

/// Returns true if a node's certificate must be renewed: it expires soon or has expired, is not valid yet, or another
/// authority signed it.
///
/// # Errors
/// The certificate is malformed.
pub fn is_due(
    authority: &Authority,
    own: &Credentials,
    now: SystemTime,
) -> Result<bool, TrustError> {
    let is_near = expiry(&own.certificate)? <= now + AHEAD;
    let is_early = now < valid_from(&own.certificate)?;
    Ok(is_near || is_early || !authority.has_signed(&own.certificate)?)
}

/// Signs a new certificate for a node, and saves it.
///
/// # Errors
/// The certificate cannot be signed or saved.
pub fn renew(
    data: &DataDir,
    identity: &Identity,
    authority: &Authority,
    own: &Credentials,
) -> Result<Credentials, TrustError> {
    let ends = expiry(&own.certificate)?;
    let certificate = authority.sign_node_again(identity.node, &identity.name, own)?;
    let renewed = Credentials {
        certificate,
        key: own.key.clone_key(),
    };
    data.replace_certificate(&renewed.certificate)?;
    tracing::info!(ended = ?ends, "this node's certificate was renewed");
    Ok(renewed)
}

/// Renews a node's certificate on disk before its first use, if necessary.
///
/// # Errors
/// See [`renew`].
pub fn renew_before_start(data: &DataDir, node: &mut LocalNode) -> Result<(), TrustError> {
    // The cluster's time is not known yet. If this host's clock is wrong, the new certificate is still valid
    // whenever the old one is.
    if is_due(&node.authority, &node.credentials, SystemTime::now())? {
        node.credentials = renew(data, &node.identity, &node.authority, &node.credentials)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use ulid::Ulid;

    use super::*;
    use crate::identity::Member;

    #[test]
    fn a_certificate_is_renewed_when_its_end_is_near_and_stays_the_nodes() {
        let folder = tempfile::tempdir().unwrap();
        let data = DataDir::new(folder.path().join("data"));
        let authority = Authority::create(Ulid::generate()).unwrap();
        let address = "127.0.0.1:7400".to_owned();
        let identity = Identity {
            cluster: authority.cluster(),
            incarnation: authority.cluster(),
            node: 1,
            name: "host-a".to_owned(),
            listen: address.clone(),
            advertise: address.clone(),
            members: vec![Member {
                id: 1,
                name: "host-a".to_owned(),
                address,
            }],
        };
        let credentials = authority.issue_node(1, "host-a").unwrap();
        let mut node = LocalNode {
            identity,
            authority,
            credentials,
            replacement: None,
        };
        data.prepare(&node, None).unwrap();
        let fresh = node.credentials.certificate.clone();
        renew_before_start(&data, &mut node).unwrap();
        assert_eq!(
            node.credentials.certificate, fresh,
            "the certificate does not expire soon"
        );

        assert!(
            is_due(
                &node.authority,
                &node.credentials,
                SystemTime::now() - AHEAD
            )
            .unwrap()
        );

        for end in [SystemTime::now() + AHEAD, SystemTime::now() - AHEAD] {
            let key = node.credentials.clone();
            let old = node
                .authority
                .sign_node_until(1, "host-a", &key, end)
                .unwrap();
            node.credentials.certificate = old.clone();
            renew_before_start(&data, &mut node).unwrap();
            assert_ne!(node.credentials.certificate, old);
            assert!(expiry(&node.credentials.certificate).unwrap() > SystemTime::now() + AHEAD);
            let loaded = data.load().unwrap();
            assert_eq!(loaded.credentials.certificate, node.credentials.certificate);
            loaded.credentials.check().unwrap();
        }
    }
}

//! The certificate authority of the cluster, as it is printed.

use credentials::certificate::certificate_pem;
use proto::v1;
use rustls::pki_types::CertificateDer;
use serde::Serialize;

use super::{TimeView, time, time_text};

/// The authority and its replacement.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct AuthorityView {
    pub signing: Option<AuthorityCertificateView>,
    pub phase: &'static str,
    pub other: Option<AuthorityCertificateView>,
    pub compromised: bool,
    pub began_at: Option<TimeView>,
    pub finished_at: Option<TimeView>,
    pub nodes: Vec<v1::NodeAuthority>,
}

/// The certificate of an authority.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct AuthorityCertificateView {
    pub fingerprint: String,
    pub expires_at: Option<TimeView>,
    pub pem: String,
}

impl From<v1::AuthorityCertificate> for AuthorityCertificateView {
    fn from(one: v1::AuthorityCertificate) -> Self {
        Self {
            fingerprint: one.fingerprint,
            expires_at: time(one.expires_at),
            pem: certificate_pem(&CertificateDer::from(one.der.to_vec())),
        }
    }
}

impl AuthorityCertificateView {
    /// Returns the first 16 characters of the fingerprint.
    pub fn short(&self) -> &str {
        short(&self.fingerprint)
    }

    fn text(&self) -> String {
        format!("{} until {}", self.fingerprint, time_text(self.expires_at))
    }
}

pub(super) fn short(fingerprint: &str) -> &str {
    fingerprint.get(..16).unwrap_or(fingerprint)
}

impl From<v1::Authority> for AuthorityView {
    fn from(authority: v1::Authority) -> Self {
        let phase = authority.phase().word();

        Self {
            signing: authority.signing.map(AuthorityCertificateView::from),
            phase,
            other: authority.other.map(AuthorityCertificateView::from),
            compromised: authority.compromised,
            began_at: time(authority.began_at),
            finished_at: time(authority.finished_at),
            nodes: authority.nodes,
        }
    }
}

impl AuthorityView {
    /// Returns the nodes whose certificates are not signed by the current authority.
    pub fn behind(&self) -> impl Iterator<Item = &str> {
        let signing = self.signing.as_ref().map(|one| one.fingerprint.as_str());
        let nodes = self.nodes.iter();
        nodes
            .filter(move |node| Some(node.certificate.as_str()) != signing)
            .map(|node| node.node.as_str())
    }

    /// Returns the lines for table format: a name and a value each.
    pub fn lines(&self) -> Vec<(&'static str, String)> {
        let mut lines = Vec::new();
        lines.extend(self.signing.iter().map(|one| ("signs", one.text())));

        let phase = match self.phase {
            "first" => "it was never replaced",
            "spreading" => "spreading: the old one signs, and the new one goes to all nodes",
            "renewing" => "renewing: the new one signs, both are trusted, nodes are renewed",
            "finished" => "finished: only this one is trusted",
            other => other,
        };
        lines.push(("phase", phase.to_owned()));

        let other = match self.phase {
            "spreading" => "new",
            _ => "old",
        };
        lines.extend(self.other.iter().map(|one| (other, one.text())));
        if self.compromised {
            let effect = "yes: certificates of the old one are valid for the known nodes only";
            lines.push(("leaked", effect.to_owned()));
        }

        lines.extend(self.nodes.iter().map(|node| ("node", node_text(node))));
        lines
    }
}

fn node_text(node: &v1::NodeAuthority) -> String {
    let state = if node.online { "online" } else { "offline" };
    format!(
        "{} ({state}) has a certificate of {}, and holds {}",
        node.node,
        short_or_unknown(&node.certificate),
        short_or_unknown(&node.holds)
    )
}

fn short_or_unknown(fingerprint: &str) -> &str {
    match short(fingerprint) {
        "" => "unknown",
        text => text,
    }
}

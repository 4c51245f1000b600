//! Whom a certificate belongs to: a node or a user of a cluster.

use domain::{CertificateId, Millis, Role};
use rcgen::{DistinguishedName, DnType};
use rustls::pki_types::CertificateDer;
use ulid::Ulid;
use x509_parser::{asn1_rs::Oid, certificate::X509Certificate, x509::AttributeTypeAndValue};

use crate::TrustError;
use credentials::certificate::{expiry_seconds, malformed, parse};

/// The organizational unit in a node's certificate.
pub const NODE_ROLE: &str = "node";

/// Returns the organizational unit in a user's certificate for this role.
pub const fn unit_of(role: Role) -> &'static str {
    match role {
        Role::Viewer => "viewer",
        Role::Operator => "operator",
        Role::Admin => "admin",
    }
}

/// The attribute for a user's owner, if it differs from the user's name: `uid` of RFC 4519.
const OWNER: &[u64] = &[0, 9, 2342, 19_200_300, 100, 1, 1];

/// Returns the role for an organizational unit.
fn role_of(unit: &str) -> Option<Role> {
    [Role::Viewer, Role::Operator, Role::Admin]
        .into_iter()
        .find(|role| unit_of(*role) == unit)
}

/// The subject of a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subject {
    /// The cluster's id.
    pub cluster: String,
    /// The organizational unit: [`NODE_ROLE`] or a user's role.
    pub unit: String,
    /// The name of the node or user.
    pub name: String,
}

/// Returns a certificate's subject. `None` if a part is missing or occurs twice.
pub fn subject_of(certificate: &X509Certificate<'_>) -> Option<Subject> {
    fn only<'a>(mut values: impl Iterator<Item = &'a AttributeTypeAndValue<'a>>) -> Option<String> {
        let value = values.next()?.as_str().ok()?.to_owned();
        values.next().is_none().then_some(value)
    }
    let subject = certificate.subject();
    Some(Subject {
        cluster: only(subject.iter_organization())?,
        unit: only(subject.iter_organizational_unit())?,
        name: only(subject.iter_common_name())?,
    })
}

/// A user, as described by their certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    pub name: String,
    /// The owner of the objects that the user can access.
    pub owner: String,
    pub role: Role,
    /// The certificate's serial number.
    pub certificate: CertificateId,
    /// The time at which the certificate expires.
    pub expires_at: Millis,
}

/// Reads the user from a parsed certificate. `None` if the certificate is not a user's.
pub fn user(certificate: &X509Certificate<'_>) -> Option<User> {
    let Subject { unit, name, .. } = subject_of(certificate)?;
    let oid = Oid::from(OWNER).ok()?;
    let mut owners = certificate.subject().iter_by_oid(&oid);
    let owner = match (owners.next(), owners.next()) {
        (None, _) => name.clone(),
        (Some(owner), None) => owner.as_str().ok()?.to_owned(),
        (Some(_), Some(_)) => return None,
    };
    let serial = certificate.tbs_certificate.serial.to_bytes_be();
    let serial = Ulid::from_bytes(serial.try_into().ok()?);
    Some(User {
        name,
        owner,
        role: role_of(&unit)?,
        certificate: CertificateId(serial.0),
        expires_at: expiry_seconds(certificate)?.checked_mul(1000)?,
    })
}

/// Reads the user from a certificate in DER form.
///
/// # Errors
/// `Malformed` if the certificate is not a user's.
pub fn user_of(certificate: &CertificateDer<'_>) -> Result<User, TrustError> {
    user(&parse(certificate)?).ok_or_else(|| malformed("it is not the certificate of a user"))
}

/// Builds the subject of a certificate. `unit` is [`NODE_ROLE`] or a user's role.
pub(super) fn new_subject(cluster: Ulid, unit: &str, name: &str) -> DistinguishedName {
    let mut subject = DistinguishedName::new();
    subject.push(DnType::OrganizationName, cluster.to_string());
    subject.push(DnType::OrganizationalUnitName, unit);
    subject.push(DnType::CommonName, name);
    subject
}

/// Builds the subject of a user's certificate.
pub(super) fn new_user_subject(
    cluster: Ulid,
    role: Role,
    name: &str,
    owner: &str,
) -> DistinguishedName {
    let mut subject = new_subject(cluster, unit_of(role), name);
    if owner != name {
        subject.push(DnType::CustomDnType(OWNER.to_vec()), owner);
    }
    subject
}

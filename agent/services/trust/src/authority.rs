//! The cluster's certificate authority, which signs the certificates of nodes and users.
//!
//! The first node creates the authority. Every node has its key, so that any node can admit others. A certificate's
//! subject contains the cluster (O), the role (OU) and the name of the node or user (CN). A node's certificate also
//! contains its TLS server names.

mod subject;

use std::{path::Path, time::SystemTime};

use credentials::certificate::parse;
use domain::Role;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData, SerialNumber,
};
use ring::rand::{SecureRandom as _, SystemRandom};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use time::{Duration, OffsetDateTime};
use ulid::Ulid;

use self::subject::{new_subject, new_user_subject};
use crate::{
    TrustError,
    names::{AGENT_SERVER_NAME, node_server_name},
};

pub(crate) use credentials::certificate::spki_of;
pub use credentials::{
    certificate::{
        certificate_pem, expiry, expiry_millis, fingerprint, key_hash, load_certificate,
        load_certificates, save_certificate, valid_from,
    },
    keys::{Credentials, certificate_request},
};

pub use self::subject::{NODE_ROLE, Subject, User, subject_of, unit_of, user, user_of};

/// Lifetime of an authority's certificate, days.
const AUTHORITY_DAYS: i64 = 3_650;
/// Lifetime of a node's certificate and of the first administrator's, days.
const LEAF_DAYS: i64 = 365;

/// The content of a user's certificate that will be signed.
#[derive(Debug, Clone, Copy)]
pub struct UserCertificate<'a> {
    /// The serial number.
    pub id: Ulid,
    pub name: &'a str,
    /// The owner of the objects that the user can access.
    pub owner: &'a str,
    pub role: Role,
    pub expires_at: SystemTime,
}

/// The certificate authority of a cluster.
pub struct Authority {
    cluster: Ulid,
    certificate: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authority")
            .field("cluster", &self.cluster)
            .finish_non_exhaustive()
    }
}

impl Authority {
    /// Creates the authority of a new cluster.
    pub fn create(cluster: Ulid) -> Result<Self, TrustError> {
        let params = authority_params(cluster, "Forky Pig authority")?;
        let key = KeyPair::generate()?;
        let certificate = params.self_signed(&key)?.der().clone();
        Ok(Self {
            cluster,
            certificate,
            issuer: Issuer::new(params, key),
        })
    }

    /// Creates an authority that has expired.
    #[cfg(test)]
    pub fn create_ended(cluster: Ulid) -> Result<Self, TrustError> {
        let mut params = authority_params(cluster, "Forky Pig authority")?;
        params.not_after = OffsetDateTime::now_utc() - Duration::HOUR;
        let key = KeyPair::generate()?;
        let certificate = params.self_signed(&key)?.der().clone();
        Ok(Self {
            cluster,
            certificate,
            issuer: Issuer::new(params, key),
        })
    }

    /// Creates this authority's successor. Also returns a certificate for the successor's key that this authority
    /// signed (DER): with it, peers that trust only this authority also trust certificates of the successor.
    pub fn successor(&self) -> Result<(Self, CertificateDer<'static>), TrustError> {
        let name = format!("Forky Pig authority {}", Ulid::generate());
        let params = authority_params(self.cluster, &name)?;
        let key = KeyPair::generate()?;
        let certificate = params.self_signed(&key)?.der().clone();
        let mut cross_signed = authority_params(self.cluster, &name)?;
        cross_signed.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        cross_signed.use_authority_key_identifier_extension = true;
        let cross = cross_signed.signed_by(&key, &self.issuer)?.der().clone();
        let successor = Self {
            cluster: self.cluster,
            certificate,
            issuer: Issuer::new(params, key),
        };
        Ok((successor, cross))
    }

    /// Creates the authority from its certificate and its key (PKCS #8), both DER.
    ///
    /// # Errors
    /// `Malformed` if one of them is invalid, or if they do not belong together.
    pub fn from_der(cluster: Ulid, certificate: &[u8], key: &[u8]) -> Result<Self, TrustError> {
        let key = KeyPair::try_from(&PrivatePkcs8KeyDer::from(key))
            .map_err(|error| TrustError::malformed_authority(error.to_string()))?;
        let certificate = CertificateDer::from(certificate.to_vec());
        if spki_of(&certificate)? != key.subject_public_key_info() {
            return Err(TrustError::malformed_authority(
                "the key is not the certificate's".to_owned(),
            ));
        }
        let issuer = Issuer::from_ca_cert_der(&certificate, key)
            .map_err(|error| TrustError::malformed_authority(error.to_string()))?;
        Ok(Self {
            cluster,
            certificate,
            issuer,
        })
    }

    /// Reads the authority from PEM files.
    pub fn load(cluster: Ulid, certificate: &Path, key: &Path) -> Result<Self, TrustError> {
        let loaded = Credentials::load(certificate, key)?;
        Self::from_der(cluster, &loaded.certificate, loaded.key.secret_der()).map_err(|error| {
            TrustError::Damaged {
                path: key.to_owned(),
                problem: error.to_string(),
            }
        })
    }

    /// Writes the authority as PEM files. Only the owner can read the key.
    pub fn save(&self, certificate: &Path, key: &Path) -> Result<(), TrustError> {
        let key_der = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(self.key_der()));
        Credentials {
            certificate: self.certificate.clone(),
            key: key_der,
        }
        .save(certificate, key)
    }

    /// Returns the cluster's id.
    pub fn cluster(&self) -> Ulid {
        self.cluster
    }

    /// Returns the authority's certificate, DER.
    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// Returns the authority's private key, PKCS #8 DER. It is a secret.
    pub fn key_der(&self) -> Vec<u8> {
        self.issuer.key().serialize_der()
    }

    /// Returns true if the certificate names this authority as its issuer. Each authority of a cluster has a different
    /// name. Does not check the signature.
    pub fn has_signed(&self, certificate: &CertificateDer<'_>) -> Result<bool, TrustError> {
        let own = parse(&self.certificate)?;
        let other = parse(certificate)?;
        Ok(own.subject().as_raw() == other.issuer().as_raw())
    }

    /// Returns the SHA-256 of the authority's certificate. Join tokens contain it.
    pub fn fingerprint(&self) -> [u8; 32] {
        fingerprint(&self.certificate)
    }

    /// Creates a key and a certificate for a node.
    pub fn issue_node(&self, id: u64, name: &str) -> Result<Credentials, TrustError> {
        let key = KeyPair::generate()?;
        let certificate = self.sign_node(id, name, &key)?;
        Ok(Credentials::new(certificate, &key))
    }

    /// Creates a key and a certificate for a user.
    pub fn issue_user(&self, user: UserCertificate<'_>) -> Result<Credentials, TrustError> {
        let key = KeyPair::generate()?;
        let certificate = self.sign_user(user, &key)?;
        Ok(Credentials::new(certificate, &key))
    }

    /// Creates a key and a certificate for the first administrator. The certificate is recorded in the replicated state
    /// when the cluster is founded.
    pub fn issue_admin(&self, name: &str) -> Result<Credentials, TrustError> {
        let lifetime = std::time::Duration::from_secs(LEAF_DAYS as u64 * 24 * 3600);
        self.issue_user(UserCertificate {
            id: Ulid::generate(),
            name,
            owner: name,
            role: Role::Admin,
            expires_at: SystemTime::now() + lifetime,
        })
    }

    /// Signs a user's certificate for the public key in a certificate request: see [`Self::sign_node_request`].
    pub fn sign_user_request(
        &self,
        user: UserCertificate<'_>,
        request: &[u8],
    ) -> Result<CertificateDer<'static>, TrustError> {
        self.sign_user(user, &requested_key(request)?)
    }

    fn sign_user(
        &self,
        user: UserCertificate<'_>,
        key: &impl PublicKeyData,
    ) -> Result<CertificateDer<'static>, TrustError> {
        let subject = new_user_subject(self.cluster, user.role, user.name, user.owner);
        let mut params = leaf_params(subject, Vec::new())?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.not_after = user.expires_at.into();
        params.serial_number = Some(SerialNumber::from_slice(&user.id.to_bytes()));
        Ok(params.signed_by(key, &self.issuer)?.der().clone())
    }

    /// Signs a node's certificate for the public key in a certificate request (PKCS #10, DER). Checks the request's
    /// signature, and uses nothing else from the request.
    ///
    /// # Errors
    /// `Malformed` if the request or its signature is invalid.
    pub fn sign_node_request(
        &self,
        id: u64,
        name: &str,
        request: &[u8],
    ) -> Result<CertificateDer<'static>, TrustError> {
        self.sign_node(id, name, &requested_key(request)?)
    }

    /// Signs a new certificate for a node's existing key. It is valid whenever the node's current certificate is, so a
    /// renewal by a wrong clock does no harm.
    pub fn sign_node_again(
        &self,
        id: u64,
        name: &str,
        own: &Credentials,
    ) -> Result<CertificateDer<'static>, TrustError> {
        let mut params = self.node_params(id, name)?;
        let current = parse(&own.certificate)?.validity().clone();
        // A host without a clock starts in 1970, and peers cannot parse earlier dates.
        params.not_before = params
            .not_before
            .min(current.not_before.to_datetime())
            .max(OffsetDateTime::UNIX_EPOCH);
        params.not_after = params.not_after.max(current.not_after.to_datetime());
        let key = own.key_pair()?;
        Ok(params.signed_by(&key, &self.issuer)?.der().clone())
    }

    /// Signs a certificate for a node's existing key that expires at the given time.
    #[cfg(test)]
    pub fn sign_node_until(
        &self,
        id: u64,
        name: &str,
        own: &Credentials,
        expires_at: SystemTime,
    ) -> Result<CertificateDer<'static>, TrustError> {
        let mut params = self.node_params(id, name)?;
        params.not_after = expires_at.into();
        Ok(params
            .signed_by(&own.key_pair()?, &self.issuer)?
            .der()
            .clone())
    }

    fn sign_node(
        &self,
        id: u64,
        name: &str,
        key: &impl PublicKeyData,
    ) -> Result<CertificateDer<'static>, TrustError> {
        let params = self.node_params(id, name)?;
        Ok(params.signed_by(key, &self.issuer)?.der().clone())
    }

    fn node_params(&self, id: u64, name: &str) -> Result<CertificateParams, TrustError> {
        let names = vec![node_server_name(id), AGENT_SERVER_NAME.to_owned()];
        let mut params = leaf_params(new_subject(self.cluster, NODE_ROLE, name), names)?;
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ClientAuth,
            ExtendedKeyUsagePurpose::ServerAuth,
        ];
        Ok(params)
    }
}

fn authority_params(cluster: Ulid, name: &str) -> Result<CertificateParams, TrustError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = new_subject(cluster, "authority", name);
    // Path length 1: this authority signs its successor's certificate, and the successor signs nodes and users. Our own
    // checks ignore the path length, but other programs enforce it.
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_validity(&mut params, AUTHORITY_DAYS)?;
    Ok(params)
}

/// Returns the public key in a certificate request (PKCS #10, DER), after checking the request's signature.
fn requested_key(request: &[u8]) -> Result<impl PublicKeyData, TrustError> {
    let request = CertificateSigningRequestParams::from_der(&request.into());
    request
        .map(|request| request.public_key)
        .map_err(|error| TrustError::Malformed {
            what: "the certificate request",
            problem: error.to_string(),
        })
}

fn leaf_params(
    subject: DistinguishedName,
    names: Vec<String>,
) -> Result<CertificateParams, TrustError> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name = subject;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;
    set_validity(&mut params, LEAF_DAYS)?;
    Ok(params)
}

fn set_validity(params: &mut CertificateParams, days: i64) -> Result<(), TrustError> {
    let now = OffsetDateTime::now_utc();
    // Hosts' clocks differ: a certificate is valid from one day before its creation.
    params.not_before = now - Duration::DAY;
    params.not_after = now + Duration::days(days);
    let mut serial = [0; 16];
    SystemRandom::new()
        .fill(&mut serial)
        .map_err(|_| TrustError::NoRandomness)?;
    // The highest bit is the sign, and a serial number must be positive.
    serial[0] &= 0x7f;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    Ok(())
}

#[cfg(test)]
mod tests;

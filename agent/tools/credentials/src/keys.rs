//! A certificate with its private key, and requests for certificates.

use std::path::Path;

use rcgen::{CertificateParams, DistinguishedName, KeyPair, PublicKeyData as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, pem::PemObject as _};

use super::certificate::{load_certificate, malformed, pem, save_certificate, spki_of};
use crate::{
    TrustError,
    files::{self, Readers},
};

/// A certificate with its private key.
#[derive(Debug)]
pub struct Credentials {
    /// The certificate, DER.
    pub certificate: CertificateDer<'static>,
    /// The private key, PKCS #8 DER. `Debug` does not print it.
    pub key: PrivateKeyDer<'static>,
}

impl Clone for Credentials {
    fn clone(&self) -> Self {
        Self {
            certificate: self.certificate.clone(),
            key: self.key.clone_key(),
        }
    }
}

impl Credentials {
    pub fn new(certificate: CertificateDer<'static>, key: &KeyPair) -> Self {
        Self {
            certificate,
            key: PrivatePkcs8KeyDer::from(key.serialize_der()).into(),
        }
    }

    /// Reads a certificate and its key from PEM files.
    pub fn load(certificate: &Path, key: &Path) -> Result<Self, TrustError> {
        Ok(Self {
            certificate: load_certificate(certificate)?,
            key: load_key(key)?,
        })
    }

    /// Checks that the certificate and the key belong together.
    ///
    /// # Errors
    /// `Malformed` if they do not, or if one of them is invalid.
    pub fn check(&self) -> Result<(), TrustError> {
        if spki_of(&self.certificate)? == self.key_pair()?.subject_public_key_info() {
            return Ok(());
        }
        Err(malformed("it belongs to another key"))
    }

    pub fn key_pair(&self) -> Result<KeyPair, TrustError> {
        let key = PrivatePkcs8KeyDer::from(self.key.secret_der());
        KeyPair::try_from(&key).map_err(|error| TrustError::Malformed {
            what: "the private key",
            problem: error.to_string(),
        })
    }

    /// Writes the certificate and the key as PEM files. Only the owner can read the key.
    pub fn save(&self, certificate: &Path, key: &Path) -> Result<(), TrustError> {
        save_certificate(&self.certificate, certificate)?;
        files::write(
            key,
            pem("PRIVATE KEY", self.key.secret_der()).as_bytes(),
            Readers::Owner,
        )
    }
}

fn load_key(path: &Path) -> Result<PrivateKeyDer<'static>, TrustError> {
    PrivateKeyDer::from_pem_slice(&files::read(path)?).map_err(|error| TrustError::Damaged {
        path: path.to_owned(),
        problem: error.to_string(),
    })
}

/// Creates a key for a joining node or a user, and a certificate request for it (PKCS #10, DER).
pub fn certificate_request() -> Result<(PrivateKeyDer<'static>, Vec<u8>), TrustError> {
    let key = KeyPair::generate()?;
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    let request = params.serialize_request(&key)?.der().to_vec();
    Ok((
        PrivatePkcs8KeyDer::from(key.serialize_der()).into(),
        request,
    ))
}

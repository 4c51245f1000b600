//! Reads certificates and their files.

use std::{
    path::Path,
    time::{Duration, SystemTime},
};

use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use sha2::{Digest as _, Sha256};
use x509_parser::certificate::X509Certificate;

use crate::{
    TrustError,
    files::{self, Readers},
};

/// Returns the time at which a certificate expires.
///
/// # Errors
/// `Malformed` if the certificate is invalid.
pub fn expiry(certificate: &CertificateDer<'_>) -> Result<SystemTime, TrustError> {
    let parsed = parse(certificate)?;
    let seconds = expiry_seconds(&parsed).ok_or_else(|| malformed("it expired before 1970"))?;
    Ok(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds))
}

/// Returns the time from which a certificate is valid.
///
/// # Errors
/// `Malformed` if the certificate is invalid.
pub fn valid_from(certificate: &CertificateDer<'_>) -> Result<SystemTime, TrustError> {
    Ok(parse(certificate)?
        .validity()
        .not_before
        .to_datetime()
        .into())
}

/// Like [`expiry`], in milliseconds since the Unix epoch.
///
/// # Errors
/// See [`expiry`].
pub fn expiry_millis(certificate: &CertificateDer<'_>) -> Result<u64, TrustError> {
    let seconds = expiry_seconds(&parse(certificate)?);
    seconds
        .and_then(|seconds| seconds.checked_mul(1000))
        .ok_or_else(|| malformed("it expired before 1970"))
}

/// Returns the expiry time in seconds since the Unix epoch. `None` if it is before the epoch.
pub fn expiry_seconds(certificate: &X509Certificate<'_>) -> Option<u64> {
    u64::try_from(certificate.validity().not_after.timestamp()).ok()
}

/// Returns the SHA-256 of a certificate in DER form.
pub fn fingerprint(certificate: &CertificateDer<'_>) -> [u8; 32] {
    Sha256::digest(certificate).into()
}

/// Returns the SHA-256 of a certificate's public key (SubjectPublicKeyInfo, DER).
pub fn key_hash(certificate: &CertificateDer<'_>) -> Result<[u8; 32], TrustError> {
    Ok(Sha256::digest(spki_of(certificate)?).into())
}

/// Returns a certificate's SubjectPublicKeyInfo, DER.
pub fn spki_of(certificate: &CertificateDer<'_>) -> Result<Vec<u8>, TrustError> {
    Ok(parse(certificate)?.public_key().raw.to_vec())
}

/// Parses a certificate in DER form.
pub fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, TrustError> {
    let parsed = x509_parser::parse_x509_certificate(certificate);
    parsed
        .map(|(_, parsed)| parsed)
        .map_err(|error| malformed(error.to_string()))
}

/// Returns the error for an invalid certificate.
pub fn malformed(problem: impl Into<String>) -> TrustError {
    TrustError::Malformed {
        what: "the certificate",
        problem: problem.into(),
    }
}

/// Reads a certificate from a PEM file.
pub fn load_certificate(path: &Path) -> Result<CertificateDer<'static>, TrustError> {
    CertificateDer::from_pem_slice(&files::read(path)?).map_err(|error| TrustError::Damaged {
        path: path.to_owned(),
        problem: error.to_string(),
    })
}

/// Reads one or more certificates from a PEM file.
pub fn load_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TrustError> {
    let text = files::read(path)?;
    let all = CertificateDer::pem_slice_iter(&text).collect::<Result<Vec<_>, _>>();
    let all = all.map_err(|error| TrustError::damaged(path, error.to_string()))?;
    if all.is_empty() {
        Err(TrustError::damaged(
            path,
            "it contains no certificate".to_owned(),
        ))
    } else {
        Ok(all)
    }
}

/// Returns a certificate as PEM.
pub fn certificate_pem(certificate: &CertificateDer<'_>) -> String {
    pem("CERTIFICATE", certificate)
}

/// Writes a certificate as a PEM file.
pub fn save_certificate(certificate: &CertificateDer<'_>, path: &Path) -> Result<(), TrustError> {
    files::write(
        path,
        pem("CERTIFICATE", certificate).as_bytes(),
        Readers::Everybody,
    )
}

/// Encodes DER as PEM with this label.
pub(crate) fn pem(label: &str, der: &[u8]) -> String {
    use base64::{Engine as _, engine::general_purpose::STANDARD};
    let text = STANDARD.encode(der);
    let mut pem = format!("-----BEGIN {label}-----\n");
    for line in text.as_bytes().chunks(64) {
        pem.extend(line.iter().map(|&byte| char::from(byte)));
        pem.push('\n');
    }
    pem.push_str(&format!("-----END {label}-----\n"));
    pem
}

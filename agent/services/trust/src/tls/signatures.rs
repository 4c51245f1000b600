//! Checks the signatures in TLS 1.3 handshakes, for both sides.

use rustls::{
    DigitallySignedStruct, Error, SignatureScheme, client::danger::HandshakeSignatureValid,
    crypto::verify_tls13_signature, pki_types::CertificateDer,
};

use super::provider;

/// Always fails: TLS 1.2 is never negotiated.
pub(super) fn tls12() -> Result<HandshakeSignatureValid, Error> {
    Err(Error::General("TLS 1.2 is not supported".to_owned()))
}

/// Checks that the owner of the certificate's key made the signature.
pub(super) fn tls13(
    message: &[u8],
    cert: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let algorithms = provider().signature_verification_algorithms;
    verify_tls13_signature(message, cert, signature, &algorithms)
}

/// Returns the supported signature schemes.
pub(super) fn schemes() -> Vec<SignatureScheme> {
    provider()
        .signature_verification_algorithms
        .supported_schemes()
}

//! Verifies the signatures of certificates and handshakes, with the algorithms of rustls.

use ringpost_base::tls::crypto_provider;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::SignatureVerificationAlgorithm;
use rustls::{CertificateError, DigitallySignedStruct, Error, PeerMisbehaved, SignatureScheme};
use x509_parser::asn1_rs::{FromDer as _, Sequence};
use x509_parser::certificate::X509Certificate;

use super::Rejection;

type Algorithm = &'static dyn SignatureVerificationAlgorithm;

/// The protocol version of a handshake.
#[derive(Clone, Copy)]
pub enum Version {
    Tls12,
    Tls13,
}

/// The supported signature algorithms.
#[derive(Debug)]
pub struct Algorithms(WebPkiSupportedAlgorithms);

impl Algorithms {
    pub fn new() -> Self {
        Self(crypto_provider().signature_verification_algorithms)
    }

    /// Returns the schemes to offer to the server.
    pub fn schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }

    /// Verifies that `issuer` has signed `certificate`.
    pub fn verify_certificate(
        &self,
        certificate: &X509Certificate<'_>,
        issuer: &X509Certificate<'_>,
    ) -> Result<(), CertificateError> {
        let signed: &[u8] = certificate.tbs_certificate.as_ref();
        let (_, fields) = sequence(certificate.as_raw())?;
        let (after_signed, _) = sequence(fields)?;
        let (_, id) = sequence(after_signed)?;
        let algorithms = self.0.all.iter().copied();
        let algorithms = algorithms.filter(|algorithm| *algorithm.signature_alg_id() == *id);
        let signature = &certificate.signature_value.data;
        verify(algorithms, issuer, signed, signature)
    }

    /// Verifies the server's proof that it holds the private key of its certificate.
    pub fn verify_handshake(
        &self,
        version: Version,
        server: &X509Certificate<'_>,
        message: &[u8],
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        const UNADVERTISED: PeerMisbehaved =
            PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme;
        let mut schemes = self.0.mapping.iter();
        let entry = schemes.find(|entry| entry.0 == signed.scheme);
        let algorithms = match (version, *entry.ok_or(UNADVERTISED)?) {
            (Version::Tls12, (_, algorithms)) => algorithms,
            (
                Version::Tls13,
                (
                    SignatureScheme::RSA_PKCS1_SHA256
                    | SignatureScheme::RSA_PKCS1_SHA384
                    | SignatureScheme::RSA_PKCS1_SHA512,
                    _,
                ),
            ) => return Err(UNADVERTISED.into()),
            // TLS 1.3 allows only the first algorithm of a scheme.
            (Version::Tls13, (_, algorithms)) => &algorithms[..1],
        };
        let algorithms = algorithms.iter().copied();
        verify(algorithms, server, message, signed.signature())?;
        Ok(HandshakeSignatureValid::assertion())
    }
}

/// Verifies a signature with the algorithm that suits the signer's key.
fn verify(
    mut algorithms: impl Iterator<Item = Algorithm>,
    signer: &X509Certificate<'_>,
    message: &[u8],
    signature: &[u8],
) -> Result<(), CertificateError> {
    let key = signer.public_key();
    let (_, key_id) = sequence(sequence(key.raw)?.1)?;
    algorithms
        .find(|algorithm| *algorithm.public_key_alg_id() == *key_id)
        .ok_or(Rejection::UnsupportedAlgorithm)?
        .verify_signature(&key.subject_public_key.data, message, signature)
        .map_err(|_| CertificateError::BadSignature)
}

/// Returns what follows the DER sequence at the start of `der`, and the sequence's contents. rustls
/// identifies algorithms by these raw bytes, which the certificate parser does not keep.
fn sequence(der: &[u8]) -> Result<(&[u8], &[u8]), CertificateError> {
    let (rest, parsed) = Sequence::from_der(der).map_err(|_| CertificateError::BadEncoding)?;
    let end = der.len() - rest.len();
    Ok((rest, &der[end - parsed.content.len()..end]))
}

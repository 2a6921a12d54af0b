//! Verifies the signatures of certificates and handshakes, with the algorithms of rustls and with
//! the `p521` crate for the one curve that those lack.

use p521::ecdsa::signature::hazmat::PrehashVerifier as _;
use ring::digest;
use ringpost_base::tls::crypto_provider;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm, alg_id,
};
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
pub struct Algorithms {
    for_certificates: Vec<Algorithm>,
    /// In order of preference. TLS 1.3 allows only the first algorithm of a scheme.
    for_handshakes: Vec<(SignatureScheme, &'static [Algorithm])>,
}

impl Algorithms {
    pub fn new() -> Self {
        let rustls = crypto_provider().signature_verification_algorithms;
        let p521 = (SignatureScheme::ECDSA_NISTP521_SHA512, &P521[..1]);
        Self {
            for_certificates: [rustls.all, &P521[..]].concat(),
            for_handshakes: [rustls.mapping, &[p521][..]].concat(),
        }
    }

    /// Returns the schemes to offer to the server.
    pub fn schemes(&self) -> Vec<SignatureScheme> {
        self.for_handshakes.iter().map(|entry| entry.0).collect()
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
        let algorithms = self.for_certificates.iter().copied();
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
        let mut schemes = self.for_handshakes.iter();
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

static P521: [Algorithm; 3] = [
    &EcdsaP521(alg_id::ECDSA_SHA512, &digest::SHA512),
    &EcdsaP521(alg_id::ECDSA_SHA384, &digest::SHA384),
    &EcdsaP521(alg_id::ECDSA_SHA256, &digest::SHA256),
];

/// ECDSA on the P-521 curve, with one hash function.
#[derive(Debug)]
struct EcdsaP521(AlgorithmIdentifier, &'static digest::Algorithm);

impl SignatureVerificationAlgorithm for EcdsaP521 {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let verified = p521::ecdsa::Signature::from_der(signature).and_then(|signature| {
            let hash = digest::digest(self.1, message);
            p521::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(hash.as_ref(), &signature)
        });
        verified.map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::ECDSA_P521
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.0
    }
}

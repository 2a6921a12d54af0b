//! Verifies the database server's certificate against `--postgres-ca`, by libpq's rules.
//!
//! The verifier in rustls follows the rules of the public web, and rejects much that is common in
//! a private database: X.509 v1, a server certificate that is marked as a CA, and a name that is
//! only in the subject. The recipes in the PostgreSQL manual produce all three.

mod chain;
mod names;
mod signature;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use ringpost_base::tls::{certificate_reason, certificates};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, OtherError, SignatureScheme};
use x509_parser::certificate::X509Certificate;

use self::signature::{Algorithms, Version};

/// When the certificate must match the host name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NameCheck {
    /// `verify-full`.
    Always,
    /// `verify-ca`.
    Never,
    /// `prefer` and `require`: unless the server's own certificate is in the file.
    UnlessPinned,
}

/// A reason to reject a certificate that [`CertificateError`] cannot explain.
#[derive(Debug, thiserror::Error)]
enum Rejection {
    #[error("has an issuer that is not a CA")]
    NotACa,
    #[error("has a longer chain than its CA allows")]
    PathTooLong,
    #[error("violates the name constraints of its CA")]
    NameConstraintViolation,
    #[error("uses an unsupported algorithm; sign it with RSA or ECDSA, and SHA-256")]
    UnsupportedAlgorithm,
}

impl From<Rejection> for CertificateError {
    fn from(rejection: Rejection) -> Self {
        Self::Other(OtherError(Arc::new(rejection)))
    }
}

/// Explains why the server's certificate was rejected.
pub(super) fn reason(error: &CertificateError) -> String {
    match error {
        CertificateError::Other(OtherError(cause)) if cause.is::<Rejection>() => {
            format!("its certificate {cause}")
        }
        _ => certificate_reason(error, "--postgres-ca"),
    }
}

/// Verifies servers against the certificates in one file.
#[derive(Debug)]
pub(super) struct Verifier {
    trusted: Vec<CertificateDer<'static>>,
    name_check: NameCheck,
    algorithms: Algorithms,
}

impl Verifier {
    /// Creates a verifier from PEM certificates. Errors never include their contents.
    pub fn new(pem: &[u8], name_check: NameCheck) -> Result<Self, &'static str> {
        let trusted = certificates(pem)?;
        parse_all(&trusted).map_err(|_| "it has an invalid certificate")?;
        Ok(Self {
            trusted,
            name_check,
            algorithms: Algorithms::new(),
        })
    }
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, CertificateError> {
    match x509_parser::parse_x509_certificate(der) {
        Ok(([], certificate)) => Ok(certificate),
        _ => Err(CertificateError::BadEncoding),
    }
}

fn parse_all<'a>(
    all: &'a [CertificateDer<'_>],
) -> Result<Vec<X509Certificate<'a>>, CertificateError> {
    all.iter().map(|der| parse(der)).collect()
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let server = parse(presented)?;
        let (trusted, intermediates) = (parse_all(&self.trusted)?, parse_all(intermediates)?);
        let chain = chain::verify(&server, &intermediates, &trusted, &self.algorithms, now)?;
        let is_pinned = chain.len() == 1;
        match self.name_check {
            NameCheck::Never => {}
            NameCheck::UnlessPinned if is_pinned => {}
            NameCheck::Always | NameCheck::UnlessPinned => names::check_host(&server, host)?,
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.algorithms
            .verify_handshake(Version::Tls12, &parse(presented)?, message, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.algorithms
            .verify_handshake(Version::Tls13, &parse(presented)?, message, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.schemes()
    }
}

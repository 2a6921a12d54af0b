//! Certificate verification for the database server, which must present either one of the pinned
//! certificates or a chain that leads to one.
//!
//! Pinning supports the self-signed certificate from the PostgreSQL manual. The manual's
//! `openssl req -x509` command marks the certificate as a CA, and puts the host name only in the
//! subject. libpq accepts such a server certificate, but webpki rejects it.

use std::sync::Arc;

use ringpost_base::tls::{certificates, crypto_provider};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use x509_parser::certificate::X509Certificate;
use x509_parser::time::ASN1Time;

/// Verifies servers against the certificates in one file.
#[derive(Debug)]
pub(super) struct PinningVerifier {
    pinned: Vec<CertificateDer<'static>>,
    /// Whether a pinned certificate must match the host name. A certificate that is verified by its
    /// chain always must.
    checks_name: bool,
    chain_verifier: Arc<WebPkiServerVerifier>,
}

impl PinningVerifier {
    /// Creates a verifier from PEM certificates. Errors never include their contents.
    pub fn new(pem: &[u8], checks_name: bool) -> Result<Self, &'static str> {
        let pinned = certificates(pem)?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(pinned.iter().cloned());
        let provider = crypto_provider();
        let chain_verifier =
            WebPkiServerVerifier::builder_with_provider(roots.into(), provider).build();
        Ok(Self {
            pinned,
            checks_name,
            chain_verifier: chain_verifier.map_err(|_| "it has no valid certificate")?,
        })
    }
}

fn check_time(certificate: &X509Certificate<'_>, time: UnixTime) -> Result<(), CertificateError> {
    let unix = |time: ASN1Time| {
        let seconds = time.timestamp().try_into().unwrap_or_default();
        UnixTime::since_unix_epoch(std::time::Duration::from_secs(seconds))
    };
    let validity = certificate.validity();
    let not_before = unix(validity.not_before);
    let not_after = unix(validity.not_after);
    if time < not_before {
        Err(CertificateError::NotValidYetContext { time, not_before })
    } else if time > not_after {
        Err(CertificateError::ExpiredContext { time, not_after })
    } else {
        Ok(())
    }
}

/// Checks the host name of a certificate that has no subject alternative names. As in libpq, `*`
/// matches the first label.
fn check_subject(
    certificate: &X509Certificate<'_>,
    host: &ServerName<'_>,
) -> Result<(), CertificateError> {
    let common_name = certificate.subject().iter_common_name().next();
    let common_name = common_name.and_then(|name| name.as_str().ok());
    let text = host.to_str();
    let wildcard = text.split_once('.').map(|(_, rest)| format!("*.{rest}"));
    let mut forms = std::iter::once(&*text).chain(wildcard.as_deref());
    if common_name.is_some_and(|name| forms.any(|form| form.eq_ignore_ascii_case(name))) {
        return Ok(());
    }
    Err(CertificateError::NotValidForNameContext {
        expected: host.to_owned(),
        presented: common_name.into_iter().map(str::to_owned).collect(),
    })
}

impl ServerCertVerifier for PinningVerifier {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if !self.pinned.iter().any(|pinned| pinned == presented) {
            return self.chain_verifier.verify_server_cert(
                presented,
                intermediates,
                host,
                ocsp,
                now,
            );
        }
        // The certificate is pinned, so it needs no chain. We still check its dates and, if
        // required, its name.
        let (_, certificate) = x509_parser::parse_x509_certificate(presented)
            .map_err(|_| CertificateError::BadEncoding)?;
        check_time(&certificate, now)?;
        if self.checks_name {
            match certificate.subject_alternative_name() {
                Ok(None) => check_subject(&certificate, host)?,
                _ => verify_server_name(&ParsedCertificate::try_from(presented)?, host)?,
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    // The server must still prove that it holds the certificate's private key.
    fn verify_tls12_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain_verifier
            .verify_tls12_signature(message, presented, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain_verifier
            .verify_tls13_signature(message, presented, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain_verifier.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, Certificate, CertificateParams, DnType, IsCa, KeyPair};

    use super::*;

    /// Returns a self-signed certificate that is marked as a CA.
    fn self_signed(subject: &str, alternative: &[&str], last_year: i32) -> Certificate {
        let names: Vec<_> = alternative.iter().map(|name| (*name).to_owned()).collect();
        let mut parameters = CertificateParams::new(names).unwrap();
        parameters
            .distinguished_name
            .push(DnType::CommonName, subject);
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        parameters.not_after = rcgen::date_time_ymd(last_year, 1, 1);
        parameters
            .self_signed(&KeyPair::generate().unwrap())
            .unwrap()
    }

    fn trusts(pinned: &Certificate, presented: &Certificate, checks_name: bool) -> bool {
        let verifier = PinningVerifier::new(pinned.pem().as_bytes(), checks_name).unwrap();
        let host = ServerName::try_from("db.example").unwrap();
        verifier
            .verify_server_cert(presented.der(), &[], &host, &[], UnixTime::now())
            .is_ok()
    }

    #[test]
    fn a_pinned_certificate_must_match_the_host_only_with_verify_full() {
        for (subject, alternative, is_named) in [
            ("other", ["db.example"].as_slice(), true),
            ("DB.example", &[], true),
            ("*.example", &[], true),
            ("localhost", &[], false),
            ("db.example", &["other.example"], false),
        ] {
            let own = self_signed(subject, alternative, 2999);
            assert_eq!(trusts(&own, &own, true), is_named, "{subject}");
            assert!(trusts(&own, &own, false), "{subject}");
        }
    }

    #[test]
    fn rejects_expired_and_unpinned_certificates() {
        let [own, other, expired] =
            [2999, 2999, 2001].map(|year| self_signed("db.example", &["db.example"], year));
        assert!(!trusts(&own, &other, false));
        assert!(!trusts(&expired, &expired, false));
    }
}

//! Finds a valid chain from the server's certificate to a trusted one, with the checks that OpenSSL
//! applies for libpq (RFC 5280, section 6.1, without policies and revocation).

use std::time::Duration;

use rustls::CertificateError;
use rustls::pki_types::UnixTime;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;
use x509_parser::time::ASN1Time;
use x509_parser::x509::X509Version;

use super::Rejection;
use super::names::{is_same_name, satisfies};
use super::signature::Algorithms;

/// How many possible issuers to try, which bounds the work that a server can cause, and ends a
/// cycle. webpki has the same limit on signatures.
const ISSUERS_MAX: usize = 100;

/// Returns a chain that starts with `server`, and ends with any of the `trusted` certificates.
pub fn verify<'a>(
    server: &'a X509Certificate<'a>,
    intermediates: &'a [X509Certificate<'a>],
    trusted: &'a [X509Certificate<'a>],
    algorithms: &'a Algorithms,
    now: UnixTime,
) -> Result<Vec<&'a X509Certificate<'a>>, CertificateError> {
    check_certificate(server, now)?;
    check_server_usage(server)?;
    let mut search = Search {
        intermediates,
        trusted,
        algorithms,
        now,
        chain: vec![server],
        issuers_left: ISSUERS_MAX,
    };
    search.complete(server)?;
    Ok(search.chain)
}

/// A depth-first search, because a CA that was renewed or cross-signed has several certificates.
struct Search<'a> {
    intermediates: &'a [X509Certificate<'a>],
    trusted: &'a [X509Certificate<'a>],
    algorithms: &'a Algorithms,
    now: UnixTime,
    /// The server's certificate, and the issuers that have been verified so far.
    chain: Vec<&'a X509Certificate<'a>>,
    issuers_left: usize,
}

impl<'a> Search<'a> {
    /// Extends the chain, which ends with `last`, until it ends with a trusted certificate.
    fn complete(&mut self, last: &'a X509Certificate<'a>) -> Result<(), CertificateError> {
        if self.is_trusted(last) {
            return Ok(());
        }
        let mut error = CertificateError::UnknownIssuer;
        let (trusted, intermediates) = (self.trusted, self.intermediates);
        for issuer in trusted.iter().chain(intermediates) {
            let is_used = self.chain.iter().any(|it| it.as_raw() == issuer.as_raw());
            if is_used || self.issuers_left == 0 || !is_same_name(last.issuer(), issuer.subject()) {
                continue;
            }
            self.issuers_left -= 1;
            let length = self.chain.len();
            let completed = self.check_issuer(last, issuer).and_then(|()| {
                self.chain.push(issuer);
                self.complete(issuer)
            });
            match completed {
                Ok(()) => return Ok(()),
                // These only mean that this was the wrong way, so keep a more specific error.
                Err(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {}
                Err(specific) => error = specific,
            }
            self.chain.truncate(length);
        }
        Err(error)
    }

    fn is_trusted(&self, certificate: &X509Certificate<'_>) -> bool {
        let mut trusted = self.trusted.iter();
        trusted.any(|trusted| trusted.as_raw() == certificate.as_raw())
    }

    /// Checks that `issuer` has signed `last`, and may vouch for the whole chain.
    fn check_issuer(
        &self,
        last: &X509Certificate<'_>,
        issuer: &X509Certificate<'_>,
    ) -> Result<(), CertificateError> {
        self.algorithms.verify_certificate(last, issuer)?;
        check_certificate(issuer, self.now)?;
        let malformed = |_| CertificateError::BadEncoding;
        let basic = issuer.basic_constraints().map_err(malformed)?;
        let usage = issuer.key_usage().map_err(malformed)?;
        let is_ca = if let Some(basic) = &basic {
            basic.value.ca
        } else {
            // An old root has no basic constraints.
            let is_v1_root = issuer.version() == X509Version::V1 && is_self_issued(issuer);
            self.is_trusted(issuer) && (is_v1_root || usage.is_some())
        };
        if !is_ca || usage.is_some_and(|usage| !usage.value.key_cert_sign()) {
            return Err(Rejection::NotACa.into());
        }
        // A CA that certifies its own new key is exempt from both constraints.
        let below = self.chain[1..].iter().filter(|it| !is_self_issued(it));
        let length_max = basic.and_then(|basic| basic.value.path_len_constraint);
        if length_max.is_some_and(|max| below.clone().count() > max as usize) {
            return Err(Rejection::PathTooLong.into());
        }
        if let Some(constraints) = issuer.name_constraints().map_err(malformed)? {
            let mut below = below;
            if !satisfies(self.chain[0], constraints.value, true)
                || !below.all(|ca| satisfies(ca, constraints.value, false))
            {
                return Err(Rejection::NameConstraintViolation.into());
            }
        }
        Ok(())
    }
}

fn is_self_issued(certificate: &X509Certificate<'_>) -> bool {
    is_same_name(certificate.issuer(), certificate.subject())
}

/// Applies the checks that every certificate in a chain must pass.
fn check_certificate(
    certificate: &X509Certificate<'_>,
    time: UnixTime,
) -> Result<(), CertificateError> {
    let unix = |time: ASN1Time| {
        let seconds = time.timestamp().try_into().unwrap_or_default();
        UnixTime::since_unix_epoch(Duration::from_secs(seconds))
    };
    let not_before = unix(certificate.validity().not_before);
    let not_after = unix(certificate.validity().not_after);
    if time < not_before {
        return Err(CertificateError::NotValidYetContext { time, not_before });
    } else if time > not_after {
        return Err(CertificateError::ExpiredContext { time, not_after });
    }
    // These fail for an extension that is malformed or repeated.
    let malformed = |_| CertificateError::BadEncoding;
    certificate.subject_alternative_name().map_err(malformed)?;
    certificate.key_usage().map_err(malformed)?;
    let purposes = certificate.extended_key_usage().map_err(malformed)?;
    if purposes.is_some_and(|purposes| !purposes.value.server_auth) {
        return Err(CertificateError::InvalidPurpose);
    }
    let mut critical = certificate.extensions().iter().filter(|it| it.critical);
    if critical.all(|extension| may_be_critical(extension.parsed_extension())) {
        Ok(())
    } else {
        Err(CertificateError::UnhandledCriticalExtension)
    }
}

/// Returns whether an extension is one that is checked here, or one that libpq ignores as well.
fn may_be_critical(extension: &ParsedExtension<'_>) -> bool {
    matches!(
        extension,
        ParsedExtension::BasicConstraints(_)
            | ParsedExtension::KeyUsage(_)
            | ParsedExtension::ExtendedKeyUsage(_)
            | ParsedExtension::NSCertType(_)
            | ParsedExtension::SubjectAlternativeName(_)
            | ParsedExtension::NameConstraints(_)
            | ParsedExtension::CertificatePolicies(_)
            | ParsedExtension::PolicyConstraints(_)
            | ParsedExtension::PolicyMappings(_)
            | ParsedExtension::InhibitAnyPolicy(_)
            | ParsedExtension::CRLDistributionPoints(_)
    )
}

/// Checks that the certificate's key may be used by a TLS server.
fn check_server_usage(server: &X509Certificate<'_>) -> Result<(), CertificateError> {
    let mut extensions = server.extensions().iter();
    let is_allowed = extensions.all(|extension| match extension.parsed_extension() {
        ParsedExtension::KeyUsage(usage) => {
            usage.digital_signature() || usage.key_encipherment() || usage.key_agreement()
        }
        ParsedExtension::NSCertType(kind) => kind.ssl_server(),
        _ => true,
    });
    is_allowed
        .then_some(())
        .ok_or(CertificateError::InvalidPurpose)
}

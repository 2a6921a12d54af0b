//! Finds certificates of this node that can be loaded, but that no client or peer would accept.
//!
//! Such a certificate does not prevent a start, because the node can load a renewed one while it runs.

use std::path::Path;

use ringpost_base::config::{Config, ConfigError, read_file};
use ringpost_base::tls::certificates;
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::{EndEntityCert, Error, KeyUsage};

/// Refuses a certificate outside of its validity period, and a `--peer-cert` that `--peer-ca` does not verify. Ignores
/// files that cannot be loaded, which [`super::Trust::load`] refuses.
pub(crate) fn check_certificates(config: &Config) -> Result<(), ConfigError> {
    for (key, path, ca) in [
        ("tls-cert", &config.tls_cert, None),
        ("admin-tls-cert", &config.admin_tls_cert, None),
        ("peer-cert", &config.peers.cert, config.peers.ca.as_ref()),
    ] {
        let Some(path) = path else { continue };
        let (chain, roots) = (read(path), ca.map(|ca| read(ca)).unwrap_or_default());
        let roots = roots.iter().map(webpki::anchor_from_trusted_cert);
        let roots: Vec<_> = roots.flatten().collect();
        let reason = match verify(&chain, &roots) {
            Err(Error::CertExpired { .. }) => "it has expired; renew it".to_owned(),
            Err(Error::CertNotValidYet { .. }) => {
                "it is not valid yet; compare the clocks".to_owned()
            }
            Err(error) if !roots.is_empty() => {
                format!("nodes with this --peer-ca would refuse it ({error})")
            }
            // Only clients know which CAs they trust.
            _ => continue,
        };
        return Err(ConfigError::new(key, path.display(), reason));
    }
    Ok(())
}

fn read(path: &Path) -> Vec<CertificateDer<'static>> {
    let pem = read_file(path, 1024 * 1024).unwrap_or_default();
    certificates(&pem).unwrap_or_default()
}

/// Verifies a chain for both ends of a connection. The validity period is checked first, also without roots.
fn verify(chain: &[CertificateDer<'_>], roots: &[TrustAnchor<'_>]) -> Result<(), Error> {
    let Some((first, rest)) = chain.split_first() else {
        return Ok(());
    };
    let first = EndEntityCert::try_from(first)?;
    let algorithms = rustls::crypto::ring::default_provider().signature_verification_algorithms;
    for usage in [KeyUsage::server_auth(), KeyUsage::client_auth()] {
        first.verify_for_usage(
            algorithms.all,
            roots,
            rest,
            UnixTime::now(),
            usage,
            None,
            None,
        )?;
    }
    Ok(())
}

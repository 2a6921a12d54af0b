//! Detects node certificates that load successfully, but that no client or peer would accept.
//!
//! Such a certificate does not prevent startup, because the node can load a renewed one while it is
//! running.

use std::path::Path;

use ringpost_base::config::{ConfigError, NodeConfig, read_file};
use ringpost_base::tls::{certificates, crypto_provider};
use ringpost_base::util::key_file;
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::{EndEntityCert, Error, KeyUsage};

/// Fails if a certificate is outside its validity period, or if `--peer-cert` does not chain to
/// `--peer-ca`. Files that cannot be read are ignored here, because loading them fails at
/// startup.
pub fn check_certificates(config: &NodeConfig) -> Result<(), ConfigError> {
    for (key, path, ca) in [
        ("tls-cert", &config.tls_cert, None),
        ("admin-tls-cert", &config.admin_tls_cert, None),
        ("peer-cert", &config.peers.cert, config.peers.ca.as_ref()),
    ] {
        let Some(path) = path else { continue };
        let chain = read(path);
        let roots = ca.map_or_default(|ca| read(ca));
        let roots = roots.iter().map(webpki::anchor_from_trusted_cert);
        let roots: Vec<_> = roots.flatten().collect();
        let reason = match verify(&chain, &roots) {
            Err(Error::CertExpired { .. }) => "it has expired; renew it".to_owned(),
            Err(Error::CertNotValidYet { .. }) => {
                "it is not valid yet; check the system clock".to_owned()
            }
            Err(error) if !roots.is_empty() => {
                format!("nodes with this --peer-ca would reject it ({error})")
            }
            // Without roots, nothing else can be checked. Only clients know which CAs they trust.
            _ => continue,
        };
        return Err(ConfigError::new(key, path.display(), reason));
    }
    Ok(())
}

fn read(path: &Path) -> Vec<CertificateDer<'static>> {
    let pem = read_file(path, key_file::BYTES_MAX).unwrap_or_default();
    certificates(&pem).unwrap_or_default()
}

/// Verifies a chain for both server and client use. The validity period is checked first, even if
/// `roots` is empty.
fn verify(chain: &[CertificateDer<'_>], roots: &[TrustAnchor<'_>]) -> Result<(), Error> {
    let Some((leaf, intermediates)) = chain.split_first() else {
        return Ok(());
    };
    let leaf = EndEntityCert::try_from(leaf)?;
    let algorithms = crypto_provider().signature_verification_algorithms;
    for usage in [KeyUsage::server_auth(), KeyUsage::client_auth()] {
        leaf.verify_for_usage(
            algorithms.all,
            roots,
            intermediates,
            UnixTime::now(),
            usage,
            None,
            None,
        )?;
    }
    Ok(())
}

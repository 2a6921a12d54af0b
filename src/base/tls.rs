//! TLS helpers shared by the server and the Rust client: root certificates, PEM parsing, and
//! human-readable explanations of handshake failures.

use std::fmt;
use std::io::{self, IoSlice, Write as _};
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};

use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{CertificateError, ClientConfig, OtherError, RootCertStore};
use tokio::io::AsyncWrite;
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;
use tokio_util::either::Either;

use crate::util::key_file;

/// A TCP connection, either plaintext (`Left`) or TLS (`Right`).
pub type Socket = Either<TcpStream, Box<TlsStream<TcpStream>>>;

/// Performs a vectored write. Small writes are first copied into one buffer, because `send` is
/// cheaper than `writev`.
pub fn poll_write_parts(
    socket: &mut (impl AsyncWrite + Unpin),
    cx: &mut Context<'_>,
    parts: &[IoSlice<'_>],
) -> Poll<io::Result<usize>> {
    const JOINED_BYTES_MAX: usize = 512;
    if let [only] = parts {
        return Pin::new(socket).poll_write(cx, only);
    } else if parts.iter().map(|part| part.len()).sum::<usize>() > JOINED_BYTES_MAX {
        return Pin::new(socket).poll_write_vectored(cx, parts);
    }
    let mut joined = [0; JOINED_BYTES_MAX];
    let size = (&mut joined[..]).write_vectored(parts)?;
    Pin::new(socket).poll_write(cx, &joined[..size])
}

/// Caller-specific hints to include when explaining a failed TLS handshake.
pub struct Advice {
    /// The flag that sets the root certificates, such as `--ca`.
    pub ca: &'static str,
    /// The URL schemes to suggest if the server does not use TLS.
    pub plain: &'static str,
}

/// The root certificates that a TLS client trusts.
#[derive(Clone, Default)]
pub struct RootCertificates(Option<Arc<ClientConfig>>);

/// The error returned when PEM data contains no valid root certificates.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid root certificates: {0}")]
pub struct InvalidCertificates(String);

impl RootCertificates {
    /// Trusts the system's root certificates, which are loaded on first use.
    pub fn system() -> Self {
        Self(None)
    }

    /// Trusts only the root certificates in `pem`.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidCertificates`] if `pem` contains no certificates, or an invalid one.
    pub fn from_pem(pem: &[u8]) -> Result<Self, InvalidCertificates> {
        let invalid = |error: &dyn fmt::Display| InvalidCertificates(error.to_string());
        let mut roots = RootCertStore::empty();
        for certificate in certificates(pem).map_err(|error| invalid(&error))? {
            roots.add(certificate).map_err(|error| invalid(&error))?;
        }
        let config =
            client_config(roots).map_err(|error| InvalidCertificates(error.to_string()))?;
        Ok(Self(Some(config)))
    }

    /// Returns a TLS client configuration that trusts these roots, loading the system's if
    /// necessary.
    pub fn config(&self) -> Result<Arc<ClientConfig>, SystemRootsError> {
        match &self.0 {
            Some(config) => Ok(Arc::clone(config)),
            None => SYSTEM.clone(),
        }
    }
}

/// Parses one or more certificates from PEM. Errors never quote the input, which may also contain a
/// private key.
pub fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, &'static str> {
    let pem = pem_text(pem);
    match CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ => Err("it has no certificate in PEM format"),
    }
}

/// Parses the first private key from PEM. Errors never quote the input.
pub fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, &'static str> {
    PrivateKeyDer::from_pem_slice(pem_text(pem).as_bytes())
        .map_err(|_| "it has no private key in PEM format")
}

/// Starts each block on its own line. Otherwise, the parser silently skips a block that was
/// appended to a file without a final newline.
fn pem_text(file: &[u8]) -> String {
    key_file::document(file).replace("----------BEGIN ", "-----\n-----BEGIN ")
}

/// An error loading the system's root certificates.
#[derive(Debug, Clone, thiserror::Error)]
pub enum SystemRootsError {
    /// No certificates were found. Contains the first error encountered while searching.
    #[error("the system's root certificates: {0}")]
    Missing(String),
    #[error(transparent)]
    Tls(#[from] rustls::Error),
}

/// The configuration for the system's root certificates. It is cached because loading it can
/// involve reading a hundred files.
static SYSTEM: LazyLock<Result<Arc<ClientConfig>, SystemRootsError>> = LazyLock::new(|| {
    let found = rustls_native_certs::load_native_certs();
    let mut roots = RootCertStore::empty();
    let (added, _) = roots.add_parsable_certificates(found.certs);
    if added == 0 {
        let cause = found.errors.first().map(ToString::to_string);
        let cause = cause.unwrap_or_else(|| "there are none".to_owned());
        return Err(SystemRootsError::Missing(cause));
    }
    Ok(client_config(roots)?)
});

/// Explains why a TLS handshake failed, with advice for common mistakes.
pub fn reason(error: &io::Error, advice: &Advice) -> String {
    let Advice { ca, plain } = advice;
    let inner = error.get_ref();
    match inner.and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        // A server without TLS responds in plaintext, which does not parse as a TLS record.
        Some(rustls::Error::InvalidMessage(_)) => {
            format!("there is no TLS on this port; use {plain}")
        }
        Some(rustls::Error::InvalidCertificate(cause)) => certificate_reason(cause, ca),
        _ if error.kind() == io::ErrorKind::UnexpectedEof => {
            format!("it ended the TLS handshake; if there is no TLS on this port, use {plain}")
        }
        _ => format!("TLS: {error}"),
    }
}

/// Explains why a server's certificate was rejected. `ca` is the flag that sets the root
/// certificates.
pub fn certificate_reason(error: &CertificateError, ca: &str) -> String {
    match error {
        // A bad signature usually means a different CA with the same name.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => format!(
            "its certificate is not signed by a trusted CA; set {ca} to its root certificate"
        ),
        CertificateError::NotValidForNameContext {
            expected,
            presented,
        } => {
            let expected = expected.to_str();
            let names = names(presented);
            format!("its certificate is not for {expected}, but for {names}")
        }
        CertificateError::ExpiredContext { time, not_after } => {
            let seconds = time.as_secs().saturating_sub(not_after.as_secs());
            let ago = match seconds / (24 * 60 * 60) {
                0 => "less than a day".to_owned(),
                1 => "1 day".to_owned(),
                days => format!("{days} days"),
            };
            format!("its certificate expired {ago} ago; renew it")
        }
        CertificateError::Other(OtherError(cause))
            if cause.downcast_ref() == Some(&webpki::Error::CaUsedAsEndEntity) =>
        {
            "its certificate is a CA certificate; it needs one with basicConstraints=CA:FALSE"
                .to_owned()
        }
        _ => format!("its certificate is not accepted ({error})"),
    }
}

/// Formats a certificate's names without the `DnsName("a.example")` wrapping that rustls adds.
///
/// The names are controlled by the server and end up in logs, so the result is truncated and
/// limited to printable ASCII.
fn names(presented: &[String]) -> String {
    const CHARS_MAX: usize = 100;
    if presented.is_empty() {
        return "no name".to_owned();
    }
    let names = presented.join(", ").replace(['"', ')'], "");
    let names = names.replace("DnsName(", "").replace("IpAddress(", "");
    let visible = names.chars().filter(|char| matches!(char, ' '..='~'));
    visible.take(CHARS_MAX).collect()
}

impl PartialEq for RootCertificates {
    /// Compares by identity, not by contents.
    fn eq(&self, other: &Self) -> bool {
        self.0.as_ref().map(Arc::as_ptr) == other.0.as_ref().map(Arc::as_ptr)
    }
}

impl Eq for RootCertificates {}

impl fmt::Debug for RootCertificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let which = if self.0.is_some() { "given" } else { "system" };
        write!(f, "RootCertificates({which})")
    }
}

/// Returns the cryptography for all TLS connections. It is not installed as the process-wide
/// default, which belongs to the application that embeds Ringpost.
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

/// Builds an HTTP/1.1 client configuration that trusts `roots`.
pub fn client_config(roots: RootCertStore) -> Result<Arc<ClientConfig>, rustls::Error> {
    let config = ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])?;
    let mut config = config.with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rustls::pki_types::UnixTime;
    use rustls::{Error, InvalidMessage};

    use super::*;

    const ADVICE: Advice = Advice {
        ca: "--ca",
        plain: "ws:// or http://",
    };

    #[test]
    fn every_certificate_of_concatenated_files_is_read() {
        let block = |data| {
            format!("\u{feff}-----BEGIN CERTIFICATE-----\r\n{data}\r\n-----END CERTIFICATE-----")
        };
        let file = block("AQ==") + &block("Ag==");
        let found = certificates(file.as_bytes()).unwrap();
        assert_eq!(found, [vec![1_u8], vec![2]].map(CertificateDer::from));
    }

    #[test]
    fn explains_common_handshake_errors() {
        let ca = OtherError(Arc::new(webpki::Error::CaUsedAsEndEntity));
        let at = |days: u64| UnixTime::since_unix_epoch(Duration::from_secs(days * 86_400));
        for (error, advice) in [
            (
                Error::InvalidMessage(InvalidMessage::InvalidContentType),
                "use ws:// or http://",
            ),
            (CertificateError::UnknownIssuer.into(), "set --ca"),
            (CertificateError::BadSignature.into(), "set --ca"),
            (CertificateError::Other(ca).into(), "CA:FALSE"),
            (
                CertificateError::NotValidForNameContext {
                    expected: rustls::pki_types::ServerName::try_from("hooks.example").unwrap(),
                    presented: vec![
                        "DnsName(\"a.example\")".to_owned(),
                        "IpAddress(10.0.0.1)".to_owned(),
                    ],
                }
                .into(),
                "not for hooks.example, but for a.example, 10.0.0.1",
            ),
            (
                CertificateError::ExpiredContext {
                    time: at(12),
                    not_after: at(10),
                }
                .into(),
                "expired 2 days ago",
            ),
            (
                CertificateError::NotValidYetContext {
                    time: at(10),
                    not_before: at(11),
                }
                .into(),
                "not valid yet",
            ),
        ] {
            let explanation = reason(&io::Error::new(io::ErrorKind::InvalidData, error), &ADVICE);
            assert!(explanation.contains(advice), "{explanation}");
        }
        let ended = reason(&io::ErrorKind::UnexpectedEof.into(), &ADVICE);
        assert!(ended.contains("use ws:// or http://"), "{ended}");
    }
}

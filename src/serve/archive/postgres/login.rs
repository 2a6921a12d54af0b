//! The PostgreSQL connection URL, and the certificates used to verify the server.

use std::error::Error as _;
use std::sync::Arc;

use ringpost_base::config::ConfigError;
use ringpost_base::tls::{RootCertificates, client_config};
use ringpost_base::util::key_file;
use ringpost_common::config::PostgresConfig;
use ringpost_net::credentials::files::{Files, Reloadable};
use rustls::{ClientConfig, RootCertStore};
use tokio_postgres::config::SslMode;

use super::hosts::{Host, Hosts};
use super::tls::{NameCheck, Verifier};

/// Everything needed to connect to the database.
pub struct PostgresLogin {
    pub(super) hosts: Arc<Hosts>,
}

/// The parsed contents of `--postgres-url-file`.
struct Url {
    config: tokio_postgres::Config,
    hosts: Vec<Host>,
    name_check: NameCheck,
}

/// An invalid database URL. The messages never include the URL, because it contains a password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum UrlError {
    #[error(
        "it must contain one URL, such as postgres://user:password@host:5432/name?sslmode=require"
    )]
    Malformed,
    #[error("its sslmode must be disable, prefer, require, verify-ca or verify-full")]
    SslMode,
    #[error(
        "it has an unknown parameter, such as sslrootcert (use --postgres-ca) or schema (set the user's search_path)"
    )]
    UnknownParameter,
    #[error("its target_session_attrs must be any, read-write or primary")]
    SessionAttributes,
    #[error("it must have one port for all hosts or one for each, and a hostaddr for each or none")]
    UnevenLists,
}

impl PostgresLogin {
    /// Loads the URL and CA files. Returns `None` if `--postgres-url-file` is not set.
    pub fn load(
        settings: &PostgresConfig,
        files: &mut Files,
    ) -> Result<Option<Arc<Reloadable<Self>>>, ConfigError> {
        let Some(url) = &settings.url_file else {
            return Ok(None);
        };
        let ca = settings.ca.iter().map(|path| ("postgres-ca", path));
        let paths = [("postgres-url-file", url)].into_iter().chain(ca);
        let login = files.load(paths, |files| {
            let url = files[0].parse(key_file::secret)?;
            let url = files[0].parse(|_| parse_url(&url.text))?;
            // The second file, if there is one, is `--postgres-ca`.
            let verifier = files
                .get(1)
                .map(|file| file.parse(|pem| Verifier::new(pem, url.name_check)));
            let verifier = verifier.transpose()?;
            let tls = (url.config.get_ssl_mode() != SslMode::Disable).then(|| tls(verifier));
            let hosts = Hosts::new(url.config, url.hosts, tls.transpose()?);
            Ok(Self { hosts })
        });
        login.map(Some)
    }

    /// Creates a login without TLS.
    #[cfg(test)]
    pub(crate) fn plain(url: &str) -> Self {
        let url = parse_url(url).expect("a valid URL");
        let hosts = Hosts::new(url.config, url.hosts, None);
        Self { hosts }
    }
}

/// Without a verifier, this trusts the system's roots, and checks the name in every mode, because
/// anyone can get a certificate from a public CA.
fn tls(verifier: Option<Verifier>) -> Result<ClientConfig, ConfigError> {
    let invalid = |reason: String| ConfigError::new("postgres-ca", "", reason);
    let config = match verifier {
        Some(_) => {
            client_config(RootCertStore::empty()).map_err(|error| invalid(error.to_string()))
        }
        None => RootCertificates::system().config().map_err(|error| {
            invalid(format!(
                "{error}; specify a file, or set sslmode=disable in the URL"
            ))
        }),
    };
    let mut config = Arc::unwrap_or_clone(config?);
    if let Some(verifier) = verifier {
        config
            .dangerous()
            .set_certificate_verifier(Arc::new(verifier));
    }
    // PostgreSQL 17 and later reject any other ALPN protocol.
    config.alpn_protocols = vec![b"postgresql".to_vec()];
    Ok(config)
}

fn parse_url(url: &str) -> Result<Url, UrlError> {
    let name_check = if url.contains("sslmode=verify-full") {
        NameCheck::Always
    } else if url.contains("sslmode=verify-ca") {
        NameCheck::Never
    } else {
        NameCheck::UnlessPinned
    };
    // The driver does not support these two modes, so pass it `require` and let our TLS
    // configuration do the verification.
    let url = url.replace("sslmode=verify-full", "sslmode=require");
    let url = url.replace("sslmode=verify-ca", "sslmode=require");
    // Nor does it support this value, but a node never uses a standby anyway.
    let url = url.replace("target_session_attrs=primary", "target_session_attrs=any");
    let config = url.parse::<tokio_postgres::Config>().map_err(|error| {
        // The driver's errors can be distinguished only by their text, which may include part of
        // the password.
        match error.source().map(ToString::to_string) {
            Some(reason) if reason.contains("`sslmode`") => UrlError::SslMode,
            Some(reason) if reason.contains("`target_session_attrs`") => {
                UrlError::SessionAttributes
            }
            Some(reason) if reason.starts_with("unknown option") => UrlError::UnknownParameter,
            _ => UrlError::Malformed,
        }
    })?;
    let hosts = Host::list(&config).ok_or(UrlError::UnevenLists)?;
    if hosts.is_empty() {
        return Err(UrlError::Malformed);
    }
    Ok(Url {
        config,
        hosts,
        name_check,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_tls_mode_or_reports_an_error() {
        for (url, expected) in [
            ("postgres://u:p@h/d", Ok(SslMode::Prefer)),
            (
                "postgresql://u@h/d?sslmode=verify-full",
                Ok(SslMode::Require),
            ),
            ("postgres://h?sslmode=allow", Err(UrlError::SslMode)),
            (
                "postgres://h?sslrootcert=ca",
                Err(UrlError::UnknownParameter),
            ),
            (
                "postgres://a,b?target_session_attrs=primary",
                Ok(SslMode::Prefer),
            ),
            (
                "postgres://a,b?target_session_attrs=standby",
                Err(UrlError::SessionAttributes),
            ),
            ("postgres://a,b?hostaddr=::1", Err(UrlError::UnevenLists)),
            ("mysql://h/d", Err(UrlError::Malformed)),
            ("", Err(UrlError::Malformed)),
        ] {
            let mode = parse_url(url).map(|url| url.config.get_ssl_mode());
            assert_eq!(mode, expected, "{url}");
        }
    }
}

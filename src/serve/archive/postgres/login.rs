//! The PostgreSQL connection URL, and the certificates used to verify the server.

use std::error::Error as _;
use std::sync::Arc;

use ringpost_base::config::ConfigError;
use ringpost_base::tls::RootCertificates;
use ringpost_common::config::PostgresConfig;
use ringpost_net::credentials::files::{Files, Reloadable};
use rustls::ClientConfig;
use tokio_postgres::config::SslMode;

use super::pinning::PinningVerifier;

/// Everything needed to connect to the database.
pub struct PostgresLogin {
    pub config: tokio_postgres::Config,
    /// Verifies the server's certificate and name. `None` if `sslmode=disable`.
    pub tls: Option<ClientConfig>,
}

/// The parsed contents of `--postgres-url-file`.
struct Url {
    config: tokio_postgres::Config,
    /// Whether the URL specifies `verify-full`, in which case even a certificate pinned in
    /// `--postgres-ca` must match the host name.
    checks_name: bool,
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
            let Url {
                config,
                checks_name,
            } = files[0].parse(parse_url)?;
            // The second file, if there is one, is `--postgres-ca`.
            let roots = files
                .get(1)
                .map(|file| file.parse(RootCertificates::from_pem));
            let roots = roots.transpose()?.unwrap_or_default();
            let tls = (config.get_ssl_mode() != SslMode::Disable).then(|| tls(&roots));
            let mut tls = tls.transpose()?;
            if let (Some(tls), Some(file)) = (&mut tls, files.get(1)) {
                let verifier = file.parse(|pem| PinningVerifier::new(pem, checks_name))?;
                tls.dangerous().set_certificate_verifier(Arc::new(verifier));
            }
            Ok(Self { config, tls })
        });
        login.map(Some)
    }
}

fn tls(roots: &RootCertificates) -> Result<ClientConfig, ConfigError> {
    let config = roots.config().map_err(|error| {
        let reason = format!("{error}; specify a file, or set sslmode=disable in the URL");
        ConfigError::new("postgres-ca", "", reason)
    })?;
    let mut config = Arc::unwrap_or_clone(config);
    // PostgreSQL 17 and later reject any other ALPN protocol.
    config.alpn_protocols = vec![b"postgresql".to_vec()];
    Ok(config)
}

fn parse_url(file: &[u8]) -> Result<Url, UrlError> {
    let url = std::str::from_utf8(file).map_err(|_| UrlError::Malformed)?;
    let checks_name = url.contains("sslmode=verify-full");
    // The driver does not support these two modes, so pass it `require` and let our TLS
    // configuration do the verification.
    let url = url.trim().replace("sslmode=verify-full", "sslmode=require");
    let url = url.replace("sslmode=verify-ca", "sslmode=require");
    let config = url.parse::<tokio_postgres::Config>().map_err(|error| {
        // The driver's errors can be distinguished only by their text, which may include part of
        // the password.
        match error.source().map(ToString::to_string) {
            Some(reason) if reason.contains("`sslmode`") => UrlError::SslMode,
            Some(reason) if reason.starts_with("unknown option") => UrlError::UnknownParameter,
            _ => UrlError::Malformed,
        }
    })?;
    if config.get_hosts().is_empty() || url.contains('\n') {
        return Err(UrlError::Malformed);
    }
    Ok(Url {
        config,
        checks_name,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_tls_mode_or_reports_an_error() {
        for (url, expected) in [
            ("postgres://u:p@h/d\n", Ok(SslMode::Prefer)),
            (
                "postgresql://u@h/d?sslmode=verify-full",
                Ok(SslMode::Require),
            ),
            ("postgres://h?sslmode=allow", Err(UrlError::SslMode)),
            (
                "postgres://h?sslrootcert=ca",
                Err(UrlError::UnknownParameter),
            ),
            ("postgres://h/a\npostgres://h/b", Err(UrlError::Malformed)),
            ("mysql://h/d", Err(UrlError::Malformed)),
            ("", Err(UrlError::Malformed)),
        ] {
            let mode = parse_url(url.as_bytes()).map(|url| url.config.get_ssl_mode());
            assert_eq!(mode, expected, "{url}");
        }
    }
}

//! The URL of the operator's database, and the certificates that verify its server.

use std::error::Error as _;
use std::sync::Arc;

use ringpost_base::config::{ConfigError, PostgresConfig};
use ringpost_base::tls::RootCertificates;
use rustls::ClientConfig;
use tokio_postgres::config::SslMode;

use super::files::{Files, Reloaded};
use super::pinning::PinningVerifier;

/// All that a connection to the database needs.
pub(crate) struct PostgresLogin {
    pub config: tokio_postgres::Config,
    /// Verifies the certificate and the name of the server. `None` with `sslmode=disable`.
    pub tls: Option<ClientConfig>,
}

/// The content of `--postgres-url-file`.
struct Url {
    config: tokio_postgres::Config,
    /// The URL says `verify-full`, so even a certificate that is itself in `--postgres-ca` has to name the host.
    checks_name: bool,
}

/// Why a file has no usable URL. The message quotes nothing of it, because it has a password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum UrlError {
    #[error(
        "it must have one URL, such as postgres://user:password@host:5432/name?sslmode=require"
    )]
    Malformed,
    #[error("its sslmode must be disable, prefer, require, verify-ca or verify-full")]
    SslMode,
    #[error(
        "it has an unknown parameter, such as sslrootcert (give --postgres-ca) or schema (set the search_path of the user)"
    )]
    UnknownParameter,
}

impl PostgresLogin {
    /// Reads the files of the settings, or returns `None` without `--postgres-url-file`.
    pub(super) fn load(
        settings: &PostgresConfig,
        files: &mut Files,
    ) -> Result<Option<Arc<Reloaded<Self>>>, ConfigError> {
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
        let reason = format!("{error}; give a file, or say sslmode=disable in the URL");
        ConfigError::new("postgres-ca", "", reason)
    })?;
    let mut config = Arc::unwrap_or_clone(config);
    // PostgreSQL 17 and later refuse any other protocol.
    config.alpn_protocols = vec![b"postgresql".to_vec()];
    Ok(config)
}

fn parse_url(file: &[u8]) -> Result<Url, UrlError> {
    let url = std::str::from_utf8(file).map_err(|_| UrlError::Malformed)?;
    let checks_name = url.contains("sslmode=verify-full");
    // The driver does not know these two modes. It gets `require`, and our TLS configuration does the verification.
    let url = url.trim().replace("sslmode=verify-full", "sslmode=require");
    let url = url.replace("sslmode=verify-ca", "sslmode=require");
    let config = url.parse::<tokio_postgres::Config>().map_err(|error| {
        // The driver tells its reasons apart only by their text, which may quote a part of the password.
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
    fn a_url_gives_its_mode_of_tls_or_a_reason() {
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

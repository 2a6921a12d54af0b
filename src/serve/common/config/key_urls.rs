//! Validation of the URLs in `--jwt-keys`, which accepts a mix of URLs and file paths.

use std::path::{Path, PathBuf};

use ringpost_base::config::address::{key_url, without_query};

use super::{ConfigError, UserAuthConfig};

impl UserAuthConfig {
    /// Returns the `--jwt-keys` entries that are URLs.
    pub fn key_urls(&self) -> impl Iterator<Item = &str> {
        self.jwt_keys.iter().filter_map(|entry| as_url(entry))
    }

    /// Returns the `--jwt-keys` entries that are file paths.
    pub fn key_files(&self) -> impl Iterator<Item = &PathBuf> {
        self.jwt_keys.iter().filter(|entry| as_url(entry).is_none())
    }

    /// Rejects key URLs that are malformed or lack TLS.
    pub(super) fn check_key_urls(&self) -> Result<(), ConfigError> {
        for url in self.key_urls() {
            key_url(url)
                .map_err(|error| ConfigError::new("jwt-keys", redacted(url), error.to_string()))?;
        }
        Ok(())
    }
}

fn as_url(entry: &Path) -> Option<&str> {
    entry.to_str().filter(|entry| entry.contains("://"))
}

/// Strips credentials and the query string from a possibly malformed URL, so that it is safe to
/// log.
fn redacted(url: &str) -> String {
    let url = without_query(url);
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    let authority = rest.split('/').next().unwrap_or_default();
    let start = authority.rfind('@').map_or(0, |at| at + 1);
    format!("{scheme}://{}", &rest[start..])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(url: &str) -> Result<(), ConfigError> {
        let users = UserAuthConfig {
            jwt_keys: vec!["keys.pem".into(), url.into()],
            ..UserAuthConfig::default()
        };
        assert_eq!(users.key_files().count(), 1);
        users.check_key_urls()
    }

    #[test]
    fn key_urls_need_tls_or_loopback() {
        for url in [
            "https://id.example/a?b",
            "http://localhost:1",
            "http://[::1]?a",
        ] {
            assert!(check(url).is_ok(), "{url}");
        }
        for url in [
            "http://id.example/?key=hidden",
            "http://localhost.example",
            "ftp://id.example",
            "https://me:hidden@id.example",
        ] {
            let rejection = check(url).unwrap_err().to_string();
            assert!(!rejection.contains("hidden"), "{rejection}");
        }
    }
}

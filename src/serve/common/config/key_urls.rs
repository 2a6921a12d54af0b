//! Validation of the URLs in `--jwt-keys`, which accepts a mix of URLs and file paths.

use std::path::{Path, PathBuf};

use ringpost_base::config::address::{key_url, without_query};

use super::{ConfigError, UserAuthConfig};

/// Identity providers that sign all of their customers' tokens with the same keys, and whose URLs
/// do not imply a per-customer issuer. Only the audience can tell these tokens apart.
///
/// Firebase's issuer, `securetoken.google.com/PROJECT`, is not listed because its URL identifies
/// the project.
const SHARED_KEY_DOMAINS: [&str; 7] = [
    "googleapis.com",
    "accounts.google.com",
    "login.microsoftonline.com",
    "login.windows.net",
    "appleid.apple.com",
    "facebook.com",
    "token.actions.githubusercontent.com",
];

impl UserAuthConfig {
    /// Returns the `--jwt-keys` entries that are URLs.
    pub fn key_urls(&self) -> impl Iterator<Item = &str> {
        self.jwt_keys.iter().filter_map(|entry| as_url(entry))
    }

    /// Returns the `--jwt-keys` entries that are file paths.
    pub fn key_files(&self) -> impl Iterator<Item = &PathBuf> {
        self.jwt_keys.iter().filter(|entry| as_url(entry).is_none())
    }

    /// Rejects key URLs that are malformed, lack TLS, or would accept other customers' tokens.
    pub(super) fn check_key_urls(&self) -> Result<(), ConfigError> {
        for url in self.key_urls() {
            let rejection = |reason: String| ConfigError::new("jwt-keys", redacted(url), reason);
            let host = key_url(url).map_err(|error| rejection(error.to_string()))?;
            let host = format!(".{}", host.trim_end_matches('.').to_ascii_lowercase());
            let is_shared = SHARED_KEY_DOMAINS
                .iter()
                .any(|domain| host.ends_with(&format!(".{domain}")));
            if is_shared && self.audiences.is_empty() {
                let reason = "this provider signs all of its customers' tokens with these keys, so \
                              anyone could log in; set --jwt-audience to your project or \
                              application ID";
                return Err(rejection(reason.to_owned()));
            }
        }
        Ok(())
    }

    /// Returns a warning if the node would accept tokens that a provider issued to other
    /// applications.
    pub fn audience_warning(&self) -> Option<&'static str> {
        (self.key_urls().count() > 0 && self.audiences.is_empty()).then_some(
            "--jwt-keys has a URL, but there is no --jwt-audience: tokens that this provider \
             issued to other applications will also be accepted",
        )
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

    const FIREBASE: &str =
        "https://www.googleapis.com/robot/v1/metadata/x509/securetoken@system.gserviceaccount.com";

    fn check(url: &str, audiences: &[&str]) -> Result<(), ConfigError> {
        let users = UserAuthConfig {
            jwt_keys: vec!["keys.pem".into(), url.into()],
            audiences: audiences
                .iter()
                .map(|&audience| audience.to_owned())
                .collect(),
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
            assert!(check(url, &[]).is_ok(), "{url}");
        }
        for url in [
            "http://id.example/?key=hidden",
            "http://localhost.example",
            "ftp://id.example",
            "https://me:hidden@id.example",
        ] {
            let rejection = check(url, &[]).unwrap_err().to_string();
            assert!(!rejection.contains("hidden"), "{rejection}");
        }
    }

    #[test]
    fn shared_provider_keys_need_an_audience() {
        for url in [FIREBASE, "https://Accounts.Google.com."] {
            assert!(
                check(url, &[])
                    .unwrap_err()
                    .reason
                    .contains("--jwt-audience")
            );
            assert!(check(url, &["mine"]).is_ok());
        }
        assert!(check("https://securetoken.google.com/mine", &[]).is_ok());
    }
}

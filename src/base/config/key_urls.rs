//! The URLs among `--jwt-keys`, and whose tokens their keys would let in.

use std::path::{Path, PathBuf};

use super::address::{key_url, without_query};
use super::{ConfigError, UserTrust};

/// Domains whose keys sign the tokens of all their customers, with one issuer or none that this node could derive.
/// Firebase's issuer, `securetoken.google.com/PROJECT`, is not among them: its URL names the project.
const SHARED: [&str; 7] = [
    "googleapis.com",
    "accounts.google.com",
    "login.microsoftonline.com",
    "login.windows.net",
    "appleid.apple.com",
    "facebook.com",
    "token.actions.githubusercontent.com",
];

impl UserTrust {
    /// Returns the URLs among `--jwt-keys`.
    pub fn key_urls(&self) -> impl Iterator<Item = &str> {
        self.jwt_keys.iter().filter_map(|entry| as_url(entry))
    }

    /// Returns the files among `--jwt-keys`.
    pub fn key_files(&self) -> impl Iterator<Item = &PathBuf> {
        self.jwt_keys.iter().filter(|entry| as_url(entry).is_none())
    }

    /// Refuses URLs that are invalid or without TLS, and those with which anybody could log in.
    pub(super) fn check_key_urls(&self) -> Result<(), ConfigError> {
        self.key_urls().try_for_each(|url| {
            let rejection = |reason: String| ConfigError::new("jwt-keys", shown(url), reason);
            let host = key_url(url).map_err(|error| rejection(error.to_string()))?;
            let host = format!(".{}", host.trim_end_matches('.').to_ascii_lowercase());
            let is_shared = SHARED.iter().any(|domain| host.ends_with(&format!(".{domain}")));
            if is_shared && self.audiences.is_empty() {
                let reason = "these keys sign the tokens of all customers of this provider, so anybody could log in: \
                              give --jwt-audience with the id of your project or application";
                return Err(rejection(reason.to_owned()));
            }
            Ok(())
        })
    }

    /// Returns a sentence if the tokens of a provider's other applications are accepted.
    pub fn audience_warning(&self) -> Option<&'static str> {
        (self.key_urls().count() > 0 && self.audiences.is_empty()).then_some(
            "--jwt-keys has a URL, and there is no --jwt-audience: a token that this provider has issued for any other \
             application logs in here, too",
        )
    }
}

fn as_url(entry: &Path) -> Option<&str> {
    entry.to_str().filter(|entry| entry.contains("://"))
}

/// Returns a URL that may be invalid, without a password or a query.
fn shown(url: &str) -> String {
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
        let users = UserTrust {
            jwt_keys: vec!["keys.pem".into(), url.into()],
            audiences: audiences
                .iter()
                .map(|&audience| audience.to_owned())
                .collect(),
            ..UserTrust::default()
        };
        assert_eq!(users.key_files().count(), 1);
        users.check_key_urls()
    }

    #[test]
    fn keys_come_over_tls_or_from_this_machine() {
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
    fn keys_that_all_customers_of_a_provider_share_need_an_audience() {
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

//! API keys, which authenticate backends and operators on the admin port.

use aws_lc_rs::digest::{self, SHA256};
use ringpost_base::config::NodeConfig;
use ringpost_base::util::key_file::{self, Secret, SecretError};

use super::files::{Files, Loaded};

/// An invalid file of API keys. The messages never include its contents.
#[derive(Debug, thiserror::Error)]
enum ApiKeysError {
    #[error(transparent)]
    Secret(#[from] SecretError),
    #[error("line {line} has a space; only `read-only`, `metrics` or a # comment may follow a key")]
    UnknownScope { line: usize },
}

/// What a key may access. Each variant includes the permissions of those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyPermissions {
    /// Only `/metrics`.
    Metrics,
    /// All endpoints that do not modify anything.
    ReadOnly,
    All,
}

/// The SHA-256 hash and permissions of each key in `--api-keys-file`.
pub struct ApiKeys(Vec<(digest::Digest, KeyPermissions)>);

impl ApiKeys {
    /// Loads `--api-keys-file`, or returns `None` if it is not set.
    pub fn load(config: &NodeConfig, files: &mut Files) -> Option<Loaded<Self>> {
        let file = [("api-keys-file", config.api_keys.as_ref()?)];
        Some(files.load(file, |files| files[0].parse(Self::parse)))
    }

    /// Parses a file with one key per line, optionally followed by `read-only` or `metrics`. Errors
    /// never include the file's contents.
    fn parse(file: &[u8]) -> Result<Self, ApiKeysError> {
        let mut keys = Vec::new();
        for Secret { line, text } in key_file::secrets(file)? {
            let (key, scope) = text.split_once([' ', '\t']).unwrap_or((&text, ""));
            let permissions = match scope.trim_start() {
                "" => KeyPermissions::All,
                "read-only" => KeyPermissions::ReadOnly,
                "metrics" => KeyPermissions::Metrics,
                _ => return Err(ApiKeysError::UnknownScope { line }),
            };
            let text = key.to_owned();
            let key = Secret { line, text }.into_bearer()?;
            keys.push((digest::digest(&SHA256, key.as_bytes()), permissions));
        }
        Ok(Self(keys))
    }

    /// Returns the permissions for an `Authorization` header, or `None` unless its bearer token is
    /// a known key.
    pub fn admit(&self, authorization: &str) -> Option<KeyPermissions> {
        let (scheme, key) = authorization.split_once(' ').unwrap_or_default();
        self.permissions_of(key)
            .filter(|_| scheme.eq_ignore_ascii_case("bearer"))
    }

    /// Returns a key's permissions. If the key is listed twice, the more restrictive entry applies.
    ///
    /// Every stored hash is compared, so timing reveals nothing about the keys.
    pub fn permissions_of(&self, key: &str) -> Option<KeyPermissions> {
        let hash = digest::digest(&SHA256, key.trim().as_bytes());
        let known = self
            .0
            .iter()
            .filter(|(known, _)| known.as_ref() == hash.as_ref());
        known.map(|(_, permissions)| *permissions).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_is_a_key() {
        let keys = ApiKeys::parse(b"\n first-key-0123456789 \r\nsecond-key-0123456789\n").unwrap();
        for good in [
            "Bearer first-key-0123456789",
            "bearer second-key-0123456789",
            "BEARER  second-key-0123456789 ",
        ] {
            assert_eq!(keys.admit(good), Some(KeyPermissions::All), "{good}");
        }
        for bad in [
            "",
            "Bearer",
            "Bearer ",
            "first-key-0123456789",
            "Basic  first-key-0123456789",
            "Bearer first-key-012345678",
            "Bearer first-key-01234567890",
            "Bearer FIRST-KEY-0123456789",
            "Bearer first-key-0123456789 second-key-0123456789",
        ] {
            assert_eq!(keys.admit(bad), None, "{bad}");
        }
    }

    #[test]
    fn a_file_without_a_valid_key_is_rejected_and_not_quoted() {
        let rejected = |file: &[u8], words: &str| {
            let reason = ApiKeys::parse(file)
                .err()
                .expect("the file should be rejected")
                .to_string();
            assert!(reason.contains(words), "{reason}");
            assert!(!reason.contains("secret-"), "{reason}");
        };
        rejected(b" \n", "it is empty");
        rejected(b"long-enough-0123456789\nsecret-15-chars", "line 2");
        rejected("secret-with-an-\u{e9}-0123456".as_bytes(), "visible ASCII");
        rejected(b"secret-with-a gap-012345", "read-only");
        rejected(b"secret-15-chars read-only", "fewer than 16");
        rejected(b"\xff", "UTF-8");
    }
}

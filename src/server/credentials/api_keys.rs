//! API keys of backends.

use ring::digest::{self, SHA256};

use super::files::{SecretsError, secrets};

const KEY_CHARS_MIN: usize = 16;

/// What a key allows. Each variant includes the rights of those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum KeyPermissions {
    /// Only `/metrics`.
    Metrics,
    /// All calls that change nothing.
    ReadOnly,
    All,
}

/// The SHA-256 hashes of the keys in `--api-keys-file`, with their rights.
pub(crate) struct ApiKeys(Vec<(digest::Digest, KeyPermissions)>);

impl ApiKeys {
    /// Parses a file with a key on each line, which `read-only` or `metrics` may follow. The error quotes nothing of it.
    pub fn parse(file: &[u8]) -> Result<Self, SecretsError> {
        let (mut keys, kind, chars_min) = (Vec::new(), "key", KEY_CHARS_MIN);
        for (line, text) in secrets(file, kind, chars_min)? {
            let (key, mark) = text.split_once([' ', '\t']).unwrap_or((text, ""));
            let permissions = match mark.trim_start() {
                "" => KeyPermissions::All,
                "read-only" => KeyPermissions::ReadOnly,
                "metrics" => KeyPermissions::Metrics,
                _ => return Err(SecretsError::UnknownMark { line }),
            };
            if !key.bytes().all(|byte| byte.is_ascii_graphic()) {
                return Err(SecretsError::NotForHeader { line });
            }
            if key.len() < chars_min {
                return Err(SecretsError::TooShort {
                    line,
                    chars_min,
                    kind,
                });
            }
            keys.push((digest::digest(&SHA256, key.as_bytes()), permissions));
        }
        Ok(Self(keys))
    }

    /// Returns the rights of the bearer token in an `Authorization` header, if it is a key.
    pub fn admit(&self, authorization: &str) -> Option<KeyPermissions> {
        let (scheme, key) = authorization.split_once(' ').unwrap_or_default();
        self.permissions_of(key)
            .filter(|_| scheme.eq_ignore_ascii_case("bearer"))
    }

    /// Returns the rights of a key. If the key is listed twice, the lesser rights count.
    /// All hashes are compared, so that the time taken reveals nothing about a key.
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
                .expect("the file is refused")
                .to_string();
            assert!(reason.contains(words), "{reason}");
            assert!(!reason.contains("secret"), "{reason}");
        };
        rejected(b" \n", "no key");
        rejected(b"long-enough-0123456789\nsecret-15-chars", "line 2");
        rejected("secret-with-an-\u{e9}-0123456".as_bytes(), "visible ASCII");
        rejected(b"secret-with-a gap-012345", "read-only");
        rejected(b"secret-15-chars read-only", "fewer than 16");
        rejected(b"\xff", "UTF-8");
    }
}

//! API keys of backends.

use ring::digest::{self, SHA256};

use super::files::{SecretsError, secrets};

const KEY_CHARS_MIN: usize = 16;

/// What a key allows. Each variant includes the rights of those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum KeyRights {
    /// Only `/metrics`.
    Metrics,
    /// All calls that change nothing.
    ReadOnly,
    All,
}

/// The SHA-256 hashes of the keys in `--api-keys-file`, with their rights.
pub(crate) struct ApiKeys(Vec<(digest::Digest, KeyRights)>);

impl ApiKeys {
    /// Parses a file with a key on each line, which `read-only` or `metrics` may follow. The error quotes nothing of it.
    pub fn parse(file: &[u8]) -> Result<Self, SecretsError> {
        let (mut keys, kind, chars_min) = (Vec::new(), "key", KEY_CHARS_MIN);
        for (line, text) in secrets(file, kind, chars_min)? {
            let (key, mark) = text.split_once([' ', '\t']).unwrap_or((text, ""));
            let rights = match mark.trim_start() {
                "" => KeyRights::All,
                "read-only" => KeyRights::ReadOnly,
                "metrics" => KeyRights::Metrics,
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
            keys.push((digest::digest(&SHA256, key.as_bytes()), rights));
        }
        Ok(Self(keys))
    }

    /// Returns the rights of the bearer token in an `Authorization` header, if it is a key.
    pub fn admit(&self, authorization: &str) -> Option<KeyRights> {
        let (scheme, key) = authorization.split_once(' ').unwrap_or_default();
        self.rights_of(key)
            .filter(|_| scheme.eq_ignore_ascii_case("bearer"))
    }

    /// Returns the rights of a key. If the key is listed twice, the lesser rights count.
    /// All hashes are compared, so that the time taken reveals nothing about a key.
    pub fn rights_of(&self, key: &str) -> Option<KeyRights> {
        let hash = digest::digest(&SHA256, key.trim().as_bytes());
        let known = self
            .0
            .iter()
            .filter(|(known, _)| known.as_ref() == hash.as_ref());
        known.map(|(_, rights)| *rights).min()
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
            assert_eq!(keys.admit(good), Some(KeyRights::All), "{good}");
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
    fn a_file_without_a_valid_key_is_refused_and_not_quoted() {
        let refused = |file: &[u8], words: &str| {
            let reason = ApiKeys::parse(file)
                .err()
                .expect("the file is refused")
                .to_string();
            assert!(reason.contains(words), "{reason}");
            assert!(!reason.contains("secret"), "{reason}");
        };
        refused(b" \n", "no key");
        refused(b"long-enough-0123456789\nsecret-15-chars", "line 2");
        refused("secret-with-an-\u{e9}-0123456".as_bytes(), "visible ASCII");
        refused(b"secret-with-a gap-012345", "read-only");
        refused(b"secret-15-chars read-only", "fewer than 16");
        refused(b"\xff", "UTF-8");
    }
}

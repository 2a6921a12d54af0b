//! Loads the secret that signs webhooks and callbacks.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use ringpost_base::config::read_file;
use ringpost_base::util::key_file::{self, SecretError};

use super::{ConfigError, WebhookConfig};

impl WebhookConfig {
    /// Reads and decodes the signing key from [`Self::secret_file`].
    ///
    /// # Errors
    ///
    /// Returns an error if the file is not configured, unreadable or empty, or if it does not
    /// contain one secret in base64.
    pub fn secret(&self) -> Result<Vec<u8>, ConfigError> {
        let path = self.secret_file.clone().unwrap_or_default();
        let reason = match read_file(&path, key_file::BYTES_MAX) {
            _ if self.secret_file.is_none() => {
                "it is required with --webhook-url and --access-url".to_owned()
            }
            Ok(file) => match decode(&file) {
                Ok(key) => return Ok(key),
                Err(error) => error.to_string(),
            },
            Err(error) => error.to_string(),
        };
        let reason = format!(
            "{reason}; provide a file with a secret that the receiver also knows, such as the \
             output of `openssl rand -base64 32`"
        );
        Err(ConfigError::new(
            "webhook-secret-file",
            path.display(),
            reason,
        ))
    }
}

#[derive(Debug, thiserror::Error)]
enum DecodeError {
    #[error(transparent)]
    File(#[from] SecretError),
    /// The decoder's error is discarded because it would quote part of the secret.
    #[error("it is not base64")]
    NotBase64,
}

/// Decodes a secret in the Standard Webhooks format: base64 with an optional `whsec_` prefix.
fn decode(file: &[u8]) -> Result<Vec<u8>, DecodeError> {
    let secrets = key_file::secrets(file)?;
    let mut lines: Vec<_> = secrets.iter().map(|secret| &*secret.text).collect();
    lines[0] = lines[0].strip_prefix("whsec_").unwrap_or(lines[0]);
    let is_unbroken = secrets
        .array_windows()
        .all(|[one, next]| one.line + 1 == next.line);
    let is_one = is_unbroken && is_wrapped(&lines);
    if let Some(second) = secrets.get(1).filter(|_| !is_one) {
        return Err(SecretError::SecondSecret { line: second.line }.into());
    }
    match STANDARD_NO_PAD.decode(lines.concat().trim_end_matches('=')) {
        Ok(key) if key.is_empty() => Err(SecretError::Empty.into()),
        key => key.map_err(|_| DecodeError::NotBase64),
    }
}

/// Returns whether the lines are one secret that `openssl` or `base64` has wrapped, at 64 or 76
/// columns. Lines of equal length, or a first line in hex, are more likely to be two secrets.
fn is_wrapped(lines: &[&str]) -> bool {
    let Some((last, full)) = lines.split_last() else {
        return false;
    };
    let fits = |width| last.len() < width && full.iter().all(|line| line.len() == width);
    let is_hex = lines[0].bytes().all(|byte| byte.is_ascii_hexdigit());
    !is_hex && (fits(64) || fits(76))
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::config::Config;
    use ringpost_base::id::NodeId;

    /// Writes `bytes` to a temporary file and loads it as the secret.
    fn secret(name: &str, bytes: &[u8]) -> Result<Vec<u8>, ConfigError> {
        let name = format!("ringpost-secret-{name}-{}", std::process::id());
        let path = std::env::temp_dir().join(name);
        std::fs::write(&path, bytes).unwrap();
        let secret = secret_of(Some(path.clone()));
        std::fs::remove_file(&path).unwrap();
        secret
    }

    fn secret_of(file: Option<PathBuf>) -> Result<Vec<u8>, ConfigError> {
        let mut config = Config::new(NodeId::new("n1").unwrap());
        config.webhook.secret_file = file;
        config.webhook.secret()
    }

    #[test]
    fn decodes_the_secret_file() {
        for text in [
            "YSBrZXk=\n",
            "whsec_YSBrZXk= \r\n",
            "YSBrZXk",
            "\u{feff}# shop\nYSBrZXk= # May\n",
        ] {
            assert_eq!(secret("decoded", text.as_bytes()).unwrap(), b"a key");
        }
        let wrapped = format!("whsec_{}\nAAAA\n", "/".repeat(64));
        assert_eq!(secret("wrapped", wrapped.as_bytes()).unwrap().len(), 51);
        for two in ["f".repeat(64) + "\nAAAA", "/".repeat(64) + "\n# new\nAAAA"] {
            assert!(secret("old-and-new", two.as_bytes()).is_err(), "{two}");
        }
    }

    #[test]
    fn rejects_invalid_secrets_without_revealing_them() {
        for (secret, expected) in [
            (secret("words", b"xx is a word"), "it is not base64"),
            (secret("prefix", b"whsec_"), "it is empty"),
            (secret("blank", b" \n"), "it is empty"),
            (secret("long", &vec![b'x'; 2 << 20]), "more than 1048576"),
            (secret("two", b"xxxx\nxxxx\n"), "line 2 is a second secret"),
            (
                secret("hex", format!("{0}\n{0}", "x".repeat(64)).as_bytes()),
                "second secret",
            ),
            (secret_of(None), "required"),
            (secret_of(Some("/nowhere/at/all".into())), "cannot be read"),
        ] {
            let error = secret.unwrap_err().to_string();
            assert!(error.starts_with("webhook-secret-file = "), "{error}");
            assert!(error.contains(expected) && !error.contains("xx"), "{error}");
        }
    }
}

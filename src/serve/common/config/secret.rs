//! Loads the secret that signs webhooks and callbacks.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use ringpost_base::config::read_file;

use super::{ConfigError, WebhookConfig};

impl WebhookConfig {
    const SECRET_BYTES_MAX: u64 = 4096;

    /// Reads and decodes the signing key from [`Self::secret_file`].
    ///
    /// # Errors
    ///
    /// Returns an error if the file is not configured, unreadable, empty or not base64.
    pub fn secret(&self) -> Result<Vec<u8>, ConfigError> {
        let path = self.secret_file.clone().unwrap_or_default();
        let reason = match read_file(&path, Self::SECRET_BYTES_MAX) {
            _ if self.secret_file.is_none() => {
                "it is required with --webhook-url and --access-url".to_owned()
            }
            Ok(text) => match decode(&text) {
                None => "it is not base64".to_owned(),
                Some(key) if key.is_empty() => "it is empty".to_owned(),
                Some(key) => return Ok(key),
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

/// Decodes a secret in the Standard Webhooks format: base64 with an optional `whsec_` prefix.
///
/// The decoder's error is discarded because it would quote part of the secret.
fn decode(file: &[u8]) -> Option<Vec<u8>> {
    // OpenSSL wraps long output across lines.
    let text: String = str::from_utf8(file).ok()?.trim().lines().collect();
    let encoded = text.strip_prefix("whsec_").unwrap_or(&text);
    STANDARD_NO_PAD.decode(encoded.trim_end_matches('=')).ok()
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
        for text in ["YSBrZXk=\n", "whsec_YSBrZXk= \r\n", "YSBrZXk", "YSBr\nZXk="] {
            assert_eq!(secret("decoded", text.as_bytes()).unwrap(), b"a key");
        }
    }

    #[test]
    fn rejects_invalid_secrets_without_revealing_them() {
        for (secret, expected) in [
            (secret("words", b"xx is a word"), "it is not base64"),
            (secret("prefix", b"whsec_"), "it is empty"),
            (secret("blank", b" \n"), "it is empty"),
            (secret("long", &[b'x'; 4097]), "more than 4096"),
            (secret_of(None), "required"),
            (secret_of(Some("/nowhere/at/all".into())), "cannot be read"),
        ] {
            let error = secret.unwrap_err().to_string();
            assert!(error.starts_with("webhook-secret-file = "), "{error}");
            assert!(error.contains(expected) && !error.contains("xx"), "{error}");
        }
    }
}

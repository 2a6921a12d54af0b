//! The secret that signs requests to the backend.

use super::values::read_file;
use super::{ConfigError, WebhookConfig};

impl WebhookConfig {
    const SECRET_BYTES_MAX: u64 = 4096;

    /// Reads the secret that signs requests to backends.
    pub(crate) fn secret(&self) -> Result<Vec<u8>, ConfigError> {
        let path = self.secret_file.clone().unwrap_or_default();
        let reason = match read_file(&path, Self::SECRET_BYTES_MAX) {
            _ if self.secret_file.is_none() => {
                "it is required with --webhook-url and --access-url".to_owned()
            }
            Ok(bytes) if bytes.trim_ascii_end().is_empty() => "it is empty".to_owned(),
            Ok(bytes) => return Ok(bytes.trim_ascii_end().to_vec()),
            Err(error) => error.to_string(),
        };
        let reason = format!(
            "{reason}; give a file with a secret that the receiver knows, too, such as 32 random bytes in hex"
        );
        let key = "webhook-secret-file";
        Err(ConfigError::new(key, path.display(), reason))
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::config::Config;
    use crate::id::NodeId;

    /// Reads a secret from a file with these bytes.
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
    fn a_secret_is_the_content_of_its_file_without_trailing_white_space() {
        assert_eq!(
            secret("trimmed", b" two words \r\n").unwrap(),
            b" two words"
        );
        for (secret, words) in [
            (secret("blank", b" \n"), "it is empty"),
            (secret("long", &[b'x'; 4097]), "more than 4096"),
            (secret_of(None), "required"),
            (secret_of(Some("/nowhere/at/all".into())), "cannot be read"),
        ] {
            let error = secret.unwrap_err().to_string();
            assert!(error.starts_with("webhook-secret-file = "), "{error}");
            assert!(error.contains(words) && !error.contains("xx"), "{error}");
        }
    }
}

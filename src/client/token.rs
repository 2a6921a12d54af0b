//! Bearer tokens.

use hyper::header::HeaderValue;
use ringpost_base::util::hidden::Hidden;

use super::error::Error;

/// A secret credential, which is redacted in `Debug` output.
///
/// Create one from a string with [`From`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Token(pub(super) Hidden);

impl Token {
    /// Returns the `Authorization` header value for this token.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Invalid`] if the token contains characters that are not allowed in an HTTP
    /// header.
    pub fn authorization(&self) -> Result<HeaderValue, Error> {
        let value = HeaderValue::from_str(&format!("Bearer {}", self.0.reveal()));
        let reason = "the token contains characters that are not allowed in an HTTP header";
        let mut value = value.map_err(|_| Error::Invalid(reason.to_owned()))?;
        value.set_sensitive(true);
        Ok(value)
    }
}

impl<T: Into<String>> From<T> for Token {
    fn from(token: T) -> Self {
        Self(Hidden::new(token))
    }
}

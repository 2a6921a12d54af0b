//! Parses the contents of every file of secrets, keys or certificates.
//!
//! *Invariant:* blank lines, `#` comments, byte order marks and the whitespace around a line are
//! never a secret or part of one. No error includes any of a file's contents.

/// The size limit for these files. The system's bundle of root certificates takes about 200 KiB.
pub const BYTES_MAX: u64 = 1024 * 1024;

const BYTE_ORDER_MARK: char = '\u{feff}';

/// An invalid file of secrets. Line numbers start at 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SecretError {
    #[error("it is not UTF-8 text; if it is UTF-16, save it as UTF-8")]
    NotText,
    #[error("it contains no secret: it is empty, or has only comments, which start with #")]
    Empty,
    #[error(
        "line {line} has fewer than {chars_min} characters; generate a secret with `openssl rand -hex 32`"
    )]
    TooShort { line: usize, chars_min: usize },
    #[error(
        "line {line} has characters that an HTTP header cannot contain: only visible ASCII is allowed"
    )]
    NotForHeader { line: usize },
    #[error("line {line} is a second secret, but the file must have only one, on a single line")]
    SecondSecret { line: usize },
    #[error("line {line} looks like a comment, but only those that start with # are")]
    ForeignComment { line: usize },
}

/// One line of a file of secrets. Does not implement [`std::fmt::Debug`], so that it cannot be
/// logged.
pub struct Secret {
    /// The line's number, starting at 1.
    pub line: usize,
    /// Never empty.
    pub text: String,
}

impl Secret {
    /// Returns the text of a secret that must have at least `chars_min` characters.
    ///
    /// # Errors
    ///
    /// Fails if it is shorter.
    pub fn at_least(self, chars_min: usize) -> Result<String, SecretError> {
        let Self { line, text } = self;
        if text.chars().count() < chars_min {
            return Err(SecretError::TooShort { line, chars_min });
        }
        Ok(text)
    }

    /// Returns the text of a secret that is sent in an `Authorization` header.
    ///
    /// # Errors
    ///
    /// Fails if it is short enough to guess, or is not printable ASCII.
    pub fn into_bearer(self) -> Result<String, SecretError> {
        const CHARS_MIN: usize = 16;
        if !self.text.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
            return Err(SecretError::NotForHeader { line: self.line });
        }
        self.at_least(CHARS_MIN)
    }
}

/// Returns the trimmed lines that are neither blank nor comments, with their numbers.
///
/// Decoding is lossy, because a comment may be in any encoding. A byte order mark can be anywhere
/// in files that were concatenated.
fn lines(file: &[u8]) -> Vec<(usize, String)> {
    let text = String::from_utf8_lossy(file).replace(BYTE_ORDER_MARK, "");
    (1..)
        .zip(text.lines().map(str::trim))
        .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
        .map(|(number, line)| (number, line.to_owned()))
        .collect()
}

/// Returns a document, such as PEM or JSON, without its blank lines and comment lines.
pub fn document(file: &[u8]) -> String {
    let lines = lines(file).into_iter();
    lines.map(|(_, line)| line + "\n").collect()
}

/// Parses a file with one secret per line. A `#` that follows whitespace starts a comment.
///
/// # Errors
///
/// Fails if the file is not text, or has no secret.
pub fn secrets(file: &[u8]) -> Result<Vec<Secret>, SecretError> {
    let without_comment = |(line, text): (usize, String)| {
        let mut prefixes = text.match_indices('#').map(|(at, _)| &text[..at]);
        let secret = prefixes.find(|prefix| prefix.ends_with(char::is_whitespace));
        let text = secret.unwrap_or(&text).trim_end().to_owned();
        Secret { line, text }
    };
    let secrets: Vec<_> = lines(file).into_iter().map(without_comment).collect();
    let is_control = |byte: &u8| byte.is_ascii_control() && !byte.is_ascii_whitespace();
    let is_garbled = |secret: &Secret| secret.text.contains(char::REPLACEMENT_CHARACTER);
    let is_comment = |secret: &&Secret| {
        let has_marker = ["//", "/*", ";", "--", "<!--"].map(|it| secret.text.starts_with(it));
        has_marker.contains(&true) && secret.text.contains(' ')
    };
    if file.iter().any(is_control) || secrets.iter().any(is_garbled) {
        Err(SecretError::NotText)
    } else if let Some(comment) = secrets.iter().find(is_comment) {
        Err(SecretError::ForeignComment { line: comment.line })
    } else if secrets.is_empty() {
        Err(SecretError::Empty)
    } else {
        Ok(secrets)
    }
}

/// Parses a file with exactly one secret.
///
/// # Errors
///
/// Fails like [`secrets`], and if the file has several lines, which could be one secret or many.
pub fn secret(file: &[u8]) -> Result<Secret, SecretError> {
    let mut secrets = secrets(file)?;
    match secrets.get(1) {
        Some(second) => Err(SecretError::SecondSecret { line: second.line }),
        None => Ok(secrets.remove(0)),
    }
}

/// Like [`secret`], but also accepts raw bytes, such as the output of `openssl rand 32`. They have
/// no lines or comments, and lose only their trailing whitespace.
///
/// # Errors
///
/// See [`secret`].
pub fn secret_bytes(file: &[u8]) -> Result<Vec<u8>, SecretError> {
    /// The byte order marks of UTF-8 and UTF-16, and a comment.
    const TEXT_STARTS: [&[u8]; 4] = [b"\xef\xbb\xbf", b"\xff\xfe", b"\xfe\xff", b"# "];
    match secret(file) {
        Err(SecretError::NotText) if !TEXT_STARTS.iter().any(|start| file.starts_with(start)) => {
            Ok(file.trim_ascii_end().to_vec())
        }
        secret => Ok(secret?.text.into_bytes()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str) -> Vec<u8> {
        text.encode_utf16().flat_map(u16::to_le_bytes).collect()
    }

    #[test]
    fn another_languages_comment_is_not_taken_for_a_secret() {
        for comment in ["// do not share", "; generated", "-- the key"] {
            let error = secrets(format!("{comment}\nsecret").as_bytes()).err();
            assert_eq!(error, Some(SecretError::ForeignComment { line: 1 }));
        }
        assert!(secrets(b"//8AAA==").is_ok());
    }

    #[test]
    fn only_the_secret_is_read_however_the_file_was_saved() {
        for file in [
            &b"a#b c"[..],
            b"\n \t a#b c \r\n\r\n",
            b"\xef\xbb\xbfa#b c\n",
            b"\xef\xbb\xbf# generated\n\xef\xbb\xbfa#b c\n",
            b"  # indented\n#retired\na#b c\n####\n",
            b"a#b c # production # since May\n",
            b"a#b c\t#production\n",
            b"# cl\xe9 in Latin-1\na#b c # cl\xe9\n",
        ] {
            let shown = file.escape_ascii();
            assert_eq!(secret_bytes(file), Ok(b"a#b c".to_vec()), "{shown}");
        }
    }

    #[test]
    fn secrets_keep_their_order_and_line_numbers() {
        let found = secrets(b"# new\nfirst\n\nsecond\n").unwrap();
        let found: Vec<_> = found.iter().map(|it| (it.line, &*it.text)).collect();
        assert_eq!(found, [(2, "first"), (4, "second")]);
    }

    #[test]
    fn an_empty_or_ambiguous_file_is_rejected() {
        for (file, error) in [
            (&b""[..], SecretError::Empty),
            (b"\xef\xbb\xbf \r\n# a comment\n", SecretError::Empty),
            (b"old\n\nnew\n", SecretError::SecondSecret { line: 3 }),
            (&utf16("\u{feff}secret\r\n"), SecretError::NotText),
            (b"# a comment\n\x00\x9c", SecretError::NotText),
        ] {
            assert_eq!(secret_bytes(file), Err(error), "{}", file.escape_ascii());
        }
        let without_mark = utf16("# one\n# two\n");
        assert_eq!(secrets(&without_mark).err(), Some(SecretError::NotText));
    }

    #[test]
    fn a_binary_secret_has_no_lines_or_comments() {
        for file in [&b" \x9c\n#\xff\nz"[..], b"#\x01\x9c", b"a\x00\n\nb"] {
            assert_eq!(secret_bytes(file), Ok(file.to_vec()));
            assert_eq!(secret(file).err(), Some(SecretError::NotText));
        }
    }

    #[test]
    fn a_document_loses_only_whole_comment_lines() {
        let file = "\u{feff}# keys\r\n{\r\n\r\n  \"kid\": \"key #1\"}";
        assert_eq!(document(file.as_bytes()), "{\n\"kid\": \"key #1\"}\n");
    }
}

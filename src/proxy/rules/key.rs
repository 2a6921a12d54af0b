//! Finds a request's key, in the places that `--key` names.

use std::borrow::Cow;
use std::fmt;
use std::num::NonZeroUsize;
use std::str::FromStr;

use hyper::header::{COOKIE, HeaderName};
use hyper::{HeaderMap, Uri};
use percent_encoding::percent_decode;

/// A place in a request that may hold its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeySource {
    Query(String),
    Header(HeaderName),
    Cookie(String),
    /// A path segment, counted from 1.
    Path(NonZeroUsize),
}

#[derive(Debug, thiserror::Error)]
#[error(
    "it must be query:NAME, header:NAME, cookie:NAME, or path:N for the Nth segment from 1, with \
     commas between several"
)]
pub struct InvalidSource;

/// The request has different keys in one source. We cannot know which of them the app would use.
#[derive(Debug, PartialEq, Eq)]
pub struct AmbiguousKey;

impl FromStr for KeySource {
    type Err = InvalidSource;

    fn from_str(text: &str) -> Result<Self, InvalidSource> {
        // Such a name is most likely several sources, which together would match no request.
        let is_separator = |c: char| c.is_whitespace() || matches!(c, ';' | '&' | '=');
        let parts = text
            .split_once(':')
            .map(|(kind, name)| (kind.trim(), name.trim()));
        let source =
            match parts.filter(|(_, name)| !name.is_empty() && !name.contains(is_separator)) {
                Some(("query", name)) => Some(Self::Query(name.to_owned())),
                Some(("header", name)) => name.parse().ok().map(Self::Header),
                Some(("cookie", name)) => Some(Self::Cookie(name.to_owned())),
                Some(("path", number)) => number.parse().ok().map(Self::Path),
                _ => None,
            };
        source.ok_or(InvalidSource)
    }
}

impl fmt::Display for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Query(name) => write!(f, "query:{name}"),
            Self::Header(name) => write!(f, "header:{name}"),
            Self::Cookie(name) => write!(f, "cookie:{name}"),
            Self::Path(number) => write!(f, "path:{number}"),
        }
    }
}

impl KeySource {
    /// Returns the decoded value of every occurrence in a request.
    ///
    /// Only the first of several cookies counts. A browser keeps sending them all, so rejecting its
    /// requests would keep it from the app, which alone can delete the extra ones.
    fn values(&self, uri: &Uri, headers: &HeaderMap) -> Vec<Vec<u8>> {
        match self {
            Self::Query(wanted) => pairs(uri.query().unwrap_or_default().as_bytes(), b'&')
                .filter(|(name, _)| form_decode(name) == wanted.as_bytes())
                .map(|(_, value)| form_decode(value).into_owned())
                .collect(),
            Self::Header(name) => {
                let lines = headers.get_all(name).iter();
                lines.map(|line| line.as_bytes().to_vec()).collect()
            }
            Self::Cookie(wanted) => {
                let lines = headers.get_all(COOKIE).iter();
                lines
                    .flat_map(|line| pairs(line.as_bytes(), b';'))
                    .filter(|(name, _)| name.trim_ascii() == wanted.as_bytes())
                    .map(|(_, value)| percent_decode(unquote(value.trim_ascii())).collect())
                    .take(1)
                    .collect()
            }
            Self::Path(number) => {
                let segment = uri.path().split('/').nth(number.get());
                Vec::from_iter(segment.map(|segment| percent_decode(segment.as_bytes()).collect()))
            }
        }
    }
}

/// Returns the key from the first source that has a non-empty value, or `None` if none has.
///
/// A key is a sequence of bytes, which need not be UTF-8.
pub fn find(
    sources: &[KeySource],
    uri: &Uri,
    headers: &HeaderMap,
) -> Result<Option<Vec<u8>>, AmbiguousKey> {
    for source in sources {
        let mut values = source.values(uri, headers);
        values.retain(|value| !value.is_empty());
        values.dedup();
        match values.len() {
            0 => {}
            1 => return Ok(values.pop()),
            _ => return Err(AmbiguousKey),
        }
    }
    Ok(None)
}

/// Returns why an app could find another key in this path than `sources` do, if it could.
///
/// Servers differ in how they normalize a path, so `/rooms/a/../lobby` would open a second copy of
/// the lobby on the instance that holds `a`.
pub fn check_path(sources: &[KeySource], path: &str) -> Result<(), &'static str> {
    let positions = sources.iter().filter_map(|source| match source {
        KeySource::Path(number) => Some(number.get()),
        _ => None,
    });
    let Some(last_key) = positions.max() else {
        return Ok(());
    };
    // Some servers decode slashes first, and Tomcat ignores what follows a semicolon.
    let decoded = Cow::from(percent_decode(path.as_bytes()));
    let segments = decoded.split(|byte| matches!(byte, b'/' | b'\\'));
    let mut names = segments.filter_map(|segment| segment.split(|byte| *byte == b';').next());
    let (directories, _) = path.rsplit_once('/').unwrap_or_default();
    if names.any(|name| matches!(name, b"." | b"..")) {
        Err("the path has a dot segment, which makes its key ambiguous")
    } else if path.contains('\\') {
        Err("the path has a backslash, which makes its key ambiguous")
    } else if directories
        .split('/')
        .skip(1)
        .take(last_key)
        .any(str::is_empty)
    {
        Err("the path has an empty segment, which makes its key ambiguous")
    } else {
        Ok(())
    }
}

/// Splits a list of `name=value` items. Items without an equals sign are skipped.
fn pairs(list: &[u8], separator: u8) -> impl Iterator<Item = (&[u8], &[u8])> {
    list.split(move |byte| *byte == separator)
        .filter_map(|item| {
            let equals = item.iter().position(|byte| *byte == b'=')?;
            Some((&item[..equals], &item[equals + 1..]))
        })
}

/// Decodes a query's name or value. The `form_urlencoded` crate would replace invalid UTF-8.
fn form_decode(encoded: &[u8]) -> Cow<'_, [u8]> {
    if !encoded.contains(&b'+') {
        return percent_decode(encoded).into();
    }
    let unplus = |byte: &u8| if *byte == b'+' { b' ' } else { *byte };
    percent_decode(&encoded.iter().map(unplus).collect::<Vec<_>>())
        .collect::<Vec<_>>()
        .into()
}

/// Strips the quotes that may surround a cookie's value (RFC 6265, section 4.1.1).
fn unquote(value: &[u8]) -> &[u8] {
    match value {
        [b'"', inner @ .., b'"'] => inner,
        _ => value,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(target: &str, lines: &[(&'static str, &str)]) -> Result<Option<Vec<u8>>, AmbiguousKey> {
        let sources = ["query:room", "header:X-Room", "cookie:room", "path:2"];
        let mut headers = HeaderMap::new();
        for (name, value) in lines {
            headers.append(*name, value.parse().unwrap());
        }
        let sources = sources.map(|source| source.parse().unwrap());
        find(&sources, &target.parse().unwrap(), &headers)
    }

    #[test]
    fn every_source_decodes_to_the_same_bytes() {
        let expected = Ok(Some(b"a b+c".to_vec()));
        assert_eq!(key("/?x=1&%72oom=a+b%2Bc", &[]), expected);
        assert_eq!(key("/", &[("x-room", "a b+c")]), expected);
        assert_eq!(key("/", &[("cookie", "myroom=1; room=a%20b+c")]), expected);
        assert_eq!(key("/", &[("cookie", "room=\"a%20b+c\"")]), expected);
        assert_eq!(key("/rooms/a%20b+c/x", &[]), expected);
        assert_eq!(key("/?room=%FF", &[]), Ok(Some(vec![0xff])));
    }

    #[test]
    fn the_first_source_with_a_value_wins() {
        let conflicting = [("x-room", "b"), ("x-room", "c")];
        assert_eq!(key("/?room=a", &conflicting), Ok(Some(b"a".to_vec())));
        assert_eq!(
            key("/x/d?room=&room", &[("x-room", "")]),
            Ok(Some(b"d".to_vec()))
        );
        assert_eq!(key("/x/", &[]), Ok(None));
    }

    #[test]
    fn a_repeated_source_must_agree_with_itself_unless_it_is_a_cookie() {
        assert_eq!(key("/?room=a&room=%61", &[]), Ok(Some(b"a".to_vec())));
        assert_eq!(key("/?room=a&room=b&room=a", &[]), Err(AmbiguousKey));
        assert_eq!(
            key("/", &[("x-room", "a"), ("x-room", "b")]),
            Err(AmbiguousKey)
        );
        assert_eq!(
            key("/", &[("cookie", "room=a; room=c"), ("cookie", "room=b")]),
            Ok(Some(b"a".to_vec()))
        );
    }

    #[test]
    fn a_path_that_servers_normalize_differently_is_rejected_if_it_holds_the_key() {
        let is_valid = |source: &str, path| check_path(&[source.parse().unwrap()], path).is_ok();
        for path in [
            "/rooms/a/../lobby",
            "/rooms/./lobby",
            "/rooms/a/%2e%2E/lobby",
            "/rooms/a/..%2flobby",
            "/rooms/a/..;/lobby",
            "/rooms/a/..",
            "/rooms\\lobby/a",
            "//rooms/lobby",
            "/rooms//lobby",
            "/rooms//",
        ] {
            assert!(
                !is_valid("path:2", path) && is_valid("query:room", path),
                "{path}"
            );
        }
        for path in [
            "*",
            "/",
            "/rooms/",
            "/rooms/a//b",
            "/rooms/.../.a",
            "/rooms/a%5Cb",
        ] {
            assert!(is_valid("path:2", path), "{path}");
        }
    }

    #[test]
    fn spaces_around_a_name_are_ignored_and_separators_within_it_are_rejected() {
        for source in ["query:room", "header:room", "cookie:room", "path:2"] {
            let spaced = format!(" {} ", source.replace(':', " : "));
            assert_eq!(spaced.parse::<KeySource>().unwrap().to_string(), source);
        }
        for text in [
            "query: ",
            "query:a cookie:a",
            "cookie:a;cookie:b",
            "query:a=",
        ] {
            assert!(text.parse::<KeySource>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_source_needs_a_kind_and_a_name() {
        for text in ["room", "query:", "body:x", "path:0", "path:x", "header:a b"] {
            assert!(text.parse::<KeySource>().is_err(), "{text}");
        }
    }
}

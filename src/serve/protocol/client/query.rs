//! The query string of `/ws` and `/locate`.
//!
//! It is form-encoded, so `+` means a space. Known parameters are validated strictly.

use bytes::Bytes;
use percent_encoding::{percent_decode_str, percent_encode_byte};
use ringpost_base::util::hidden::Hidden;
use ringpost_chat::{OFFSET_END, Resume, is_epoch};
use ringpost_common::id::UserId;

use super::redirect::RedirectMode;
use crate::websocket::handshake::HandshakeError;

/// Parameters that are removed on redirect, because they are secret or apply to only one node.
const REMOVED_ON_REDIRECT: [&str; 4] = ["redirect", "token", "hop", "ticket"];

/// Printable characters that are escaped in a redirect URL: `#`, plus everything that RFC 3986
/// forbids in a query except brackets.
const MUST_ESCAPE: &[u8] = b"\"#<>\\^`{|}";

/// A client's query parameters. Unknown parameters are ignored.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Query {
    /// The user that the client claims to be. A node that does not use tokens trusts this value.
    /// Otherwise, it must match the authenticated user.
    pub user: Option<UserId>,
    pub redirect: Option<RedirectMode>,
    /// Whether the client has already been redirected, in which case this node must serve it.
    pub hop: bool,
    pub ticket: Option<Hidden>,
    /// The token, for clients that cannot set headers.
    pub token: Option<Hidden>,
    /// The position given by `epoch` and `offset`.
    pub resume: Resume,
}

impl Query {
    /// Parses the text after the `?`.
    ///
    /// Fails if any parameter contains an invalid escape or invalid UTF-8, or if a known parameter
    /// is duplicated or has an invalid value. Error messages never quote a value, because it could
    /// be a token.
    pub fn parse(raw: &str) -> Result<Self, HandshakeError> {
        let mut query = Self::default();
        let mut epoch = None;
        let mut offset = None;
        for pair in raw.split('&') {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = decode(name)?;
            let value = decode(value)?;
            let is_duplicate = match &*name {
                "user" => {
                    let user =
                        UserId::new(&value).map_err(|error| bad(format!("`user`: {error}")))?;
                    query.user.replace(user).is_some()
                }
                "redirect" => {
                    let mode = match &*value {
                        "http" => RedirectMode::Http,
                        "frame" => RedirectMode::Frame,
                        "never" => RedirectMode::Never,
                        _ => return Err(bad("`redirect` must be http, frame or never")),
                    };
                    query.redirect.replace(mode).is_some()
                }
                "hop" => std::mem::replace(&mut query.hop, true),
                "ticket" => query.ticket.replace(Hidden::new(value)).is_some(),
                "token" => query.token.replace(Hidden::new(value)).is_some(),
                "epoch" if !is_epoch(&value) => {
                    return Err(bad("`epoch` must be 1-64 characters from A-Z a-z 0-9 _ -"));
                }
                "epoch" => epoch.replace(value).is_some(),
                "offset" => offset.replace(parse_offset(&value)?).is_some(),
                _ => false,
            };
            if is_duplicate {
                return Err(bad(format!("`{name}` appears more than once")));
            }
        }
        query.resume = match (epoch, offset) {
            (None, None) => Resume::Unread,
            (Some(epoch), Some(offset)) => Resume::given(&epoch, offset),
            _ => return Err(bad("`epoch` and `offset` must be given together")),
        };
        Ok(query)
    }

    /// Returns the decoded value of the first parameter called `name`. Fails if the value contains
    /// an invalid escape or invalid UTF-8.
    pub fn parameter(raw: &str, name: &str) -> Result<Option<Bytes>, HandshakeError> {
        let mut pairs = raw.split('&').filter_map(|pair| pair.split_once('='));
        let value = pairs.find_map(|(key, value)| (key == name).then(|| decode(value)));
        Ok(value.transpose()?.map(Bytes::from))
    }

    /// Builds the query to use when redirecting a client during the handshake.
    ///
    /// This is the client's query without `redirect`, `token` and `ticket`, and with `hop=1`. The
    /// result is escaped, so it is safe to use in a header or a web page.
    pub fn onward(raw: &str) -> String {
        redirect_query(raw, &REMOVED_ON_REDIRECT)
    }

    /// Builds the query for a mid-session redirect. This is like [`Self::onward`], but also removes
    /// the position, because the client appends its current one.
    pub fn onward_without_position(raw: &str) -> String {
        redirect_query(
            raw,
            &[&REMOVED_ON_REDIRECT[..], &["epoch", "offset"]].concat(),
        )
    }
}

fn redirect_query(raw: &str, removed: &[&str]) -> String {
    let mut onward = String::with_capacity(raw.len() + "&hop=1".len());
    for pair in raw.split('&').filter(|pair| !pair.is_empty()) {
        let name = pair.split('=').next().unwrap_or_default();
        if !decode(name).is_ok_and(|name| removed.contains(&&*name)) {
            for byte in pair.bytes() {
                if byte.is_ascii_graphic() && !MUST_ESCAPE.contains(&byte) {
                    onward.push(char::from(byte));
                } else {
                    onward.push_str(percent_encode_byte(byte));
                }
            }
            onward.push('&');
        }
    }
    onward + "hop=1"
}

fn bad(message: impl Into<String>) -> HandshakeError {
    HandshakeError::new(400, message)
}

fn parse_offset(value: &str) -> Result<u64, HandshakeError> {
    match value.parse::<u64>() {
        // `parse` accepts a leading plus sign, which the protocol does not.
        Ok(offset) if offset < OFFSET_END && !value.starts_with('+') => Ok(offset),
        _ => Err(bad("`offset` must be a number below 2^53")),
    }
}

/// Decodes a name or value. Invalid escapes are rejected here because `percent_encoding` would pass
/// them through.
fn decode(text: &str) -> Result<String, HandshakeError> {
    let is_escape = |after: &str| {
        let digits = after.as_bytes().first_chunk::<2>();
        digits.is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit))
    };
    if !text.split('%').skip(1).all(is_escape) {
        return Err(bad("the query has an invalid % escape"));
    }
    let text = text.replace('+', " ");
    let decoded = percent_decode_str(&text).decode_utf8();
    Ok(decoded.map_err(|_| bad("the query is not UTF-8"))?.into())
}

#[cfg(test)]
mod tests;

//! The query of `/ws` and `/locate`: form-encoded (`+` is a space), and strict about known parameters.

use bytes::Bytes;
use percent_encoding::{percent_decode_str, percent_encode_byte};
use ringpost_base::id::UserId;
use ringpost_base::util::hidden::Hidden;
use ringpost_chat::{OFFSET_END, Resume, is_epoch};

use super::redirect::RedirectMode;
use crate::websocket::handshake::HandshakeError;

/// Parameters that a redirect drops: they are for one node only, or secret.
const DROPPED: [&str; 4] = ["redirect", "token", "hop", "ticket"];

/// Visible characters that a redirect escapes: `#`, and those that RFC 3986 forbids in a query, except brackets.
const NOT_IN_A_QUERY: &[u8] = b"\"#<>\\^`{|}";

/// The query of a client. Unknown parameters are ignored.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Query {
    /// The user that the client claims to be. A node without tokens believes it; otherwise it must match the authenticated user.
    pub user: Option<UserId>,
    pub redirect: Option<RedirectMode>,
    /// The client has been redirected before, so this node must serve it.
    pub hop: bool,
    pub ticket: Option<Hidden>,
    /// The token of a client that cannot set headers.
    pub token: Option<Hidden>,
    /// The position in `epoch` and `offset`.
    pub resume: Resume,
}

impl Query {
    /// Parses the text after the `?`. Refuses a broken escape or UTF-8 in any parameter, and a known parameter that is
    /// repeated or has an invalid value. The message quotes no value, since it may be a token.
    pub fn parse(raw: &str) -> Result<Self, HandshakeError> {
        let mut query = Self::default();
        let (mut epoch, mut offset) = (None, None);
        for pair in raw.split('&') {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let (name, value) = (decode(name)?, decode(value)?);
            let is_repeated = match &*name {
                "user" => {
                    let user = UserId::new(&value).map_err(|why| bad(format!("`user`: {why}")))?;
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
                    return Err(bad("`epoch` must be 1 to 64 of A-Z a-z 0-9 _ -"));
                }
                "epoch" => epoch.replace(value).is_some(),
                "offset" => offset.replace(read_offset(&value)?).is_some(),
                _ => false,
            };
            if is_repeated {
                return Err(bad(format!("`{name}` is given twice")));
            }
        }
        query.resume = match (epoch, offset) {
            (None, None) => Resume::Unread,
            (Some(epoch), Some(offset)) => Resume::given(&epoch, offset),
            _ => return Err(bad("`epoch` and `offset` must be given together")),
        };
        Ok(query)
    }

    /// Returns the decoded value of the first parameter with this name. Refuses a broken escape or UTF-8 in that value.
    pub fn parameter(raw: &str, name: &str) -> Result<Option<Bytes>, HandshakeError> {
        let mut pairs = raw.split('&').filter_map(|pair| pair.split_once('='));
        let value = pairs.find_map(|(key, value)| (key == name).then(|| decode(value)));
        Ok(value.transpose()?.map(Bytes::from))
    }

    /// The query for a redirect during the handshake: the parameters of the client without `redirect`, `token` and
    /// `ticket`, and with `hop=1`. It is escaped, so that it can go into a header or a page.
    pub fn onward(raw: &str) -> String {
        without(raw, &DROPPED)
    }

    /// The query for a later redirect: as [`Self::onward`], but without a position, since the client adds its new one.
    pub fn onward_later(raw: &str) -> String {
        without(raw, &[&DROPPED[..], &["epoch", "offset"]].concat())
    }
}

fn without(raw: &str, dropped: &[&str]) -> String {
    let mut onward = String::with_capacity(raw.len() + "&hop=1".len());
    for pair in raw.split('&').filter(|pair| !pair.is_empty()) {
        let name = pair.split('=').next().unwrap_or_default();
        if !decode(name).is_ok_and(|name| dropped.contains(&&*name)) {
            for byte in pair.bytes() {
                if byte.is_ascii_graphic() && !NOT_IN_A_QUERY.contains(&byte) {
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

fn read_offset(value: &str) -> Result<u64, HandshakeError> {
    let offset = value.parse().ok().filter(|_| !value.starts_with('+'));
    let offset = offset.filter(|offset| *offset < OFFSET_END);
    offset.ok_or_else(|| bad("`offset` must be a number below 2^53"))
}

/// Decodes a name or value. `percent_encoding` would keep broken escapes as they are, so they are refused here.
fn decode(text: &str) -> Result<String, HandshakeError> {
    let is_escape = |after: &str| {
        let digits = after.as_bytes().first_chunk::<2>();
        digits.is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit))
    };
    if !text.split('%').skip(1).all(is_escape) {
        return Err(bad("the query has a broken % escape"));
    }
    let text = text.replace('+', " ");
    let decoded = percent_decode_str(&text).decode_utf8();
    Ok(decoded.map_err(|_| bad("the query is not UTF-8"))?.into())
}

#[cfg(test)]
mod tests;

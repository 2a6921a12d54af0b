//! Validates and parses the query strings of HTTP API requests.

use percent_encoding::percent_decode_str;
use ringpost_base::id::Quoted;
use ringpost_common::id::UserId;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};
use utoipa::IntoParams;

use super::{Fault, bad};
use crate::client::checked_user;
use crate::client::json::schemas::Name;

/// Maximum number of users in one response.
pub const ROOM_USERS_MAX: u32 = 1000;

/// Checks that a query string contains only `known` parameters, each at most once and with a value.
///
/// Silently ignoring a parameter would be dangerous: a request meant to remove one message could
/// remove them all.
///
/// # Errors
/// Fails with a 400 that names the offending parameter.
pub fn check_query(
    method: &str,
    pattern: &str,
    known: &[String],
    query: &str,
) -> Result<(), Fault> {
    let mut seen = Vec::new();
    for part in query.split('&').filter(|part| !part.is_empty()) {
        let name = part.split_once('=').map_or(part, |(name, _)| name);
        if !known.iter().any(|known| known == name) {
            let accepted = match known {
                [] => "none".to_owned(),
                names => names.join(", "),
            };
            let name = Quoted::new(name);
            return Err(bad(format!(
                "unknown parameter {name}; {method} {pattern} takes {accepted}"
            )));
        }
        if name == part || seen.contains(&name) {
            return Err(bad(format!("`{name}` must be given once, with a value")));
        }
        seen.push(name);
    }
    Ok(())
}

/// Deserializes a query string into `T`. Unknown parameters are ignored here, and rejected by
/// [`check_query`].
///
/// # Errors
/// Fails with a 400 that names the parameter whose value is invalid.
pub fn parse_query<T: DeserializeOwned>(query: &str) -> Result<T, Fault> {
    // The parser would replace invalid UTF-8, which could change the name to that of another user
    // or room.
    if percent_decode_str(query).decode_utf8().is_err() {
        return Err(not_utf8());
    }
    let parameters = serde_urlencoded::Deserializer::new(form_urlencoded::parse(query.as_bytes()));
    serde_path_to_error::deserialize(parameters)
        .map_err(|error| bad(format!("`{}` {}", error.path(), error.inner())))
}

/// Returns the error for a path or query string that does not percent-decode to valid UTF-8.
pub fn not_utf8() -> Fault {
    bad("the name in the path or the query is not UTF-8")
}

/// A boolean parameter, written as `true`, `false`, `1` or `0`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flag(pub bool);

impl<'de> Deserialize<'de> for Flag {
    fn deserialize<D: Deserializer<'de>>(parameter: D) -> Result<Self, D::Error> {
        match &*String::deserialize(parameter)? {
            "true" | "1" => Ok(Self(true)),
            "false" | "0" => Ok(Self(false)),
            _ => Err(D::Error::custom("must be true or false")),
        }
    }
}

/// A page size between `MIN` and `MAX`, inclusive.
#[derive(Debug, Clone, Copy)]
pub struct Limit<const MIN: u32, const MAX: u32>(u32);

impl<const MIN: u32, const MAX: u32> Limit<MIN, MAX> {
    /// Returns the page size.
    pub fn get(self) -> u32 {
        self.0
    }
}

impl<'de, const MIN: u32, const MAX: u32> Deserialize<'de> for Limit<MIN, MAX> {
    fn deserialize<D: Deserializer<'de>>(parameter: D) -> Result<Self, D::Error> {
        match u32::deserialize(parameter) {
            Ok(limit) if (MIN..=MAX).contains(&limit) => Ok(Self(limit)),
            _ => Err(D::Error::custom(format!("must be {MIN} to {MAX}"))),
        }
    }
}

/// Pagination parameters for listing a room's users or members.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct UserPageQuery {
    /// A pagination cursor. Returns users whose IDs sort after this one. Pass the `next` value from
    /// the previous page.
    #[param(value_type = Option<Name>)]
    after: Option<String>,
    /// The maximum number of users to return.
    #[param(value_type = Option<u32>, minimum = 1, maximum = 1000, default = 1000)]
    limit: Option<Limit<1, ROOM_USERS_MAX>>,
}

impl UserPageQuery {
    /// Returns the last user on the previous page.
    ///
    /// # Errors
    /// Fails with a 400 if `after` is not a valid user ID.
    pub fn after(&self) -> Result<Option<UserId>, Fault> {
        Ok(self.after.as_deref().map(checked_user).transpose()?)
    }

    /// Returns the page size, or the default if none was given.
    pub fn limit(&self) -> u32 {
        self.limit.map_or(ROOM_USERS_MAX, Limit::get)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_page(query: &str) -> Result<(Option<UserId>, u32), Fault> {
        let page: UserPageQuery = parse_query(query)?;
        Ok((page.after()?, page.limit()))
    }

    #[test]
    fn parses_pagination_parameters() {
        let page =
            |after: Option<&str>, limit| Ok((after.map(|user| UserId::new(user).unwrap()), limit));
        for (text, expected) in [
            ("", page(None, 1000)),
            ("limit=7", page(None, 7)),
            ("after=b%26b&limit=1", page(Some("b&b"), 1)),
            ("after=b+b", page(Some("b b"), 1000)),
        ] {
            assert_eq!(parse_page(text), expected, "{text}");
        }
        for invalid in ["limit=0", "limit=1001", "limit=x", "after=", "after=%ff"] {
            assert_eq!(parse_page(invalid).unwrap_err().status, 400, "{invalid}");
        }
    }

    #[test]
    fn errors_name_the_invalid_parameter() {
        let fault = parse_page("after=b&limit=x").unwrap_err();
        assert_eq!(fault.message, "`limit` must be 1 to 1000");
    }

    #[test]
    fn rejects_unknown_and_duplicate_parameters() {
        let messages = "/v1/rooms/{room}/messages";
        let known = ["before", "since", "limit"].map(str::to_owned);
        for query in ["", "&", "limit=1", "since=0:0&limit=1&"] {
            assert_eq!(
                check_query("GET", messages, &known, query),
                Ok(()),
                "{query}"
            );
        }
        for query in ["id=1", "after=b", "x", "=1", "limit", "limit=1&limit=1"] {
            assert!(
                check_query("HEAD", messages, &known, query).is_err(),
                "{query}"
            );
        }
        let fault = check_query("DELETE", messages, &[], "limit=1").unwrap_err();
        let message = "unknown parameter \"limit\"; DELETE /v1/rooms/{room}/messages takes none";
        assert_eq!((fault.status, &*fault.message), (400, message));
    }
}

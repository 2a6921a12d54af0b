//! User authentication with tokens, redirect tickets and login callbacks.
//!
//! Each method produces a [`Principal`], which holds the user's identity and claims.
//!
//! *Invariant:* errors and debug output never contain a token, ticket or key.

mod backend;
mod key;
mod options;
pub mod provider;
mod signature;
pub mod ticket;
mod token;

use std::collections::BTreeSet;
use std::sync::Arc;

use ringpost_base::util::json::parse_object;
use ringpost_common::id::UserId;
use serde_json::Value;

pub use backend::{LoginDetails, LoginHeaders, LoginResponse};
pub use key::KeyError;
pub use key::{KeySet, MissingKey};
pub use options::{INFO_BYTES_MAX, OptionError, Overrides, SubscriptionOptions};
pub use ticket::{BadTicket, SpentTickets, TicketKey};
pub use token::TokenError;
pub use token::{ConnectionToken, Keyring, SignedClaims, SubscriptionToken, user_of};

/// A token's claims, keyed by name.
pub type Claims = serde_json::Map<String, Value>;

/// Claims that can differ between otherwise equivalent tokens (RFC 7519, section 4.1, and
/// Centrifugo's `expire_at`).
const PER_TOKEN_CLAIMS: [&str; 5] = ["exp", "nbf", "iat", "jti", "expire_at"];

/// A token's claims, in the compact form that a session keeps in memory.
///
/// Permissions are needed by many requests, so they are stored parsed. Everything else stays as
/// JSON text, which typically takes 0.5 KB rather than the 2.5 KB of a map.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionClaims {
    pub json: Box<str>,
    pub rooms: Permissions,
    pub users: Permissions,
    /// The channels listed in the `channels` and `subs` claims, sorted and deduplicated.
    pub channels: Box<[Box<str>]>,
    /// Whether the `channels` claim is something other than a list of strings. This does not
    /// invalidate the token, because not every protocol uses the claim.
    pub has_malformed_channels: bool,
    /// Any error in the `info`, `b64info` or `subs` claim. The token remains valid, and the claim
    /// is treated as absent.
    pub option_error: Option<OptionError>,
    /// See [`Principal::info`].
    pub info: Option<Arc<str>>,
    /// Whether only `sub` is known, so that any other claim could have any value.
    pub is_partial: bool,
}

/// A parsed `rooms` or `users` claim.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Permissions {
    pub valid: Box<[PermissionEntry]>,
    /// Whether the claim is not an object, or has invalid entries.
    pub is_malformed: bool,
}

/// One entry of a `rooms` or `users` claim, such as `"news:*":"r"`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PermissionEntry {
    pub pattern: Box<str>,
    /// `r`: the user may join and see presence.
    pub read: bool,
    /// `w`: the user may send.
    pub write: bool,
}

impl SessionClaims {
    /// Returns what is known about a user whose token the node has not seen.
    pub fn partial(user: &UserId) -> Self {
        let claims = Claims::from_iter([("sub".to_owned(), user.as_str().into())]);
        Self {
            is_partial: true,
            ..Self::new(&claims)
        }
    }

    /// Parses the permissions in `claims`, and stores the full set as JSON.
    pub fn new(claims: &Claims) -> Self {
        let permissions = |name| claims.get(name).map_or_default(Permissions::from_claim);
        let json = serde_json::to_string(claims).expect("claims serialize to JSON");
        let json = json.into();
        let rooms = permissions("rooms");
        let users = permissions("users");
        let info = options::info(claims);
        let subs_error = options::subs(claims).err();
        Self {
            json,
            rooms,
            users,
            is_partial: false,
            channels: channels(claims, subs_error.is_none()),
            has_malformed_channels: options::present(claims, "channels").is_some_and(|claim| {
                claim
                    .as_array()
                    .is_none_or(|names| !names.iter().all(Value::is_string))
            }),
            option_error: info.as_ref().err().copied().or(subs_error),
            info: info.unwrap_or_default(),
        }
    }

    /// Returns the channel and options of each `subs` entry that sets any option. This reparses all
    /// claims.
    pub fn subs(&self) -> Vec<(Box<str>, SubscriptionOptions)> {
        if self.channels.is_empty() {
            return Vec::new();
        }
        options::subs(&self.to_map()).unwrap_or_default()
    }

    /// Returns whether the `channels` or `subs` claim lists `name`.
    pub fn lists_channel(&self, name: &str) -> bool {
        self.channels
            .binary_search_by(|channel| (**channel).cmp(name))
            .is_ok()
    }

    /// Returns whether both tokens list the same channels in `channels` and `subs`, and have the
    /// same claim errors.
    pub fn has_same_channels(&self, other: &Self) -> bool {
        self.channels == other.channels
            && self.has_malformed_channels == other.has_malformed_channels
            && self.option_error == other.option_error
    }

    /// Reparses the claims. Returns an empty map if they are nested too deeply to parse, which
    /// cannot happen with claims from a token.
    pub fn to_map(&self) -> Claims {
        parse_object(self.json.as_bytes()).unwrap_or_default()
    }

    /// Returns a single claim. This reparses all claims.
    pub fn get(&self, name: &str) -> Option<Value> {
        self.to_map().remove(name)
    }

    /// Returns whether both tokens have the same claims, ignoring those that change with every
    /// token.
    pub fn is_equivalent_to(&self, other: &Self) -> bool {
        let stable_claims = |claims: &Self| {
            let mut claims = claims.to_map();
            claims.retain(|name, _| !PER_TOKEN_CLAIMS.contains(&name.as_str()));
            claims
        };
        stable_claims(self) == stable_claims(other)
    }
}

fn channels(claims: &Claims, has_valid_subs: bool) -> Box<[Box<str>]> {
    let channels = claims.get("channels").and_then(Value::as_array);
    let channels = channels.into_iter().flatten().filter_map(Value::as_str);
    let subs = claims
        .get("subs")
        .filter(|_| has_valid_subs)
        .and_then(Value::as_object);
    let subs = subs.into_iter().flat_map(|subs| subs.keys());
    let names: BTreeSet<_> = channels.chain(subs.map(String::as_str)).collect();
    names.into_iter().map(Box::from).collect()
}

impl Permissions {
    fn from_claim(claim: &Value) -> Self {
        let entries = claim.as_object();
        let entry = |(pattern, permissions): (&String, &Value)| {
            let permissions = permissions.as_str()?;
            ["r", "w", "rw", "wr"]
                .contains(&permissions)
                .then(|| PermissionEntry {
                    pattern: pattern.as_str().into(),
                    read: permissions.contains('r'),
                    write: permissions.contains('w'),
                })
        };
        let valid: Box<[_]> = entries.into_iter().flatten().filter_map(entry).collect();
        Self {
            is_malformed: entries.is_none_or(|entries| entries.len() != valid.len()),
            valid,
        }
    }
}

/// An authenticated user, with the claims from their token, ticket or login.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Principal {
    pub user: UserId,
    /// When the session needs a new token, if ever, in Unix milliseconds. Taken from `expire_at` if
    /// present, and otherwise from `exp`.
    pub expires_at: Option<u64>,
    /// The token's claims, or `None` if there is no token.
    pub claims: Option<Arc<SessionClaims>>,
    /// Whether the claims came from a login callback. Such a client has no token to refresh, and
    /// reconnects when the claims expire.
    pub is_from_backend: bool,
}

impl Principal {
    /// Creates a principal with no token, for an anonymous client or a node that does not use
    /// tokens.
    pub fn without_token(user: UserId) -> Self {
        Self {
            user,
            expires_at: None,
            claims: None,
            is_from_backend: false,
        }
    }

    /// Returns the `info` or `b64info` claim, which other clients see alongside this one. It is
    /// JSON of at most [`INFO_BYTES_MAX`] bytes.
    pub fn info(&self) -> Option<&Arc<str>> {
        self.claims.as_ref()?.info.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn session_claims(claims: &Value) -> SessionClaims {
        SessionClaims::new(claims.as_object().unwrap())
    }

    #[test]
    fn session_claims_round_trip() {
        let claims = json!({"sub": "alice", "te\"am": "r\u{e9}d", "n": 7, "rooms": {"a": "r"}});
        let session_claims = session_claims(&claims);
        assert_eq!(Value::from(session_claims.to_map()), claims);
        for (name, value) in claims.as_object().unwrap() {
            assert_eq!(session_claims.get(name).as_ref(), Some(value), "{name}");
        }
        assert_eq!(session_claims.get("a"), None);
    }

    #[test]
    fn an_invalid_entry_grants_no_permissions() {
        let session_claims = session_claims(&json!({
            "rooms": {"a": "r", "b": "w", "c": "wr", "d": "read", "e": ["r"], "f": ""},
            "users": "*",
        }));
        let permissions: Vec<_> = session_claims
            .rooms
            .valid
            .iter()
            .map(|entry| (&*entry.pattern, entry.read, entry.write))
            .collect();
        assert_eq!(
            permissions,
            [("a", true, false), ("b", false, true), ("c", true, true)]
        );
        assert!(session_claims.users.valid.is_empty());
        assert!(session_claims.rooms.is_malformed && session_claims.users.is_malformed);
        let good = self::session_claims(&json!({"rooms": {"a": "r", "b": "rw"}}));
        assert!(!good.rooms.is_malformed && !good.users.is_malformed);
    }

    #[test]
    fn compares_channels_by_name_only() {
        let first = session_claims(&json!({"channels": ["b", "a"]}));
        let is_same = |claims| session_claims(&claims).has_same_channels(&first);
        assert!(is_same(
            json!({"channels": ["a"], "subs": {"b": {"data": 1}}})
        ));
        for channels in [json!(["a"]), json!(["a", "b", "c"]), json!(["a", "b", 7])] {
            assert!(!is_same(json!({"channels": channels})), "{channels}");
        }
    }

    #[test]
    fn tokens_that_differ_only_in_times_and_ids_are_equivalent() {
        let first = session_claims(&json!({"sub": "a", "exp": 1, "jti": "x", "rooms": {"a": "r"}}));
        let later = session_claims(&json!({"sub": "a", "exp": 2, "iat": 1, "rooms": {"a": "r"}}));
        let fewer = session_claims(&json!({"sub": "a", "exp": 2, "rooms": {}}));
        assert!(first.is_equivalent_to(&later));
        assert!(!later.is_equivalent_to(&fewer));
    }
}

//! Authentication of users by tokens, by tickets of other nodes, and by the backend.
//!
//! *Invariant:* no error or debug output contains a token, a ticket or a key.

mod backend;
mod key;
mod options;
pub mod provider;
mod signature;
pub mod ticket;
mod token;

use std::collections::BTreeSet;
use std::sync::Arc;

use ringpost_base::id::UserId;
use ringpost_base::util::json::parse_object;
use serde_json::Value;

pub use backend::{LoginAnswer, LoginDetails, LoginHeaders};
pub use key::KeyError;
pub use key::{KeySet, MissingKey};
pub use options::{INFO_BYTES_MAX, OptionError, Overrides, SubscriptionOptions};
pub use ticket::{BadTicket, SpentTickets, TicketKey};
pub use token::TokenError;
pub use token::{ConnectionToken, Keyring, SignedClaims, SubscriptionToken, user_of};

/// The claims of a token, by their names.
pub type Claims = serde_json::Map<String, Value>;

/// Claims that differ between two tokens with the same rights (RFC 7519, 4.1, and Centrifugo's `expire_at`).
const PER_TOKEN_CLAIMS: [&str; 5] = ["exp", "nbf", "iat", "jti", "expire_at"];

/// The claims of a token in the memory of a session.
///
/// Many requests need the rights, so they are kept parsed. The rest stays JSON
/// text, which typically takes 0.5 KB; a map would take 2.5 KB.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionClaims {
    pub json: Box<str>,
    pub rooms: Permissions,
    pub users: Permissions,
    /// The names in the claims `channels` and `subs`, sorted, each once.
    pub channels: Box<[Box<str>]>,
    /// The claim `channels` is not a list of strings. The token is still valid, because not every protocol uses this claim.
    pub has_malformed_channels: bool,
    /// What is wrong with the claim `info`, `b64info` or `subs`. The token is still valid, and the claim counts as absent.
    pub option_error: Option<OptionError>,
    /// See [`Principal::info`].
    pub info: Option<Arc<str>>,
}

/// The claim `rooms` or `users`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Permissions {
    pub valid: Box<[Right]>,
    /// The claim is no object, or has invalid entries.
    pub is_malformed: bool,
}

/// An entry such as `"news:*":"r"`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Right {
    pub pattern: Box<str>,
    /// `r`: the user may join and see who is there.
    pub read: bool,
    /// `w`: the user may send.
    pub write: bool,
}

impl SessionClaims {
    /// Parses the rights in `claims`, and stores all claims as JSON.
    pub fn new(claims: &Claims) -> Self {
        let permissions = |name| claims.get(name).map(Permissions::of).unwrap_or_default();
        let json = serde_json::to_string(claims).expect("claims have a JSON form");
        let (json, rooms, users) = (json.into(), permissions("rooms"), permissions("users"));
        let (info, subs_error) = (options::info(claims), options::subs(claims).err());
        Self {
            json,
            rooms,
            users,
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

    /// Returns the entries of the claim `subs` that have any option, with their channels. This parses all claims.
    pub fn subs(&self) -> Vec<(Box<str>, SubscriptionOptions)> {
        if self.channels.is_empty() {
            return Vec::new();
        }
        options::subs(&self.to_map()).unwrap_or_default()
    }

    /// Returns whether the claim `channels` or `subs` has this name.
    pub fn names_channel(&self, name: &str) -> bool {
        self.channels
            .binary_search_by(|channel| (**channel).cmp(name))
            .is_ok()
    }

    /// Returns whether the claims `channels` and `subs` of another token name the same channels, and the token has the same
    /// faults.
    pub fn has_channels_of(&self, other: &Self) -> bool {
        self.channels == other.channels
            && self.has_malformed_channels == other.has_malformed_channels
            && self.option_error == other.option_error
    }

    /// Parses the claims again. If they are nested too deep to be parsed, they cannot
    /// have come from a token, and the result is empty.
    pub fn to_map(&self) -> Claims {
        parse_object(self.json.as_bytes()).unwrap_or_default()
    }

    /// Returns one claim. This parses all of them.
    pub fn get(&self, name: &str) -> Option<Value> {
        self.to_map().remove(name)
    }

    /// Returns true if another token has the same claims, except those that change with each token.
    pub fn says_the_same_as(&self, other: &Self) -> bool {
        let lasting = |claims: &Self| {
            let mut claims = claims.to_map();
            claims.retain(|name, _| !PER_TOKEN_CLAIMS.contains(&name.as_str()));
            claims
        };
        lasting(self) == lasting(other)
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
    fn of(claim: &Value) -> Self {
        let entries = claim.as_object();
        let right = |(pattern, permissions): (&String, &Value)| {
            let permissions = permissions.as_str()?;
            ["r", "w", "rw", "wr"]
                .contains(&permissions)
                .then(|| Right {
                    pattern: pattern.as_str().into(),
                    read: permissions.contains('r'),
                    write: permissions.contains('w'),
                })
        };
        let valid: Box<[_]> = entries.into_iter().flatten().filter_map(right).collect();
        Self {
            is_malformed: entries.is_none_or(|entries| entries.len() != valid.len()),
            valid,
        }
    }
}

/// An authenticated user, with what its token or ticket says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Principal {
    pub user: UserId,
    /// When the session needs a fresh token, in milliseconds since the Unix epoch, if ever: `expire_at`, or else `exp`.
    pub expires_at: Option<u64>,
    /// The claims of the token; `None` without a token.
    pub claims: Option<Arc<SessionClaims>>,
    /// The backend gave the claims, so the client has no token to renew. It connects again when they expire.
    pub is_of_backend: bool,
}

impl Principal {
    /// Returns a principal without a token: an anonymous client, or a user of a node that takes no tokens.
    pub fn without_token(user: UserId) -> Self {
        Self {
            user,
            expires_at: None,
            claims: None,
            is_of_backend: false,
        }
    }

    /// Returns what others see beside the client: the claim `info` or `b64info`, as JSON of at most [`INFO_BYTES_MAX`].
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
    fn session_claims_can_be_read_again() {
        let claims = json!({"sub": "alice", "te\"am": "r\u{e9}d", "n": 7, "rooms": {"a": "r"}});
        let session_claims = session_claims(&claims);
        assert_eq!(Value::from(session_claims.to_map()), claims);
        for (name, value) in claims.as_object().unwrap() {
            assert_eq!(session_claims.get(name).as_ref(), Some(value), "{name}");
        }
        assert_eq!(session_claims.get("a"), None);
    }

    #[test]
    fn an_invalid_entry_gives_no_permissions() {
        let session_claims = session_claims(&json!({
            "rooms": {"a": "r", "b": "w", "c": "wr", "d": "read", "e": ["r"], "f": ""},
            "users": "*",
        }));
        let permissions = session_claims.rooms.valid.iter();
        let permissions: Vec<_> = permissions
            .map(|right| (&*right.pattern, right.read, right.write))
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
    fn only_the_names_of_channels_tell_two_tokens_apart() {
        let first = session_claims(&json!({"channels": ["b", "a"]}));
        let is_same = |claims| session_claims(&claims).has_channels_of(&first);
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
        assert!(first.says_the_same_as(&later));
        assert!(!later.says_the_same_as(&fewer));
    }
}

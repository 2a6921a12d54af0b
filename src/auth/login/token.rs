//! Verifies the tokens of users: JSON Web Tokens (RFC 7519).
//!
//! `jsonwebtoken` reads the keys of a JWKS and knows the algorithms. Its `decode` is not used: it needs a provider for the
//! whole process, reads the clock, and parses a stranger's JSON in the way that [`parse_object`] avoids.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::Algorithm;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use serde_json::value::RawValue;

use super::key::{Key, KeyError};
use super::{Claims, Principal, SessionClaims};
use crate::config::{UserTrust, millis};
use crate::id::UserId;
use crate::util::json::parse_object;

/// Maximum length of a token, in bytes. An estimate; without it a message could have a much longer one.
const TOKEN_BYTES_MAX: usize = 16 * 1024;

/// The header of a token (RFC 7515, section 4.1).
#[derive(Deserialize)]
struct Header {
    alg: Box<RawValue>,
    kid: Option<String>,
    crit: Option<IgnoredAny>,
}

/// The claims that are checked. The derived parser refuses duplicates, which [`Claims`] would accept.
#[derive(Deserialize)]
#[expect(dead_code)]
struct Judged {
    sub: Option<IgnoredAny>,
    exp: Option<IgnoredAny>,
    nbf: Option<IgnoredAny>,
    aud: Option<IgnoredAny>,
    iss: Option<IgnoredAny>,
    rooms: Option<IgnoredAny>,
    users: Option<IgnoredAny>,
}

/// Keys that sign tokens. Without [`std::fmt::Debug`], so that no log can show them.
#[derive(Default)]
pub struct Keyring {
    keys: Vec<Key>,
}

/// Why a token is refused. The client gets the text, which quotes nothing of the token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The token is malformed, or requires an unsupported extension.
    #[error("this is not a token")]
    Malformed,
    #[error(
        "the token's algorithm (alg) is not supported: sign it with HS256/384/512, RS256/384/512, PS256/384/512, \
         ES256/384 or EdDSA"
    )]
    Algorithm,
    #[error(
        "the token is signed with {0:?}, and this node has no key for that (--jwt-keys, --jwt-secret-file)"
    )]
    NoKeyFor(Algorithm),
    #[error("the token names a key (kid) that this node does not have")]
    UnknownKey,
    #[error("the token's signature is wrong")]
    Signature,
    /// An issuer that builds its JSON by joining strings could be tricked into adding a second `sub`.
    #[error("the token gives one of the claims sub, exp, nbf, aud, iss, rooms and users twice")]
    Repeated,
    #[error("the token's {0} must be a number of seconds since 1970")]
    Time(&'static str),
    #[error("the token has expired")]
    Expired,
    #[error("the token is not valid yet")]
    NotYet,
    #[error("the token is not for this service (aud)")]
    Audience,
    #[error("the token is not from an accepted issuer (iss)")]
    Issuer,
    #[error("the token has no valid user id (sub): {0}")]
    User(String),
    /// The token has the claim `channel`, so it is for one room and must not open or renew a connection.
    #[error("this is the token of a subscription")]
    Subscription,
    #[error("the token is for another user or channel")]
    Channel,
}

impl Keyring {
    /// Adds a secret for HS256, HS384 and HS512.
    ///
    /// # Errors
    /// The secret is too short. The keyring is unchanged.
    pub fn add_secret(&mut self, secret: &[u8]) -> Result<(), KeyError> {
        self.keys.push(Key::of_secret(secret)?);
        Ok(())
    }

    /// Adds the keys in a file: PEM blocks, or a JWKS (RFC 7517).
    ///
    /// # Errors
    /// The file is invalid or has no usable key. The keyring is unchanged.
    pub fn add_file(&mut self, file: &[u8]) -> Result<(), KeyError> {
        self.keys.extend(Key::all_in(file)?);
        Ok(())
    }

    /// Verifies the token of a connection for these audiences and issuers, and returns its user. `now` is in Unix
    /// milliseconds.
    pub fn verify(
        &self,
        token: &str,
        wanted: &UserTrust,
        now: u64,
    ) -> Result<Principal, TokenError> {
        let claims = self.signed_claims(token)?;
        let principal = judge(&claims, wanted, now)?;
        if claims.contains_key("channel") {
            return Err(TokenError::Subscription);
        }
        Ok(principal)
    }

    /// Verifies the token of a user's subscription to a channel. Returns its expiry in Unix milliseconds, if it has one.
    pub fn verify_subscription(
        &self,
        token: &str,
        (user, channel): (&UserId, &str),
        wanted: &UserTrust,
        now: u64,
    ) -> Result<Option<u64>, TokenError> {
        let claims = self.signed_claims(token)?;
        let principal = judge(&claims, wanted, now)?;
        if principal.user != *user || claims.get("channel").is_none_or(|it| it != channel) {
            return Err(TokenError::Channel);
        }
        Ok(principal.expires_at)
    }

    /// Checks the signature of a token, and returns its claims.
    fn signed_claims(&self, token: &str) -> Result<Claims, TokenError> {
        if token.len() > TOKEN_BYTES_MAX {
            return Err(TokenError::Malformed);
        }
        let (signed, signature) = token.rsplit_once('.').ok_or(TokenError::Malformed)?;
        let (header, claims) = signed.split_once('.').ok_or(TokenError::Malformed)?;
        let header: Header = parse(&decode(header)?)?;
        let algorithm = parse(header.alg.get().as_bytes()).map_err(|_| TokenError::Algorithm)?;
        // No extensions are supported (RFC 7515, section 4.1.11).
        if header.crit.is_some() {
            return Err(TokenError::Malformed);
        }
        // A signature that is not base64url is malformed, not wrong.
        let signature = decode(signature)?;
        let mut keys = (self.keys.iter().filter(|key| key.serves(algorithm))).peekable();
        keys.peek().ok_or(TokenError::NoKeyFor(algorithm))?;
        // A key without an id is tried for all tokens, and a token without a `kid` with all keys.
        let id = &header.kid;
        let named = keys.filter(|key| key.id.is_none() || id.is_none() || key.id == *id);
        let mut named = named.peekable();
        named.peek().ok_or(TokenError::UnknownKey)?;
        if !named.any(|key| key.has_signed(signed, &signature, algorithm)) {
            return Err(TokenError::Signature);
        }
        let json = decode(claims)?;
        let claims = parse_object(&json).map_err(|_| TokenError::Malformed)?;
        // The JSON was parsed above, so a duplicate claim is the only possible error.
        parse::<Judged>(&json).map_err(|_| TokenError::Repeated)?;
        Ok(claims)
    }
}

fn judge(claims: &Claims, wanted: &UserTrust, now: u64) -> Result<Principal, TokenError> {
    let leeway = millis(wanted.leeway);
    let exp = time(claims, "exp")?;
    let latest = exp.map(|exp| exp.saturating_add(leeway));
    if latest.is_some_and(|latest| latest <= now) {
        return Err(TokenError::Expired);
    }
    // A token that is accepted only by the leeway expires at the end of the leeway, any other at its `exp`.
    let expires_at = exp.filter(|exp| *exp > now).or(latest);
    if time(claims, "nbf")?.is_some_and(|start| start > now.saturating_add(leeway)) {
        return Err(TokenError::NotYet);
    }
    if !is_accepted(claims.get("aud"), &wanted.audiences) {
        return Err(TokenError::Audience);
    }
    let issuer = claims.get("iss").filter(|issuer| issuer.is_string());
    if !is_accepted(issuer, &wanted.issuers) {
        return Err(TokenError::Issuer);
    }
    let user = claims.get("sub").and_then(Value::as_str);
    let user = user.ok_or_else(|| TokenError::User("it must be a string".to_owned()))?;
    Ok(Principal {
        user: UserId::new(user).map_err(|why| TokenError::User(why.to_string()))?,
        expires_at,
        claims: Some(Arc::new(SessionClaims::new(claims))),
    })
}

fn decode(part: &str) -> Result<Vec<u8>, TokenError> {
    (URL_SAFE_NO_PAD.decode(part)).map_err(|_| TokenError::Malformed)
}

fn parse<T: DeserializeOwned>(json: &[u8]) -> Result<T, TokenError> {
    serde_json::from_slice(json).map_err(|_| TokenError::Malformed)
}

/// Returns a time claim in milliseconds. An invalid time is an error, never ignored.
fn time(claims: &Claims, name: &'static str) -> Result<Option<u64>, TokenError> {
    let Some(value) = claims.get(name) else {
        return Ok(None);
    };
    let seconds = value.as_f64().filter(|seconds| *seconds >= 0.0);
    let seconds = seconds.ok_or(TokenError::Time(name))?;
    // The cast saturates, which only affects times after the year 10^9.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
    let ms = (seconds * 1000.0) as u64;
    Ok(Some(ms))
}

/// Returns true if a claim is one of the names or a list that has one of them, or if there are no names.
fn is_accepted(claim: Option<&Value>, names: &[String]) -> bool {
    let has_name = |value: &Value| names.iter().any(|name| value == name);
    names.is_empty()
        || match claim {
            Some(Value::Array(all)) => all.iter().any(has_name),
            claim => claim.is_some_and(has_name),
        }
}

#[cfg(test)]
mod tests;

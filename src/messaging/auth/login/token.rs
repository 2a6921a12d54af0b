//! Verifies the tokens of users: JSON Web Tokens (RFC 7519).
//!
//! `jsonwebtoken` reads the keys of a JWKS. Its `decode` is not used: it needs a crypto provider for the
//! whole process, reads the clock, and parses untrusted JSON in the unsafe way that [`parse_object`] avoids.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ringpost_base::config::{UserTrust, millis};
use ringpost_base::id::{ANONYMOUS_PREFIX, BACKEND_USER, UserId};
use ringpost_base::util::json::parse_object;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use serde_json::value::RawValue;

use super::key::{Key, KeyError, KeySet, MissingKey};
use super::options::{OptionError, SubscriptionOptions, present};
use super::signature::Algorithm;
use super::{Claims, Principal, SessionClaims};

/// Maximum length of a token, in bytes. The value is an estimate. Without a limit, a token could be as large as a message.
const TOKEN_BYTES_MAX: usize = 16 * 1024;

/// The header of a token (RFC 7515, section 4.1).
#[derive(Deserialize)]
struct Header {
    alg: Box<RawValue>,
    kid: Option<String>,
    crit: Option<IgnoredAny>,
}

/// The claims that must not occur twice in a token. Only its parser is used: the
/// derived one refuses duplicates, which [`Claims`] would accept.
#[derive(Deserialize)]
#[expect(dead_code)]
struct UniqueClaims {
    sub: Option<IgnoredAny>,
    exp: Option<IgnoredAny>,
    nbf: Option<IgnoredAny>,
    aud: Option<IgnoredAny>,
    iss: Option<IgnoredAny>,
    rooms: Option<IgnoredAny>,
    users: Option<IgnoredAny>,
    expire_at: Option<IgnoredAny>,
    channel: Option<IgnoredAny>,
    channels: Option<IgnoredAny>,
    subs: Option<IgnoredAny>,
    client_id: Option<IgnoredAny>,
}

/// What a valid token of a connection says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectionToken {
    /// `None` if `sub` is absent or empty: the token is for an anonymous client.
    pub user: Option<UserId>,
    /// See [`Principal::expires_at`].
    pub expires_at: Option<u64>,
    pub claims: Arc<SessionClaims>,
}

/// What a valid token of a subscription says.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SubscriptionToken {
    /// When the subscription needs a fresh token, in milliseconds since the Unix epoch, if ever.
    pub expires_at: Option<u64>,
    /// The token is only for the connection with this client id.
    pub client: Option<Box<str>>,
    pub options: SubscriptionOptions,
}

/// The keys that verify tokens. It does not implement [`std::fmt::Debug`], so that no log can show them.
#[derive(Clone, Default)]
pub struct Keyring {
    sets: Vec<Arc<KeySet>>,
}

/// The claims of a token whose signature is valid. Their content, such as expiry and audience, is not checked yet.
pub struct SignedClaims(Claims);

/// The parts of a token. Nothing of it is verified.
struct Unverified<'a> {
    algorithm: Algorithm,
    kid: Option<String>,
    /// The header and the claims, as they were signed.
    signed: &'a str,
    /// The claims in base64url.
    claims: &'a str,
    signature: Vec<u8>,
}

/// Why a token is refused. The client gets the text, which quotes nothing of the token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The token is malformed, or requires an unsupported extension.
    #[error("this is not a token")]
    Malformed,
    #[error(
        "the token's algorithm (alg) is not supported: sign it with HS256/384/512, RS256/384/512, PS256/384/512, \
         ES256/384/512 or EdDSA"
    )]
    Algorithm,
    #[error(
        "the token is signed with {0:?}, and this node has no key for that (--jwt-keys, --jwt-secret-file)"
    )]
    NoKeyFor(Algorithm),
    #[error("the token names a key (kid) that this node does not have")]
    UnknownKey,
    /// The only temporary error: the token may be good.
    #[error(
        "the token's key is unknown, and the keys of its issuer cannot be fetched now; try again in a few seconds"
    )]
    KeysUnavailable,
    #[error("the token's signature is wrong")]
    Signature,
    /// An issuer that builds its JSON by joining strings could be tricked into adding a second `sub`.
    #[error("the token gives a claim twice that names its user, its times or its rights")]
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
    #[error("the token has no user id (sub)")]
    NoUser,
    #[error(
        "the user id {BACKEND_USER}, and those that begin with {ANONYMOUS_PREFIX}, are reserved"
    )]
    Reserved,
    #[error(transparent)]
    Option(#[from] OptionError),
    /// The token has the claim `channel`, so it is for one room and must not open or renew a connection.
    #[error("this is the token of a subscription")]
    Subscription,
    #[error("the token is for another user, client or channel")]
    Channel,
}

impl Keyring {
    /// Adds a secret for HS256, HS384 and HS512.
    ///
    /// # Errors
    /// The secret is too short. The keyring is unchanged.
    pub fn add_secret(&mut self, secret: &[u8]) -> Result<(), KeyError> {
        self.add(KeySet::of_secret(secret)?.into());
        Ok(())
    }

    /// Adds the keys in a file: PEM blocks, a JWKS (RFC 7517), or an object of certificates by their ids.
    ///
    /// # Errors
    /// The file is invalid or has no usable key. The keyring is unchanged.
    pub fn add_file(&mut self, file: &[u8]) -> Result<(), KeyError> {
        self.add(KeySet::of_file(file)?.into());
        Ok(())
    }

    /// Adds the keys of a provider.
    pub fn add(&mut self, keys: Arc<KeySet>) {
        self.sets.push(keys);
    }

    /// Returns whether both keyrings share the same key sets, so that they accept the same tokens.
    pub fn is_same_as(&self, other: &Self) -> bool {
        self.sets
            .iter()
            .map(Arc::as_ptr)
            .eq(other.sets.iter().map(Arc::as_ptr))
    }

    /// If [`Self::check_signature`] has failed with an `error` that another key could
    /// resolve, describes the key that the token needs. This checks no signature.
    pub fn missing_key(token: &str, error: &TokenError) -> Option<MissingKey> {
        use TokenError::{Issuer, NoKeyFor, Signature, UnknownKey};
        // `Issuer` counts too: two issuers may share their keys, and only the other one's set may have been fetched so far.
        matches!(error, Signature | UnknownKey | NoKeyFor(_) | Issuer).then_some(())?;
        let token = Unverified::parse(token).ok()?;
        Some(MissingKey {
            issuer: issuer_of(&token.claims().ok()?).map(str::to_owned),
            algorithm: token.algorithm,
            has_id: token.kid.is_some(),
        })
    }

    /// Refuses a token that no key could make valid, which saves a fetch of keys. This matters for a client that wakes
    /// up with an old token whose key is retired: it learns that the token has expired, and so asks for a new one.
    pub fn check_unverified(token: &str, trust: &UserTrust, now: u64) -> Result<(), TokenError> {
        let claims = Unverified::parse(token)?.claims()?;
        check_audience_and_issuer(&claims, trust)?;
        expiry(&claims, trust, now).map(drop)
    }

    /// Verifies the token of a connection for these audiences and issuers. `now` is in Unix milliseconds.
    pub fn verify(
        &self,
        token: &str,
        trust: &UserTrust,
        now: u64,
    ) -> Result<ConnectionToken, TokenError> {
        self.check_signature(token)?.of_connection(trust, now)
    }

    /// Checks that a key for the token's issuer has signed it. Each key is tried at most once, which takes up to 1 ms (P-521).
    pub fn check_signature(&self, token: &str) -> Result<SignedClaims, TokenError> {
        let token = Unverified::parse(token)?;
        let mut signers = self.signers(&token).peekable();
        signers.peek().ok_or_else(|| self.signature_error(&token))?;
        let claims = token.claims()?;
        if !signers.any(|set| set.is_for(issuer_of(&claims))) {
            return Err(TokenError::Issuer);
        }
        Ok(SignedClaims(claims))
    }

    /// Returns the sets that have the key of the token's signature. Two issuers may have the same keys.
    fn signers(&self, token: &Unverified<'_>) -> impl Iterator<Item = &Arc<KeySet>> {
        let has_signed = |key: &Key| {
            token.may_be_of(key) && key.has_signed(token.signed, &token.signature, token.algorithm)
        };
        self.sets
            .iter()
            .filter(move |set| set.keys.iter().any(has_signed))
    }

    /// Returns the most precise error for a token whose signature no key verifies.
    fn signature_error(&self, token: &Unverified<'_>) -> TokenError {
        let keys = || self.sets.iter().flat_map(|set| &set.keys);
        if keys().any(|key| token.may_be_of(key)) {
            TokenError::Signature
        } else if keys().any(|key| key.serves(token.algorithm)) {
            TokenError::UnknownKey
        } else {
            TokenError::NoKeyFor(token.algorithm)
        }
    }
}

impl SignedClaims {
    /// Checks them as the claims of a connection, for these audiences and issuers. `now` is in Unix milliseconds.
    pub fn of_connection(
        &self,
        trust: &UserTrust,
        now: u64,
    ) -> Result<ConnectionToken, TokenError> {
        let Self(claims) = self;
        check_audience_and_issuer(claims, trust)?;
        let token = ConnectionToken::of(claims, trust, now)?;
        if present(claims, "channel").is_some_and(|channel| channel != "") {
            return Err(TokenError::Subscription);
        }
        Ok(token)
    }

    /// Returns the user that they name, whether or not they are valid.
    pub fn user(&self) -> Option<UserId> {
        user_of(&self.0).ok()?
    }

    /// Checks them as the claims of a subscription to a channel. The user is `None` for an anonymous client, whose token
    /// must have none either.
    pub fn of_subscription(
        &self,
        (user, channel): (Option<&UserId>, &str),
        trust: &UserTrust,
        now: u64,
    ) -> Result<SubscriptionToken, TokenError> {
        let Self(claims) = self;
        check_audience_and_issuer(claims, trust)?;
        let expires_at = expiry(claims, trust, now)?;
        if user_of(claims)?.as_ref() != user
            || claims
                .get("channel")
                .is_none_or(|claimed| claimed != channel)
        {
            return Err(TokenError::Channel);
        }
        let client = present(claims, "client").filter(|client| *client != "");
        let client = client.map(|client| client.as_str().ok_or(TokenError::Channel));
        Ok(SubscriptionToken {
            expires_at,
            client: client.transpose()?.map(Box::from),
            options: SubscriptionOptions::of(claims)?,
        })
    }
}

impl<'a> Unverified<'a> {
    fn parse(token: &'a str) -> Result<Self, TokenError> {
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
        Ok(Self {
            algorithm,
            kid: header.kid,
            signed,
            claims,
            // A signature that is not base64url is malformed, not wrong.
            signature: decode(signature)?,
        })
    }

    /// Returns whether `key` should be tried for this token. A key without an id is
    /// tried for all tokens, and a token without a `kid` with all keys.
    fn may_be_of(&self, key: &Key) -> bool {
        key.serves(self.algorithm) && (key.id.is_none() || self.kid.is_none() || key.id == self.kid)
    }

    fn claims(&self) -> Result<Claims, TokenError> {
        let json = decode(self.claims)?;
        let claims = parse_object(&json).map_err(|_| TokenError::Malformed)?;
        // The JSON was parsed above, so a duplicate claim is the only possible error.
        parse::<UniqueClaims>(&json).map_err(|_| TokenError::Repeated)?;
        Ok(claims)
    }
}

fn issuer_of(claims: &Claims) -> Option<&str> {
    claims.get("iss")?.as_str()
}

/// Checks whom a token is for, and whom it is from.
fn check_audience_and_issuer(claims: &Claims, trust: &UserTrust) -> Result<(), TokenError> {
    // The access tokens of Cognito have no `aud`. They name the application in `client_id`.
    let audience = claims.get("aud").or_else(|| claims.get("client_id"));
    if !is_accepted(audience, &trust.audiences) {
        return Err(TokenError::Audience);
    }
    let issuer = claims.get("iss").filter(|issuer| issuer.is_string());
    if !is_accepted(issuer, &trust.issuers) {
        return Err(TokenError::Issuer);
    }
    Ok(())
}

impl ConnectionToken {
    /// Reads claims whose origin is trusted, and checks their times. `now` is in Unix milliseconds.
    pub fn of(claims: &Claims, trust: &UserTrust, now: u64) -> Result<Self, TokenError> {
        let expires_at = expiry(claims, trust, now)?;
        Ok(Self {
            user: user_of(claims)?,
            expires_at,
            claims: Arc::new(SessionClaims::new(claims)),
        })
    }

    /// Returns the token's user, or [`TokenError::NoUser`].
    pub fn into_principal(self) -> Result<Principal, TokenError> {
        Ok(Principal {
            user: self.user.ok_or(TokenError::NoUser)?,
            expires_at: self.expires_at,
            claims: Some(self.claims),
            is_of_backend: false,
        })
    }
}

/// Checks the times of a token. Returns when the session or subscription that it
/// authorises expires, in Unix milliseconds, if ever.
///
/// If the token has `expire_at`, that is the expiry (0 means never), and `exp` only
/// limits how long the token can be presented. Without `expire_at`, `exp` means both.
fn expiry(claims: &Claims, trust: &UserTrust, now: u64) -> Result<Option<u64>, TokenError> {
    let leeway = millis(trust.leeway);
    // A token that is accepted only by the leeway expires at the end of the leeway, any other at its own time.
    let end = |at: u64| {
        let ends = [at, at.saturating_add(leeway)];
        ends.into_iter()
            .find(|end| *end > now)
            .ok_or(TokenError::Expired)
    };
    let exp = time(claims, "exp")?.map(end).transpose()?;
    if time(claims, "nbf")?.is_some_and(|start| start > now.saturating_add(leeway)) {
        return Err(TokenError::NotYet);
    }
    if present(claims, "expire_at").is_none() {
        return Ok(exp);
    }
    let expire_at = time(claims, "expire_at")?.filter(|at| *at > 0);
    expire_at.map(end).transpose()
}

/// Returns the user in `sub`, or `None` if that is absent or empty. Integers are
/// accepted, because many frameworks put a database id there.
///
/// # Errors
/// `TokenError::User`.
pub fn user_of(claims: &Claims) -> Result<Option<UserId>, TokenError> {
    let user = match present(claims, "sub") {
        None => return Ok(None),
        Some(Value::String(name)) if name.is_empty() => return Ok(None),
        Some(Value::String(name)) => UserId::new(name),
        // A number beyond 64 bits is parsed as a float and loses digits, so it could name another user.
        Some(Value::Number(number)) if !number.is_f64() => UserId::new(&number.to_string()),
        Some(_) => {
            let why = "it must be a string, or a whole number of at most 64 bits";
            return Err(TokenError::User(why.to_owned()));
        }
    };
    match user.map_err(|why| TokenError::User(why.to_string()))? {
        user if user.is_reserved() => Err(TokenError::Reserved),
        user => Ok(Some(user)),
    }
}

fn decode(part: &str) -> Result<Vec<u8>, TokenError> {
    URL_SAFE_NO_PAD
        .decode(part)
        .map_err(|_| TokenError::Malformed)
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

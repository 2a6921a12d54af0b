//! Verification of user tokens, which are JSON Web Tokens (RFC 7519).
//!
//! A token is verified in three steps:
//!
//! 1. `Unverified::parse` splits it, and reads the algorithm and key ID (`kid`) from its header.
//! 2. `Keyring::check_signature` finds a key that verifies the signature and is valid for the
//!    token's issuer. If there is none, the caller may fetch new keys and try again.
//! 3. `SignedClaims` validates the audience, issuer, timestamps and user.
//!
//! A *connection token* authenticates a session. A *subscription token* has a `channel` claim, and
//! admits a client to that one room.
//!
//! `jsonwebtoken` is used only to parse JWKS keys. Its `decode` function requires a process-wide
//! crypto provider, reads the clock, and parses untrusted JSON in the unsafe way that
//! [`parse_object`] avoids.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ringpost_base::config::millis;
use ringpost_base::util::json::parse_object;
use ringpost_base::util::raw_json::OwnedJson;
use ringpost_common::config::UserAuthConfig;
use ringpost_common::id::{ANONYMOUS_PREFIX, BACKEND_USER, UserId};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;

use super::key::{Key, KeyError, KeySet, MissingKey};
use super::options::{OptionError, SubscriptionOptions, present};
use super::signature::Algorithm;
use super::{Claims, Principal, SessionClaims};

/// Maximum token length in bytes. The value is an estimate. Without a limit, a token could be as
/// large as a message.
const TOKEN_BYTES_MAX: usize = 16 * 1024;

/// A token's header (RFC 7515, section 4.1).
#[derive(Deserialize)]
struct Header {
    alg: OwnedJson,
    kid: Option<String>,
    crit: Option<IgnoredAny>,
}

/// The claims that must not appear twice in a token. This type exists only for its derived
/// deserializer, which rejects the duplicate keys that [`Claims`] would accept.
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

/// The contents of a valid connection token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectionToken {
    /// `None` if `sub` is absent or empty, which means that the token is for an anonymous client.
    pub user: Option<UserId>,
    /// See [`Principal::expires_at`].
    pub expires_at: Option<u64>,
    pub claims: Arc<SessionClaims>,
}

/// The contents of a valid subscription token.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SubscriptionToken {
    /// When the subscription needs a new token, if ever, in Unix milliseconds.
    pub expires_at: Option<u64>,
    /// If set, the token is valid only for the connection with this client ID.
    pub client: Option<Box<str>>,
    pub options: SubscriptionOptions,
}

/// The keys used to verify tokens. Does not implement [`std::fmt::Debug`], so that keys cannot be
/// logged.
#[derive(Clone, Default)]
pub struct Keyring {
    sets: Vec<Arc<KeySet>>,
}

/// The claims of a token with a valid signature. The claims themselves, such as expiry and
/// audience, have not been validated yet.
pub struct SignedClaims(Claims);

/// A token that has been split into its parts but not verified.
struct Unverified<'a> {
    algorithm: Algorithm,
    kid: Option<String>,
    /// The encoded header and claims, exactly as they were signed.
    signed: &'a str,
    /// The base64url-encoded claims.
    claims: &'a str,
    signature: Vec<u8>,
}

/// Why a token was rejected. The message is sent to the client, and never includes any part of the
/// token.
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
    #[error("the token uses a key (kid) that this node does not have")]
    UnknownKey,
    /// The only transient error. The token may be valid.
    #[error(
        "the token's key is unknown, and the keys of its issuer cannot be fetched now; try again in a few seconds"
    )]
    KeysUnavailable,
    #[error("the token's signature is invalid")]
    Signature,
    /// An issuer that builds JSON by string concatenation could be tricked into adding a second
    /// `sub`.
    #[error("the token has a duplicate claim for its user, validity period or permissions")]
    DuplicateClaim,
    #[error("the token's {0} must be a number of seconds since 1970")]
    Time(&'static str),
    #[error("the token has expired")]
    Expired,
    #[error("the token is not valid yet")]
    NotYet,
    #[error("the token is not for this service (aud): it must have an audience in --jwt-audience")]
    Audience,
    /// Contains the claim that names the audience.
    #[error("the token has an audience ({0}); to accept it, set --jwt-audience to that value")]
    UnexpectedAudience(&'static str),
    #[error("the token is not from an accepted issuer (iss)")]
    Issuer,
    #[error("the token has no valid user ID (sub): {0}")]
    User(String),
    #[error("the token has no user ID (sub)")]
    NoUser,
    #[error("the user ID {BACKEND_USER} and IDs that start with {ANONYMOUS_PREFIX} are reserved")]
    Reserved,
    #[error(transparent)]
    Option(#[from] OptionError),
    /// The token has a `channel` claim, so it applies to one room and must not open or refresh a
    /// connection.
    #[error("this is a subscription token")]
    Subscription,
    #[error("the token is for another user, client or channel")]
    Channel,
}

impl Keyring {
    /// Adds a secret for HS256, HS384 and HS512.
    ///
    /// # Errors
    ///
    /// Fails if the secret is too short, and leaves the keyring unchanged.
    pub fn add_secret(&mut self, secret: &[u8]) -> Result<(), KeyError> {
        self.add(KeySet::from_secret(secret)?.into());
        Ok(())
    }

    /// Adds the keys from a file that contains PEM blocks, a JWKS (RFC 7517), or a JSON object that
    /// maps key IDs to certificates.
    ///
    /// # Errors
    ///
    /// Fails if the file is invalid or has no usable key, and leaves the keyring unchanged.
    pub fn add_file(&mut self, file: &[u8]) -> Result<(), KeyError> {
        self.add(KeySet::from_file(file)?.into());
        Ok(())
    }

    /// Adds a provider's key set.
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

    /// Describes the key that `token` needs, if [`Self::check_signature`] failed with an `error`
    /// that another key could resolve. Does not verify the signature.
    pub fn missing_key(token: &str, error: &TokenError) -> Option<MissingKey> {
        use TokenError::{Issuer, NoKeyFor, Signature, UnknownKey};
        // `Issuer` is included because two issuers may share keys, and so far only the other
        // issuer's set may have been fetched.
        if !matches!(error, Signature | UnknownKey | NoKeyFor(_) | Issuer) {
            return None;
        }
        let token = Unverified::parse(token).ok()?;
        Some(MissingKey {
            issuer: issuer_of(&token.claims().ok()?).map(str::to_owned),
            algorithm: token.algorithm,
            has_id: token.kid.is_some(),
        })
    }

    /// Rejects a token that no key could make valid, which avoids a key fetch.
    ///
    /// This matters when a client wakes up with an old token whose key has been retired. The client
    /// is told that the token has expired, which prompts it to get a new one.
    pub fn check_unverified(
        token: &str,
        trust: &UserAuthConfig,
        now: u64,
    ) -> Result<(), TokenError> {
        let claims = Unverified::parse(token)?.claims()?;
        check_audience_and_issuer(&claims, trust)?;
        expiry(&claims, trust, now).map(drop)
    }

    /// Verifies a connection token against the configured audiences and issuers. `now` is in Unix
    /// milliseconds.
    pub fn verify(
        &self,
        token: &str,
        trust: &UserAuthConfig,
        now: u64,
    ) -> Result<ConnectionToken, TokenError> {
        self.check_signature(token)?.validate_connection(trust, now)
    }

    /// Checks that the token was signed by a key that is valid for its issuer. Each key is tried at
    /// most once, which takes up to 1 ms (for P-521).
    pub fn check_signature(&self, token: &str) -> Result<SignedClaims, TokenError> {
        let token = Unverified::parse(token)?;
        // Verify the signature before parsing the claims. Then check that one of the sets that
        // verify it may be used for the claimed issuer.
        let mut signers = self.signers(&token).peekable();
        if signers.peek().is_none() {
            return Err(self.signature_error(&token));
        }
        let claims = token.claims()?;
        if !signers.any(|set| set.is_for(issuer_of(&claims))) {
            return Err(TokenError::Issuer);
        }
        Ok(SignedClaims(claims))
    }

    /// Returns the key sets that can verify the token's signature. There may be several, because
    /// issuers can share keys.
    fn signers(&self, token: &Unverified<'_>) -> impl Iterator<Item = &Arc<KeySet>> {
        let verifies = |key: &Key| {
            token.matches_key(key) && key.verify(token.signed, &token.signature, token.algorithm)
        };
        self.sets
            .iter()
            .filter(move |set| set.keys.iter().any(verifies))
    }

    /// Returns the most specific error for a token that no key can verify.
    fn signature_error(&self, token: &Unverified<'_>) -> TokenError {
        let keys = || self.sets.iter().flat_map(|set| &set.keys);
        if keys().any(|key| token.matches_key(key)) {
            TokenError::Signature
        } else if keys().any(|key| key.supports(token.algorithm)) {
            TokenError::UnknownKey
        } else {
            TokenError::NoKeyFor(token.algorithm)
        }
    }
}

impl SignedClaims {
    /// Validates the claims as a connection token, against the configured audiences and issuers.
    /// `now` is in Unix milliseconds.
    pub fn validate_connection(
        &self,
        trust: &UserAuthConfig,
        now: u64,
    ) -> Result<ConnectionToken, TokenError> {
        let Self(claims) = self;
        check_audience_and_issuer(claims, trust)?;
        let token = ConnectionToken::from_claims(claims, trust, now)?;
        if present(claims, "channel").is_some_and(|channel| channel != "") {
            return Err(TokenError::Subscription);
        }
        Ok(token)
    }

    /// Returns the user in `sub`, without validating the other claims.
    pub fn user(&self) -> Option<UserId> {
        user_of(&self.0).ok()?
    }

    /// Validates the claims as a subscription token for `user` and `channel`. `user` is `None` for
    /// an anonymous client, whose token must not specify a user either.
    pub fn validate_subscription(
        &self,
        user: Option<&UserId>,
        channel: &str,
        trust: &UserAuthConfig,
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
        // The `client` claim is optional, but must be a string if it is set.
        let client = present(claims, "client").filter(|client| *client != "");
        let client = client.map(|client| client.as_str().ok_or(TokenError::Channel));
        Ok(SubscriptionToken {
            expires_at,
            client: client.transpose()?.map(Box::from),
            options: SubscriptionOptions::from_claims(claims)?,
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
            // A signature that is not base64url counts as malformed rather than invalid.
            signature: decode(signature)?,
        })
    }

    /// Returns whether to try `key` for this token. A key without an ID is tried for every token,
    /// and a token without a `kid` is tried with every key.
    fn matches_key(&self, key: &Key) -> bool {
        key.supports(self.algorithm)
            && (key.id.is_none() || self.kid.is_none() || key.id == self.kid)
    }

    fn claims(&self) -> Result<Claims, TokenError> {
        let json = decode(self.claims)?;
        let claims = parse_object(&json).map_err(|_| TokenError::Malformed)?;
        // The JSON parsed successfully above, so the only possible error is a duplicate claim.
        parse::<UniqueClaims>(&json).map_err(|_| TokenError::DuplicateClaim)?;
        Ok(claims)
    }
}

fn issuer_of(claims: &Claims) -> Option<&str> {
    claims.get("iss")?.as_str()
}

/// Checks the `aud` and `iss` claims against the configured values. A token that has an audience is
/// meant for that audience only, even if none is configured (RFC 7519, section 4.1.3).
fn check_audience_and_issuer(claims: &Claims, trust: &UserAuthConfig) -> Result<(), TokenError> {
    // Some libraries encode an unset field as an empty string or list.
    let is_empty = |claim: &Value| claim == "" || claim.as_array().is_some_and(Vec::is_empty);
    let claim = |name| present(claims, name).filter(|claim| !is_empty(claim));
    // Cognito access tokens have no `aud`, and identify the application in `client_id` instead.
    let name = ["aud", "client_id"]
        .into_iter()
        .find(|name| claim(*name).is_some());
    // A token without an issuer is the application's own, whose `client_id` can mean anything.
    let is_audience = |name: &&str| *name == "aud" || claim("iss").is_some();
    if let Some(name) = name.filter(|name| trust.audiences.is_empty() && is_audience(name)) {
        return Err(TokenError::UnexpectedAudience(name));
    }
    if !is_accepted(name.and_then(claim), &trust.audiences) {
        return Err(TokenError::Audience);
    }
    let issuer = claims.get("iss").filter(|issuer| issuer.is_string());
    if !is_accepted(issuer, &trust.issuers) {
        return Err(TokenError::Issuer);
    }
    Ok(())
}

impl ConnectionToken {
    /// Builds a token from trusted claims, and validates their timestamps. `now` is in Unix
    /// milliseconds.
    pub fn from_claims(
        claims: &Claims,
        trust: &UserAuthConfig,
        now: u64,
    ) -> Result<Self, TokenError> {
        let expires_at = expiry(claims, trust, now)?;
        Ok(Self {
            user: user_of(claims)?,
            expires_at,
            claims: Arc::new(SessionClaims::new(claims)),
        })
    }

    /// Converts the token into a [`Principal`]. Fails with [`TokenError::NoUser`] if it has no
    /// user.
    pub fn into_principal(self) -> Result<Principal, TokenError> {
        Ok(Principal {
            user: self.user.ok_or(TokenError::NoUser)?,
            expires_at: self.expires_at,
            claims: Some(self.claims),
            is_from_backend: false,
        })
    }
}

/// Validates a token's timestamps. Returns when the session or subscription that it authorizes
/// expires, if ever, in Unix milliseconds.
///
/// If the token has `expire_at`, that is the expiry (0 means never), and `exp` only limits how long
/// the token can be presented. Otherwise, `exp` serves both purposes.
fn expiry(claims: &Claims, trust: &UserAuthConfig, now: u64) -> Result<Option<u64>, TokenError> {
    let leeway = millis(trust.leeway);
    // A token that is accepted only because of the leeway expires when the leeway ends. Any other
    // token expires at its stated time.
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

/// Returns the user in `sub`, or `None` if the claim is absent or empty. Integers are accepted,
/// because many frameworks put a database ID there.
///
/// # Errors
///
/// Fails with [`TokenError::User`] if `sub` is not a valid user ID, or [`TokenError::Reserved`] if
/// the ID is reserved.
pub fn user_of(claims: &Claims) -> Result<Option<UserId>, TokenError> {
    let user = match present(claims, "sub") {
        None => return Ok(None),
        Some(Value::String(name)) if name.is_empty() => return Ok(None),
        Some(Value::String(name)) => UserId::new(name),
        // A number that exceeds 64 bits is parsed as a float and loses digits, so it could identify
        // the wrong user.
        Some(Value::Number(number)) if !number.is_f64() => UserId::new(&number.to_string()),
        Some(_) => {
            let reason = "it must be a string, or a whole number of at most 64 bits";
            return Err(TokenError::User(reason.to_owned()));
        }
    };
    match user.map_err(|reason| TokenError::User(reason.to_string()))? {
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

/// Returns a timestamp claim in milliseconds. An invalid value is an error rather than being
/// ignored.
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

/// Returns `true` if `names` is empty, or if the claim is one of `names` or a list that contains
/// one.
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

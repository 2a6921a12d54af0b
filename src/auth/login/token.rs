//! Tokens of users: JSON Web Tokens (RFC 7519), signed by HS256, RS256, ES256 or `EdDSA`.
//!
//! Signatures are verified by *ring*, like those of TLS. The JWT libraries would add a second cryptography library.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;
use ring::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use rustls::pki_types::{AlgorithmIdentifier, alg_id};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use serde_json::value::RawValue;

use super::{Claims, KeptClaims, Principal};
use crate::config::{UserTrust, millis};
use crate::id::UserId;
use crate::util::json::{parse_object, parse_value};

/// Minimum length of an HS256 secret, in bytes (RFC 7518, section 3.2).
const SECRET_BYTES_MIN: usize = 32;
/// Maximum length of a token, in bytes. An estimate; without it a message could have a much longer one.
const TOKEN_BYTES_MAX: usize = 16 * 1024;
/// First byte and length of an uncompressed P-256 point (SEC 1, section 2.3.3).
const UNCOMPRESSED: u8 = 4;
const P256_POINT_BYTES: usize = 65;
/// Length of an Ed25519 key (RFC 8032, section 5.1.5).
const ED25519_KEY_BYTES: usize = 32;

/// Reasons why a file of keys is refused. They quote nothing of the file.
const NO_KEYS: &str =
    "it is neither a public key in PEM nor a JWKS (JSON); a secret belongs to --jwt-secret-file";
const NO_PUBLIC_KEY: &str = "it is no public key for RS256, ES256 (P-256) or EdDSA (Ed25519); an RSA key needs 2048 to 8192 bits";

/// Signature algorithm of a token (RFC 7518, section 3.1, and RFC 8037).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub enum Algorithm {
    HS256,
    RS256,
    ES256,
    /// Ed25519.
    EdDSA,
}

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

struct Key {
    /// The `kid` of the key; `None` if the key is tried for all tokens.
    id: Option<String>,
    /// Each key has a single algorithm. If a public key were accepted as an HS256 secret, anyone could sign tokens.
    algorithm: Algorithm,
    /// A secret, an `RSAPublicKey` (RFC 8017, appendix A.1.1), an uncompressed P-256 point, or an Ed25519 key.
    bytes: Vec<u8>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The token is malformed, or requires an unsupported extension.
    #[error("this is not a token")]
    Malformed,
    #[error(
        "the token's algorithm (alg) is not supported: sign it with HS256, RS256, ES256 or EdDSA"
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
    pub fn add_secret(&mut self, secret: &[u8]) -> Result<(), &'static str> {
        let key = Key::new(Algorithm::HS256, secret);
        let rule = "a secret must have at least 32 bytes, such as 64 random hex digits";
        self.keys.push(key.ok_or(rule)?);
        Ok(())
    }

    /// Adds the keys in a file: PEM blocks, or a JWKS (RFC 7517).
    ///
    /// # Errors
    /// The file is invalid or has no usable key. The keyring is unchanged.
    pub fn add_file(&mut self, file: &[u8]) -> Result<(), &'static str> {
        let text = std::str::from_utf8(file).map_err(|_| NO_KEYS)?;
        let is_json = text.trim_start().starts_with('{');
        (self.keys).extend(if is_json { jwks(text)? } else { pem(text)? });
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
        let signature = decode(signature)?;
        let mut keys = (self.keys.iter().filter(|key| key.algorithm == algorithm)).peekable();
        keys.peek().ok_or(TokenError::NoKeyFor(algorithm))?;
        // A key without an id is tried for all tokens, and a token without a `kid` with all keys.
        let id = &header.kid;
        let named = keys.filter(|key| key.id.is_none() || id.is_none() || key.id == *id);
        let mut named = named.peekable();
        named.peek().ok_or(TokenError::UnknownKey)?;
        if !named.any(|key| key.has_signed(signed.as_bytes(), &signature)) {
            return Err(TokenError::Signature);
        }
        let json = decode(claims)?;
        let claims = parse_object(&json).map_err(|_| TokenError::Malformed)?;
        // The JSON was parsed above, so a duplicate claim is the only possible error.
        parse::<Judged>(&json).map_err(|_| TokenError::Repeated)?;
        Ok(claims)
    }
}

impl Key {
    /// Returns `None` if the key is too weak, or could verify no signature.
    fn new(algorithm: Algorithm, bytes: &[u8]) -> Option<Self> {
        let fits = match algorithm {
            Algorithm::HS256 => bytes.len() >= SECRET_BYTES_MIN,
            Algorithm::RS256 => is_usable_rsa_key(bytes),
            Algorithm::ES256 => bytes.len() == P256_POINT_BYTES,
            Algorithm::EdDSA => bytes.len() == ED25519_KEY_BYTES,
        };
        fits.then(|| Self {
            id: None,
            algorithm,
            bytes: bytes.to_vec(),
        })
    }

    fn has_signed(&self, message: &[u8], signature: &[u8]) -> bool {
        let how: &dyn VerificationAlgorithm = match self.algorithm {
            Algorithm::HS256 => {
                let key = hmac::Key::new(hmac::HMAC_SHA256, &self.bytes);
                return hmac::verify(&key, message, signature).is_ok();
            }
            Algorithm::RS256 => &signature::RSA_PKCS1_2048_8192_SHA256,
            Algorithm::ES256 => &signature::ECDSA_P256_SHA256_FIXED,
            Algorithm::EdDSA => &signature::ED25519,
        };
        let key = UnparsedPublicKey::new(how, &self.bytes);
        key.verify(message, signature).is_ok()
    }
}

/// Returns whether *ring* verifies signatures with this `RSAPublicKey`: it has an odd modulus of 2,048 (RFC 7518,
/// section 3.3) to 8,192 bits, and an odd exponent of 2 to 33 bits.
fn is_usable_rsa_key(der: &[u8]) -> bool {
    let parts = yasna::parse_der(der, |reader| {
        reader.read_sequence(|parts| {
            Ok((parts.next().read_bigint_bytes()?, parts.next().read_u64()?))
        })
    });
    parts.is_ok_and(|((modulus, is_positive), exponent)| {
        let bytes = modulus.iter().skip_while(|byte| **byte == 0).count();
        let are_odd = modulus.last().is_some_and(|last| last % 2 == 1) && exponent % 2 == 1;
        is_positive && are_odd && (256..=1024).contains(&bytes) && (3..1 << 33).contains(&exponent)
    })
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
        claims: Some(Arc::new(KeptClaims::new(claims))),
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

fn pem(text: &str) -> Result<Vec<Key>, &'static str> {
    let blocks = pem::parse_many(text).map_err(|_| NO_PUBLIC_KEY)?;
    if blocks.is_empty() {
        return Err(NO_KEYS);
    }
    // The parser ignores an incomplete block at the end.
    if blocks.len() != text.matches("-----BEGIN ").count() {
        return Err(NO_PUBLIC_KEY);
    }
    let keys = blocks.iter().map(|block| match block.tag() {
        "PUBLIC KEY" => public_key(block.contents()).ok_or(NO_PUBLIC_KEY),
        "RSA PUBLIC KEY" => Key::new(Algorithm::RS256, block.contents()).ok_or(NO_PUBLIC_KEY),
        "CERTIFICATE" => certificate_key(block.contents()).ok_or(NO_PUBLIC_KEY),
        kind if kind.ends_with("PRIVATE KEY") => Err(
            "it is a private key; give the public one, which `openssl pkey -in FILE -pubout` prints",
        ),
        _ => Err(NO_PUBLIC_KEY),
    });
    keys.collect()
}

/// Reads the key in a certificate, without a check of the certificate.
fn certificate_key(der: &[u8]) -> Option<Key> {
    let der = rustls::pki_types::CertificateDer::from(der);
    let certificate = webpki::EndEntityCert::try_from(&der).ok()?;
    public_key(certificate.subject_public_key_info().as_ref())
}

/// Reads a key from a `SubjectPublicKeyInfo` (RFC 5280, section 4.1).
fn public_key(der: &[u8]) -> Option<Key> {
    const KINDS: [(AlgorithmIdentifier, Algorithm); 3] = [
        (alg_id::RSA_ENCRYPTION, Algorithm::RS256),
        (alg_id::ECDSA_P256, Algorithm::ES256),
        (alg_id::ED25519, Algorithm::EdDSA),
    ];
    let parts = yasna::parse_der(der, |reader| {
        reader.read_sequence(|parts| {
            let kind = parts.next().read_tagged_der()?;
            Ok((kind, parts.next().read_bitvec_bytes()?))
        })
    });
    let (kind, (key, _)) = parts.ok()?;
    let (_, algorithm) = KINDS.iter().find(|(id, _)| id.as_ref() == kind.value())?;
    Key::new(*algorithm, &key)
}

/// Returns the usable keys of a JWKS. Other keys are ignored, as RFC 7517, section 5, requires.
fn jwks(text: &str) -> Result<Vec<Key>, &'static str> {
    let set = parse_value(text.as_bytes()).map_err(|_| NO_KEYS)?;
    let keys = set["keys"].as_array().ok_or(NO_KEYS)?;
    let keys: Vec<Key> = keys.iter().filter_map(jwk).collect();
    if keys.is_empty() {
        return Err(
            "it has no key for RS256, ES256, EdDSA or HS256; an RSA key needs 2048 to 8192 bits",
        );
    }
    Ok(keys)
}

/// Reads a key of a JWKS (RFC 7517, section 4, and RFC 7518, section 6).
fn jwk(jwk: &Value) -> Option<Key> {
    let text = |name: &str| jwk.get(name)?.as_str();
    let bytes = |name: &str| URL_SAFE_NO_PAD.decode(text(name)?).ok();
    let (algorithm, key) = match (text("kty")?, text("crv")) {
        ("oct", _) => (Algorithm::HS256, bytes("k")?),
        ("RSA", _) => {
            let (modulus, exponent) = (bytes("n")?, bytes("e")?);
            let key = yasna::construct_der(|writer| {
                writer.write_sequence(|parts| {
                    parts.next().write_bigint_bytes(&modulus, true);
                    parts.next().write_bigint_bytes(&exponent, true);
                });
            });
            (Algorithm::RS256, key)
        }
        ("EC", Some("P-256")) => {
            let point = [vec![UNCOMPRESSED], bytes("x")?, bytes("y")?];
            (Algorithm::ES256, point.concat())
        }
        ("OKP", Some("Ed25519")) => (Algorithm::EdDSA, bytes("x")?),
        _ => return None,
    };
    let has_verify = |all: &Value| (all.as_array()).is_some_and(|it| it.contains(&"verify".into()));
    let verifies = jwk.get("key_ops").is_none_or(has_verify);
    let signs = text("use").is_none_or(|usage| usage == "sig");
    let is_for = text("alg").is_none_or(|named| named == format!("{algorithm:?}"));
    let mut key = Key::new(algorithm, &key)?;
    key.id = text("kid").map(str::to_owned);
    (signs && verifies && is_for).then_some(key)
}

#[cfg(test)]
mod tests;

//! The keys that verify tokens, from secrets, PEM files, JWKS and lists of certificates.
//!
//! *Invariant:* a key serves only algorithms of its own family. If a public key were accepted as an HMAC secret, anyone
//! could sign tokens.

use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, KeyOperations, PublicKeyUse};
use jsonwebtoken::{DecodingKey, DecodingKeyKind};
use ringpost_base::util::json::parse_object;
use serde::Deserialize as _;
use serde_json::Value;
use x509_parser::certificate::X509Certificate;
use x509_parser::oid_registry::{
    OID_EC_P256, OID_KEY_TYPE_EC_PUBLIC_KEY, OID_NIST_EC_P384, OID_NIST_EC_P521,
    OID_PKCS1_RSAENCRYPTION, OID_SIG_ED25519,
};
use x509_parser::prelude::FromDer as _;
use x509_parser::public_key::RSAPublicKey;
use x509_parser::x509::SubjectPublicKeyInfo;

use super::signature::{self, Algorithm};

/// Minimum length of a secret, in bytes: what HS256 requires (RFC 7518, section 3.2). The RFC asks for more with HS384
/// and HS512. Enforcing that would protect nothing, because a forger could attack the same secret through HS256.
const SECRET_BYTES_MIN: usize = 32;
/// The members of a JWK that describe a key for verifying (RFC 7517, section 4, and RFC 7518, section 6).
const JWK_MEMBERS: [&str; 11] = [
    "kty", "use", "key_ops", "alg", "kid", "crv", "x", "y", "n", "e", "k",
];

/// Why a secret or a file of keys is refused. No error quotes anything of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The secret is too short.
    #[error(
        "a secret must have at least 32 bytes, because anybody with one token can try to guess a shorter one. Make a \
         new one with `openssl rand -hex 32`, and let your backend sign with it. A Centrifugo that still runs takes \
         it as hmac_secret_key, and the old one as hmac_previous_secret_key"
    )]
    ShortSecret,
    /// The file has neither of the two formats.
    #[error(
        "it is neither a public key in PEM nor a JWKS (JSON); a secret belongs to --jwt-secret-file"
    )]
    Format,
    /// A PEM block is damaged, or its key is too weak or of another kind.
    #[error(
        "it is no public key of RSA, P-256, P-384, P-521 or Ed25519; an RSA key needs 2048 to 8192 bits"
    )]
    NoPublicKey,
    /// A PEM block has a private key.
    #[error(
        "it is a private key; give the public one, which `openssl pkey -in FILE -pubout` prints"
    )]
    PrivateKey,
    /// No key of a JWKS can be used.
    #[error(
        "it has no key for signatures by RSA, P-256, P-384, P-521, Ed25519 or HMAC; an RSA key needs 2048 to 8192 bits"
    )]
    NoUsableKey,
}

/// A secret or a public key that is strong enough.
pub(super) struct Key {
    /// The `kid` of the key; `None` if the key is tried for all tokens.
    pub id: Option<String>,
    /// The algorithms that it may be used for, all of one family. Never empty.
    algorithms: Vec<Algorithm>,
    material: DecodingKey,
}

/// The keys from one file or URL. Without [`std::fmt::Debug`], so that no log can show them.
#[derive(Default)]
pub struct KeySet {
    pub(super) keys: Vec<Key>,
    /// The keys verify only tokens with this `iss`. Some providers have the same keys for all their issuers.
    issuer: Option<String>,
    /// The source contained secrets, which were left out of `keys`.
    pub has_skipped_secret: bool,
}

/// What a token says about a key that the node does not have. None of it is verified.
pub struct MissingKey {
    /// The token has a `kid`.
    pub(super) has_id: bool,
    pub(super) algorithm: Algorithm,
    pub(super) issuer: Option<String>,
}

impl KeySet {
    pub(super) fn of_secret(secret: &[u8]) -> Result<Self, KeyError> {
        let keys = vec![Key::of_secret(secret)?];
        Ok(Self {
            keys,
            ..Self::default()
        })
    }

    /// Reads the keys in a file: PEM blocks, or JSON. Returns at least one.
    pub(super) fn of_file(file: &[u8]) -> Result<Self, KeyError> {
        let text = std::str::from_utf8(file).map_err(|_| KeyError::Format)?;
        if text.trim_start().starts_with('{') {
            return Self::of_json(file, None);
        }
        let keys = all_in_pem(text)?;
        Ok(Self {
            keys,
            ..Self::default()
        })
    }

    /// Reads a JWKS (RFC 7517), or an object with a certificate in PEM for each `kid`, as Firebase has. Returns at least
    /// one key. Those that cannot be used are ignored, as RFC 7517, section 5, requires.
    pub(super) fn of_json(json: &[u8], issuer: Option<&str>) -> Result<Self, KeyError> {
        let set = parse_object(json).map_err(|_| KeyError::Format)?;
        let is_pem = |value: &Value| {
            value
                .as_str()
                .is_some_and(|text| text.starts_with("-----BEGIN "))
        };
        let keys: Vec<_> = match set.get("keys") {
            Some(Value::Array(entries)) => entries.iter().filter_map(Key::of_jwk).collect(),
            _ if !set.is_empty() && set.values().all(is_pem) => {
                set.iter().filter_map(Key::of_certificate).collect()
            }
            _ => return Err(KeyError::Format),
        };
        if keys.is_empty() {
            return Err(KeyError::NoUsableKey);
        }
        let issuer = issuer.map(str::to_owned);
        Ok(Self {
            keys,
            issuer,
            ..Self::default()
        })
    }

    /// Returns the only issuer whose tokens the keys verify, if there is one.
    pub fn issuer(&self) -> Option<&str> {
        self.issuer.as_deref()
    }

    /// Returns whether the keys verify tokens with this `iss`.
    pub(super) fn is_for(&self, issuer: Option<&str>) -> bool {
        self.issuer.is_none() || self.issuer() == issuer
    }

    /// Returns the `kid` of each key that has one.
    pub fn ids(&self) -> Vec<&str> {
        self.keys
            .iter()
            .filter_map(|key| key.id.as_deref())
            .collect()
    }

    /// Returns whether a key can also sign.
    pub fn has_secret(&self) -> bool {
        self.keys.iter().any(Key::is_secret)
    }

    /// Removes the keys that can also sign. That may leave none.
    pub(super) fn skip_secrets(&mut self) {
        self.has_skipped_secret |= self.has_secret();
        self.keys.retain(|key| !key.is_secret());
    }

    /// Returns whether fetching this set again might bring the key. The `kid` does not decide
    /// that: it is unique only within one set, and some providers give each new key the same one.
    pub fn may_gain(&self, key: &MissingKey) -> bool {
        // Most likely the token was made with a wrong secret, which a provider of public keys will never have.
        let is_wrong_secret = !key.has_id
            && Algorithm::HMAC.contains(&key.algorithm)
            && !self.keys.is_empty()
            && !self.has_secret();
        !is_wrong_secret && self.is_for(key.issuer.as_deref())
    }
}

impl Key {
    /// Makes a key for HS256, HS384 and HS512.
    fn of_secret(secret: &[u8]) -> Result<Self, KeyError> {
        let material = DecodingKey::from_secret(secret).ok();
        let key = material.filter(|_| secret.len() >= SECRET_BYTES_MIN);
        let key = key.map(|key| Self::new(key, &Algorithm::HMAC));
        key.ok_or(KeyError::ShortSecret)
    }

    /// Returns whether the key may be used for `algorithm`.
    pub fn serves(&self, algorithm: Algorithm) -> bool {
        self.algorithms.contains(&algorithm)
    }

    fn is_secret(&self) -> bool {
        Algorithm::HMAC.iter().any(|hmac| self.serves(*hmac))
    }

    /// Returns whether `signature` is this key's signature of `message`.
    pub fn has_signed(&self, message: &str, signature: &[u8], algorithm: Algorithm) -> bool {
        signature::is_valid(&self.material, algorithm, message.as_bytes(), signature)
    }

    fn new(material: DecodingKey, algorithms: &[Algorithm]) -> Self {
        Self {
            id: None,
            algorithms: algorithms.to_vec(),
            material,
        }
    }

    /// Returns `None` unless the key has an odd modulus of 2,048 (RFC 7518, section 3.3) to 8,192 bits, and an odd
    /// exponent of 2 to 33 bits. *ring* verifies no signature with other keys. Both numbers are big-endian.
    fn of_rsa(modulus: &[u8], exponent: &[u8]) -> Option<Self> {
        let [modulus, exponent] = [modulus, exponent]
            .map(|number| &number[number.iter().take_while(|byte| **byte == 0).count()..]);
        let append = |value: u64, byte: &u8| Some(value.checked_mul(256)? + u64::from(*byte));
        let value = exponent.iter().try_fold(0, append)?;
        let are_odd = modulus.last()? % 2 == 1 && value % 2 == 1;
        let fits = (256..=1024).contains(&modulus.len()) && (3..1 << 33).contains(&value);
        let material = DecodingKey::from_rsa_raw_components(modulus, exponent);
        (are_odd && fits).then(|| Self::new(material, &Algorithm::RSA))
    }

    /// Returns `None` unless `point` has the length of an uncompressed point (SEC 1, section 2.3.3) or an Ed25519 key.
    fn of_point(curve: &EllipticCurve, point: &[u8]) -> Option<Self> {
        let (material, algorithm) = match (curve, point.len()) {
            (EllipticCurve::P256, 65) => (DecodingKey::from_ec_der(point), Algorithm::ES256),
            (EllipticCurve::P384, 97) => (DecodingKey::from_ec_der(point), Algorithm::ES384),
            (EllipticCurve::P521, 133) => (DecodingKey::from_ec_der(point), Algorithm::ES512),
            (EllipticCurve::Ed25519, 32) => (DecodingKey::from_ed_der(point), Algorithm::EdDSA),
            _ => return None,
        };
        Some(Self::new(material, &[algorithm]))
    }

    /// Reads an `RSAPublicKey` (RFC 8017, appendix A.1.1).
    fn of_pkcs1(der: &[u8]) -> Option<Self> {
        let key = without_trailing_bytes(RSAPublicKey::from_der(der))?;
        let is_positive = |number: &[u8]| number.first().is_some_and(|first| *first < 0x80);
        Self::of_rsa(key.modulus, key.exponent)
            .filter(|_| is_positive(key.modulus) && is_positive(key.exponent))
    }

    /// Reads a `SubjectPublicKeyInfo` (RFC 5280, section 4.1).
    fn of_spki(info: &SubjectPublicKeyInfo<'_>) -> Option<Self> {
        let (kind, key) = (&info.algorithm.algorithm, &info.subject_public_key.data);
        let parameters = info.algorithm.parameters.as_ref();
        let curve = parameters.and_then(|parameters| parameters.as_oid().ok());
        if *kind == OID_PKCS1_RSAENCRYPTION {
            Self::of_pkcs1(key)
        } else if *kind == OID_SIG_ED25519 {
            Self::of_point(&EllipticCurve::Ed25519, key)
        } else if *kind == OID_KEY_TYPE_EC_PUBLIC_KEY && curve == Some(OID_EC_P256) {
            Self::of_point(&EllipticCurve::P256, key)
        } else if *kind == OID_KEY_TYPE_EC_PUBLIC_KEY && curve == Some(OID_NIST_EC_P384) {
            Self::of_point(&EllipticCurve::P384, key)
        } else if *kind == OID_KEY_TYPE_EC_PUBLIC_KEY && curve == Some(OID_NIST_EC_P521) {
            Self::of_point(&EllipticCurve::P521, key)
        } else {
            None
        }
    }

    /// Reads the first key in a PEM text, and gives it an id.
    fn of_certificate((id, pem): (&String, &Value)) -> Option<Self> {
        let key = all_in_pem(pem.as_str()?).ok()?.into_iter().next()?;
        let id = Some(id.clone());
        Some(Self { id, ..key })
    }

    /// Returns `None` if the key is for something else than signatures. With `alg` it serves only that algorithm.
    fn of_jwk(entry: &Value) -> Option<Self> {
        let jwk = jwk(entry)?;
        let material = DecodingKey::from_jwk(&jwk).ok()?;
        let mut key = match (&jwk.algorithm, material.kind()) {
            (_, DecodingKeyKind::RsaModulusExponent { n, e }) => Self::of_rsa(n, e)?,
            (AlgorithmParameters::OctetKey(_), DecodingKeyKind::SecretOrDer(secret)) => {
                Self::of_secret(secret).ok()?
            }
            (
                AlgorithmParameters::EllipticCurve(parameters),
                DecodingKeyKind::SecretOrDer(point),
            ) => Self::of_point(&parameters.curve, point)?,
            (
                AlgorithmParameters::OctetKeyPair(parameters),
                DecodingKeyKind::SecretOrDer(point),
            ) => Self::of_point(&parameters.curve, point)?,
            _ => return None,
        };
        let about = jwk.common;
        key.id = about.key_id;
        if about.key_algorithm.is_some() {
            let named = Algorithm::deserialize(&entry["alg"]).ok()?;
            key.algorithms.retain(|own| named == *own);
        }
        let signs = about
            .public_key_use
            .is_none_or(|usage| usage == PublicKeyUse::Signature);
        let verifies = about
            .key_operations
            .is_none_or(|all| all.contains(&KeyOperations::Verify));
        let is_of_family = key.material.family() == material.family();
        (signs && verifies && is_of_family && !key.algorithms.is_empty()).then_some(key)
    }
}

/// Returns a parsed value, unless bytes follow it.
fn without_trailing_bytes<T, E>(parsed: Result<(&[u8], T), E>) -> Option<T> {
    let (rest, value) = parsed.ok()?;
    rest.is_empty().then_some(value)
}

fn all_in_pem(text: &str) -> Result<Vec<Key>, KeyError> {
    let blocks = pem::parse_many(text).map_err(|_| KeyError::NoPublicKey)?;
    if blocks.is_empty() {
        return Err(KeyError::Format);
    }
    // The parser ignores an incomplete block at the end.
    if blocks.len() != text.matches("-----BEGIN ").count() {
        return Err(KeyError::NoPublicKey);
    }
    let keys = blocks.iter().map(|block| {
        let der = block.contents();
        let key = match block.tag() {
            "PUBLIC KEY" => without_trailing_bytes(SubjectPublicKeyInfo::from_der(der))
                .and_then(|info| Key::of_spki(&info)),
            "RSA PUBLIC KEY" => Key::of_pkcs1(der),
            // The certificate itself is not checked.
            "CERTIFICATE" => without_trailing_bytes(X509Certificate::from_der(der))
                .and_then(|certificate| Key::of_spki(certificate.public_key())),
            kind if kind.ends_with("PRIVATE KEY") => return Err(KeyError::PrivateKey),
            _ => None,
        };
        key.ok_or(KeyError::NoPublicKey)
    });
    keys.collect()
}

/// Reads an entry of a JWKS. The library gets only the members that we use, so that an odd extra member cannot make it reject
/// the key. It gets no nested object either, because it would parse that in the unsafe way that [`parse_object`] avoids.
fn jwk(entry: &Value) -> Option<Jwk> {
    let mut members = entry.as_object()?.clone();
    members.retain(|name, _| JWK_MEMBERS.contains(&name.as_str()));
    // The library would refuse the whole key for an id that is no string.
    members.retain(|name, value| name != "kid" || value.is_string());
    let is_flat = |value: &Value| match value {
        Value::Array(all) => all.iter().all(Value::is_string),
        _ => !value.is_object(),
    };
    let members = Some(members).filter(|members| members.values().all(is_flat))?;
    Jwk::deserialize(Value::Object(members)).ok()
}

//! Token verification keys, parsed from secrets, PEM files, JWKS documents and certificate maps.
//!
//! *Invariant:* a key is used only with algorithms from its own family. If a public key were
//! accepted as an HMAC secret, anyone could sign tokens.

use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, KeyOperations, PublicKeyUse};
use jsonwebtoken::{DecodingKey, DecodingKeyKind};
use ringpost_base::util::json::parse_object;
use ringpost_base::util::key_file;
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

/// Minimum secret length in bytes, as required for HS256 (RFC 7518, section 3.2). The RFC requires
/// longer secrets for HS384 and HS512, but enforcing that would gain nothing, because a forger
/// could attack the same secret through HS256.
const SECRET_BYTES_MIN: usize = 32;
/// The JWK members that are relevant to verification (RFC 7517, section 4, and RFC 7518, section
/// 6).
const JWK_MEMBERS: [&str; 11] = [
    "kty", "use", "key_ops", "alg", "kid", "crv", "x", "y", "n", "e", "k",
];

/// An invalid secret or key file. The messages never include any of its contents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The secret is too short.
    #[error(
        "a secret must be at least 32 bytes long, because anyone with a token can brute-force a \
         shorter one. Generate a new one with `openssl rand -hex 32`, and sign with it in your \
         backend. If Centrifugo is still running, set its hmac_secret_key to the new secret and \
         hmac_previous_secret_key to the old one"
    )]
    ShortSecret,
    /// The file is neither PEM nor a JSON key set.
    #[error(
        "it is neither a public key in PEM nor a JWKS (JSON); for a secret, use --jwt-secret-file"
    )]
    Format,
    /// A PEM block is corrupt, or its key is too weak or of an unsupported type.
    #[error(
        "it is not an RSA, P-256, P-384, P-521 or Ed25519 public key; an RSA key needs 2048 to 8192 bits"
    )]
    NoPublicKey,
    /// A PEM block contains a private key.
    #[error(
        "it is a private key; use the public key, which `openssl pkey -in FILE -pubout` prints"
    )]
    PrivateKey,
    /// A JWKS contains no usable key.
    #[error(
        "it has no RSA, P-256, P-384, P-521, Ed25519 or HMAC signature key; an RSA key needs 2048 to 8192 bits"
    )]
    NoUsableKey,
}

/// A secret or public key that meets the strength requirements.
pub(super) struct Key {
    /// The key's `kid`. A key without one is tried for every token.
    pub id: Option<String>,
    /// The algorithms that the key may be used with. Never empty, and all from the same family.
    algorithms: Vec<Algorithm>,
    material: DecodingKey,
}

/// The keys from one file or URL. Does not implement [`std::fmt::Debug`], so that keys cannot be
/// logged.
#[derive(Default)]
pub struct KeySet {
    pub(super) keys: Vec<Key>,
    /// If set, the keys verify only tokens with this `iss`. Some providers share keys between all
    /// their issuers.
    issuer: Option<String>,
    /// Whether the source contained secrets that were excluded from `keys`.
    pub has_skipped_secret: bool,
}

/// A token's unverified description of a key that the node does not have.
pub struct MissingKey {
    /// Whether the token has a `kid`.
    pub(super) has_id: bool,
    pub(super) algorithm: Algorithm,
    pub(super) issuer: Option<String>,
}

impl KeySet {
    pub(super) fn from_secret(secret: &[u8]) -> Result<Self, KeyError> {
        let keys = vec![Key::from_secret(secret)?];
        Ok(Self {
            keys,
            ..Self::default()
        })
    }

    /// Parses a key file in PEM or JSON format. The result contains at least one key.
    pub(super) fn from_file(file: &[u8]) -> Result<Self, KeyError> {
        let text = key_file::document(file);
        if text.starts_with('{') {
            return Self::from_json(text.as_bytes(), None);
        }
        let keys = parse_pem(&text)?;
        Ok(Self {
            keys,
            ..Self::default()
        })
    }

    /// Parses a JWKS (RFC 7517), or a Firebase-style object that maps each `kid` to a PEM
    /// certificate. Unusable keys are ignored, as specified in RFC 7517, section 5. The result
    /// contains at least one key.
    pub(super) fn from_json(json: &[u8], issuer: Option<&str>) -> Result<Self, KeyError> {
        let set = parse_object(json).map_err(|_| KeyError::Format)?;
        let is_pem = |value: &Value| {
            value
                .as_str()
                .is_some_and(|text| text.starts_with("-----BEGIN "))
        };
        let keys: Vec<_> = match set.get("keys") {
            Some(Value::Array(entries)) => entries.iter().filter_map(Key::from_jwk).collect(),
            _ if !set.is_empty() && set.values().all(is_pem) => {
                set.iter().filter_map(Key::from_certificate).collect()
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

    /// Returns the issuer that the keys are restricted to, if any.
    pub fn issuer(&self) -> Option<&str> {
        self.issuer.as_deref()
    }

    /// Returns whether the keys may verify tokens with this `iss`.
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

    /// Returns whether the set contains an HMAC secret, which could also be used to sign tokens.
    pub fn has_secret(&self) -> bool {
        self.keys.iter().any(Key::is_secret)
    }

    /// Removes all HMAC secrets, which may leave the set empty.
    pub(super) fn skip_secrets(&mut self) {
        self.has_skipped_secret |= self.has_secret();
        self.keys.retain(|key| !key.is_secret());
    }

    /// Returns whether refetching this set might provide the missing key.
    ///
    /// The `kid` cannot be used to decide this: it is unique only within one set, and some
    /// providers reuse it for each new key.
    pub fn may_provide(&self, key: &MissingKey) -> bool {
        // Such a token was most likely signed with the wrong secret, which a provider of public
        // keys will never publish.
        let is_wrong_secret = !key.has_id
            && Algorithm::HMAC.contains(&key.algorithm)
            && !self.keys.is_empty()
            && !self.has_secret();
        !is_wrong_secret && self.is_for(key.issuer.as_deref())
    }
}

impl Key {
    /// Creates a key for HS256, HS384 and HS512.
    fn from_secret(secret: &[u8]) -> Result<Self, KeyError> {
        if secret.len() < SECRET_BYTES_MIN {
            return Err(KeyError::ShortSecret);
        }
        let material = DecodingKey::from_secret(secret).map_err(|_| KeyError::ShortSecret)?;
        Ok(Self::new(material, &Algorithm::HMAC))
    }

    /// Returns whether the key may be used with `algorithm`.
    pub fn supports(&self, algorithm: Algorithm) -> bool {
        self.algorithms.contains(&algorithm)
    }

    fn is_secret(&self) -> bool {
        Algorithm::HMAC.iter().any(|hmac| self.supports(*hmac))
    }

    /// Returns whether `signature` is a valid signature of `message` under this key.
    pub fn verify(&self, message: &str, signature: &[u8], algorithm: Algorithm) -> bool {
        signature::is_valid(&self.material, algorithm, message.as_bytes(), signature)
    }

    fn new(material: DecodingKey, algorithms: &[Algorithm]) -> Self {
        Self {
            id: None,
            algorithms: algorithms.to_vec(),
            material,
        }
    }

    /// Creates an RSA key from big-endian components. Returns `None` unless the modulus is odd and
    /// has 2,048 (RFC 7518, section 3.3) to 8,192 bits, and the exponent is odd and has 2 to 33
    /// bits. Signatures cannot be verified with any other key.
    fn from_rsa(modulus: &[u8], exponent: &[u8]) -> Option<Self> {
        // Strip leading zeros, so that the lengths reflect the actual sizes.
        let [modulus, exponent] = [modulus, exponent]
            .map(|number| &number[number.iter().take_while(|byte| **byte == 0).count()..]);
        // Read the exponent as an integer, and fail if it overflows.
        let append = |value: u64, byte: &u8| Some(value.checked_mul(256)? + u64::from(*byte));
        let value = exponent.iter().try_fold(0, append)?;
        let are_odd = modulus.last()? % 2 == 1 && value % 2 == 1;
        let fits = (256..=1024).contains(&modulus.len()) && (3..1 << 33).contains(&value);
        let material = DecodingKey::from_rsa_raw_components(modulus, exponent);
        (are_odd && fits).then(|| Self::new(material, &Algorithm::RSA))
    }

    /// Creates an elliptic-curve key. Returns `None` unless `point` has the length of an
    /// uncompressed point (SEC 1, section 2.3.3) or an Ed25519 key.
    fn from_point(curve: &EllipticCurve, point: &[u8]) -> Option<Self> {
        let (material, algorithm) = match (curve, point.len()) {
            (EllipticCurve::P256, 65) => (DecodingKey::from_ec_der(point), Algorithm::ES256),
            (EllipticCurve::P384, 97) => (DecodingKey::from_ec_der(point), Algorithm::ES384),
            (EllipticCurve::P521, 133) => (DecodingKey::from_ec_der(point), Algorithm::ES512),
            (EllipticCurve::Ed25519, 32) => (DecodingKey::from_ed_der(point), Algorithm::EdDSA),
            _ => return None,
        };
        Some(Self::new(material, &[algorithm]))
    }

    /// Parses an `RSAPublicKey` (RFC 8017, appendix A.1.1).
    fn from_pkcs1(der: &[u8]) -> Option<Self> {
        let key = without_trailing_bytes(RSAPublicKey::from_der(der))?;
        let is_positive = |number: &[u8]| number.first().is_some_and(|first| *first < 0x80);
        Self::from_rsa(key.modulus, key.exponent)
            .filter(|_| is_positive(key.modulus) && is_positive(key.exponent))
    }

    /// Parses a `SubjectPublicKeyInfo` (RFC 5280, section 4.1).
    fn from_spki(info: &SubjectPublicKeyInfo<'_>) -> Option<Self> {
        let kind = &info.algorithm.algorithm;
        let key = &info.subject_public_key.data;
        let parameters = info.algorithm.parameters.as_ref();
        let curve = parameters.and_then(|parameters| parameters.as_oid().ok());
        if *kind == OID_PKCS1_RSAENCRYPTION {
            Self::from_pkcs1(key)
        } else if *kind == OID_SIG_ED25519 {
            Self::from_point(&EllipticCurve::Ed25519, key)
        } else if *kind == OID_KEY_TYPE_EC_PUBLIC_KEY && curve == Some(OID_EC_P256) {
            Self::from_point(&EllipticCurve::P256, key)
        } else if *kind == OID_KEY_TYPE_EC_PUBLIC_KEY && curve == Some(OID_NIST_EC_P384) {
            Self::from_point(&EllipticCurve::P384, key)
        } else if *kind == OID_KEY_TYPE_EC_PUBLIC_KEY && curve == Some(OID_NIST_EC_P521) {
            Self::from_point(&EllipticCurve::P521, key)
        } else {
            None
        }
    }

    /// Parses one entry of a certificate map, using the first key in its PEM text.
    fn from_certificate((id, pem): (&String, &Value)) -> Option<Self> {
        let key = parse_pem(pem.as_str()?).ok()?.into_iter().next()?;
        let id = Some(id.clone());
        Some(Self { id, ..key })
    }

    /// Parses a JWK. Returns `None` if the key is not intended for signatures. If it has an `alg`,
    /// it is restricted to that algorithm.
    fn from_jwk(entry: &Value) -> Option<Self> {
        let jwk = jwk(entry)?;
        let material = DecodingKey::from_jwk(&jwk).ok()?;
        // Rebuild the key with our own constructors, which check its size.
        let mut key = match (&jwk.algorithm, material.kind()) {
            (_, DecodingKeyKind::RsaModulusExponent { n, e }) => Self::from_rsa(n, e)?,
            (AlgorithmParameters::OctetKey(_), DecodingKeyKind::SecretOrDer(secret)) => {
                Self::from_secret(secret).ok()?
            }
            (
                AlgorithmParameters::EllipticCurve(parameters),
                DecodingKeyKind::SecretOrDer(point),
            ) => Self::from_point(&parameters.curve, point)?,
            (
                AlgorithmParameters::OctetKeyPair(parameters),
                DecodingKeyKind::SecretOrDer(point),
            ) => Self::from_point(&parameters.curve, point)?,
            _ => return None,
        };
        // Apply the restrictions that the JWK declares in `alg`, `use` and `key_ops`.
        let common = jwk.common;
        key.id = common.key_id;
        if common.key_algorithm.is_some() {
            let named = Algorithm::deserialize(&entry["alg"]).ok()?;
            key.algorithms.retain(|own| named == *own);
        }
        let signs = common
            .public_key_use
            .is_none_or(|usage| usage == PublicKeyUse::Signature);
        let verifies = common
            .key_operations
            .is_none_or(|all| all.contains(&KeyOperations::Verify));
        let is_same_family = key.material.family() == material.family();
        (signs && verifies && is_same_family && !key.algorithms.is_empty()).then_some(key)
    }
}

/// Returns the parsed value, or `None` if parsing failed or left trailing bytes.
fn without_trailing_bytes<T, E>(parsed: Result<(&[u8], T), E>) -> Option<T> {
    let (rest, value) = parsed.ok()?;
    rest.is_empty().then_some(value)
}

fn parse_pem(text: &str) -> Result<Vec<Key>, KeyError> {
    let blocks = pem::parse_many(text).map_err(|_| KeyError::NoPublicKey)?;
    if blocks.is_empty() {
        return Err(KeyError::Format);
    }
    // The PEM parser silently ignores a truncated final block.
    if blocks.len() != text.matches("-----BEGIN ").count() {
        return Err(KeyError::NoPublicKey);
    }
    let keys = blocks.iter().map(|block| {
        let der = block.contents();
        let key = match block.tag() {
            "PUBLIC KEY" => without_trailing_bytes(SubjectPublicKeyInfo::from_der(der))
                .and_then(|info| Key::from_spki(&info)),
            "RSA PUBLIC KEY" => Key::from_pkcs1(der),
            // Only the key is used. The certificate itself is not validated.
            "CERTIFICATE" => without_trailing_bytes(X509Certificate::from_der(der))
                .and_then(|certificate| Key::from_spki(certificate.public_key())),
            kind if kind.ends_with("PRIVATE KEY") => return Err(KeyError::PrivateKey),
            _ => None,
        };
        key.ok_or(KeyError::NoPublicKey)
    });
    keys.collect()
}

/// Deserializes one JWKS entry.
///
/// Only the members that we use are passed to the library, so that an unusual extra member cannot
/// make it reject the key. Nested objects are never passed, because the library would parse them in
/// the unsafe way that [`parse_object`] avoids.
fn jwk(entry: &Value) -> Option<Jwk> {
    let mut members = entry.as_object()?.clone();
    members.retain(|name, _| JWK_MEMBERS.contains(&name.as_str()));
    // The library would reject the entire key if its ID is not a string.
    members.retain(|name, value| name != "kid" || value.is_string());
    let is_flat = |value: &Value| match value {
        Value::Array(all) => all.iter().all(Value::is_string),
        _ => !value.is_object(),
    };
    if !members.values().all(is_flat) {
        return None;
    }
    Jwk::deserialize(Value::Object(members)).ok()
}

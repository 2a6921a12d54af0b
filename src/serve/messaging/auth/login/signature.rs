//! Token signature verification.
//!
//! `jsonwebtoken` can verify only through a process-wide crypto provider, and that choice belongs
//! to the application that embeds the node.

use aws_lc_rs::hmac;
use aws_lc_rs::signature::{
    self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};
use jsonwebtoken::{AlgorithmFamily, DecodingKey, DecodingKeyKind};
use serde::Deserialize;

/// The supported signature algorithms, named as in the `alg` header (RFC 7518, section 3.1, and RFC
/// 8037). The equivalent enum in `jsonwebtoken` lacks ES512.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub enum Algorithm {
    HS256,
    HS384,
    HS512,
    RS256,
    RS384,
    RS512,
    PS256,
    PS384,
    PS512,
    ES256,
    ES384,
    ES512,
    /// Renamed to `Ed25519` by RFC 9864.
    #[serde(alias = "Ed25519")]
    EdDSA,
}

impl Algorithm {
    pub(super) const HMAC: [Self; 3] = [Self::HS256, Self::HS384, Self::HS512];
    pub(super) const RSA: [Self; 6] = [
        Self::RS256,
        Self::RS384,
        Self::RS512,
        Self::PS256,
        Self::PS384,
        Self::PS512,
    ];

    fn family(self) -> AlgorithmFamily {
        match self {
            Self::HS256 | Self::HS384 | Self::HS512 => AlgorithmFamily::Hmac,
            Self::RS256 | Self::RS384 | Self::RS512 | Self::PS256 | Self::PS384 | Self::PS512 => {
                AlgorithmFamily::Rsa
            }
            Self::ES256 | Self::ES384 | Self::ES512 => AlgorithmFamily::Ec,
            Self::EdDSA => AlgorithmFamily::Ed,
        }
    }
}

/// Returns whether `signature` is a valid signature of `message` under `key`. Always `false` if the
/// algorithm and the key belong to different families.
pub(super) fn is_valid(
    key: &DecodingKey,
    algorithm: Algorithm,
    message: &[u8],
    signature: &[u8],
) -> bool {
    use DecodingKeyKind::{RsaModulusExponent, SecretOrDer};
    if key.family() != algorithm.family() {
        return false;
    }
    let verified = match (Scheme::new(algorithm), key.kind()) {
        (Scheme::Hmac(hash), SecretOrDer(secret)) => {
            hmac::verify(&hmac::Key::new(hash, secret), message, signature)
        }
        (Scheme::Rsa(parameters), RsaModulusExponent { n, e }) => {
            RsaPublicKeyComponents { n, e }.verify(parameters, message, signature)
        }
        (Scheme::Curve(curve), SecretOrDer(point)) => {
            UnparsedPublicKey::new(curve, point).verify(message, signature)
        }
        _ => return false,
    };
    verified.is_ok()
}

/// An algorithm as represented by the library that implements it.
enum Scheme {
    Hmac(hmac::Algorithm),
    Rsa(&'static RsaParameters),
    Curve(&'static dyn VerificationAlgorithm),
}

impl Scheme {
    fn new(algorithm: Algorithm) -> Self {
        match algorithm {
            Algorithm::HS256 => Self::Hmac(hmac::HMAC_SHA256),
            Algorithm::HS384 => Self::Hmac(hmac::HMAC_SHA384),
            Algorithm::HS512 => Self::Hmac(hmac::HMAC_SHA512),
            Algorithm::RS256 => Self::Rsa(&signature::RSA_PKCS1_2048_8192_SHA256),
            Algorithm::RS384 => Self::Rsa(&signature::RSA_PKCS1_2048_8192_SHA384),
            Algorithm::RS512 => Self::Rsa(&signature::RSA_PKCS1_2048_8192_SHA512),
            Algorithm::PS256 => Self::Rsa(&signature::RSA_PSS_2048_8192_SHA256),
            Algorithm::PS384 => Self::Rsa(&signature::RSA_PSS_2048_8192_SHA384),
            Algorithm::PS512 => Self::Rsa(&signature::RSA_PSS_2048_8192_SHA512),
            Algorithm::ES256 => Self::Curve(&signature::ECDSA_P256_SHA256_FIXED),
            Algorithm::ES384 => Self::Curve(&signature::ECDSA_P384_SHA384_FIXED),
            Algorithm::EdDSA => Self::Curve(&signature::ED25519),
            Algorithm::ES512 => Self::Curve(&signature::ECDSA_P521_SHA512_FIXED),
        }
    }
}

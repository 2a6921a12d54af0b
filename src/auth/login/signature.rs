//! Checks the signatures of tokens with *ring*, which TLS uses, too.
//!
//! `jsonwebtoken` verifies only through one provider of cryptography for the whole process, and that choice belongs to the
//! program around a node. Its own providers would also add a second cryptography library: `aws-lc` takes minutes to build,
//! and the `rsa` crate has had an open advisory for years (RUSTSEC-2023-0071).

use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind};
use ring::hmac;
use ring::signature::{
    self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};

/// Returns whether `signature` is the signature of `message` by `key`. It never is for an algorithm of another family.
pub(super) fn is_valid(
    key: &DecodingKey,
    algorithm: Algorithm,
    message: &[u8],
    signature: &[u8],
) -> bool {
    use DecodingKeyKind::{RsaModulusExponent, SecretOrDer};
    let scheme = Scheme::of(algorithm).filter(|_| key.family() == algorithm.family());
    let verified = match (scheme, key.kind()) {
        (Some(Scheme::Hmac(hash)), SecretOrDer(secret)) => {
            hmac::verify(&hmac::Key::new(hash, secret), message, signature)
        }
        (Some(Scheme::Rsa(parameters)), RsaModulusExponent { n, e }) => {
            RsaPublicKeyComponents { n, e }.verify(parameters, message, signature)
        }
        (Some(Scheme::Curve(curve)), SecretOrDer(point)) => {
            UnparsedPublicKey::new(curve, point).verify(message, signature)
        }
        _ => return false,
    };
    verified.is_ok()
}

/// An algorithm in the terms of *ring*.
enum Scheme {
    Hmac(hmac::Algorithm),
    Rsa(&'static RsaParameters),
    Curve(&'static dyn VerificationAlgorithm),
}

impl Scheme {
    fn of(algorithm: Algorithm) -> Option<Self> {
        Some(match algorithm {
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
            _ => return None,
        })
    }
}

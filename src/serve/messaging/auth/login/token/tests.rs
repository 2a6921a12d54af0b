use std::time::Duration;

use aws_lc_rs::hmac;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, Ed25519KeyPair};
use proptest::prelude::*;
use rcgen::KeyPair;
use serde_json::json;

use super::*;

const NOW: u64 = 1_700_000_000_000;
const SECRET: &[u8] = b"0123456789abcdef0123456789abcdef";

/// The header `{"alg":"RS256"}` and claims `{"sub":"alice"}`, signed with
/// `openssl dgst -sha256 -sign`.
const RSA_TOKEN: &str = "eyJhbGciOiJSUzI1NiJ9.eyJzdWIiOiJhbGljZSJ9.R4WWsuv-XHVU0-V1dYjsB0k0GBQZxP35MuQbt7bIkRHK7KDbMO5wqE075c74NWd_MC2Yx4GG7KnOsyn5t5vyF2GnwFN5IgII2-o3sFMcuzX2XHuXuXLv1xq5LMO2_s7UbuXzertBcgRAdVOjOTqgCYtZQuvs4vA8roS2HhLqOW_qyrkv4byD5FlV_M6gtkb55OSPhILHHNwsN9jbmLCz6l5kQHtbiMA99lc8T-7JeSMvUYuCPdUrmp6Vs1eb6pyCSLWGvPca2EtpqdwL6_ntP6iw0AtWPgYxXfzjXBZHvdZKjMKr-5e2PQ-1pGaQRa3oto2K5tq9ONLseozVz3ZtIQ";
const RSA_MODULUS: &str = "tXqMwkmGnnS7ObtB7tXKRwE0YiJCWFfqq_VXv-dFCu3a0_1_kwHhR4GkV7mkxyvyqIIiKUKwDS8i26dFUGYF4VY9cnmuiZY0hc-JvvOvMk1ezKm6fMLZ-6PM_mfBp3oj4pGE4llgBXDu7hR1sKvza3NkqsS_Ir2yx95lwYAV1X4YCA5t8MOKBbgGPw4lwkViMpH1cKnJmHDkHCPzswaMa-w3DeMMX_5KFqfXaO4aVcDPaIkk_Y_vbxqybREj4EIio6o9w7VNAjL2hGyt7nA4fGabNgxhWQ7hhp_FKzL49qc5QdVT1yaV3xGnFseeAY97bDLJ7l8jJKYkRZzh0DkqqQ";
const RSA_PEM: &str = "-----BEGIN PUBLIC KEY-----
MIIBIjANBgkqhkiG9w0BAQEFAAOCAQ8AMIIBCgKCAQEAtXqMwkmGnnS7ObtB7tXK
RwE0YiJCWFfqq/VXv+dFCu3a0/1/kwHhR4GkV7mkxyvyqIIiKUKwDS8i26dFUGYF
4VY9cnmuiZY0hc+JvvOvMk1ezKm6fMLZ+6PM/mfBp3oj4pGE4llgBXDu7hR1sKvz
a3NkqsS/Ir2yx95lwYAV1X4YCA5t8MOKBbgGPw4lwkViMpH1cKnJmHDkHCPzswaM
a+w3DeMMX/5KFqfXaO4aVcDPaIkk/Y/vbxqybREj4EIio6o9w7VNAjL2hGyt7nA4
fGabNgxhWQ7hhp/FKzL49qc5QdVT1yaV3xGnFseeAY97bDLJ7l8jJKYkRZzh0Dkq
qQIDAQAB
-----END PUBLIC KEY-----";
const SECP256K1_PEM: &str = "-----BEGIN PUBLIC KEY-----
MFYwEAYHKoZIzj0CAQYFK4EEAAoDQgAE5X225Bfv3UKnidgyWk2rFubaTaIXO3HD
eWFoAEuBtozqXqgNZfyyl/ExEiH4/YC12FEuRLeLLGnxp896octr5w==
-----END PUBLIC KEY-----";

/// Issues tokens with its own key.
struct Issuer {
    algorithm: Algorithm,
    /// `None` for HS256, which uses [`SECRET`].
    keys: Option<KeyPair>,
}

impl Issuer {
    fn new(algorithm: Algorithm) -> Self {
        let scheme = match algorithm {
            Algorithm::ES256 => Some(&rcgen::PKCS_ECDSA_P256_SHA256),
            Algorithm::EdDSA => Some(&rcgen::PKCS_ED25519),
            _ => None,
        };
        Self {
            algorithm,
            keys: scheme.map(|scheme| KeyPair::generate_for(scheme).unwrap()),
        }
    }

    fn with_secret() -> Self {
        Self::new(Algorithm::HS256)
    }

    fn all() -> Vec<Self> {
        let all = [Algorithm::HS256, Algorithm::ES256, Algorithm::EdDSA];
        all.map(Self::new).into()
    }

    fn public_pem(&self) -> String {
        self.keys.as_ref().map(KeyPair::public_key_pem).unwrap()
    }

    fn sign(&self, kid: Option<&str>, claims: &Value) -> String {
        let mut header = json!({"alg": format!("{:?}", self.algorithm), "typ": "JWT"});
        if let Some(kid) = kid {
            header["kid"] = json!(kid);
        }
        self.sign_text(&header.to_string(), &claims.to_string())
    }

    fn sign_text(&self, header: &str, claims: &str) -> String {
        let [header, claims] = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part));
        let signed = format!("{header}.{claims}");
        let message = signed.as_bytes();
        let private = self.keys.as_ref().map(KeyPair::serialize_der);
        let private = private.unwrap_or_default();
        let random = SystemRandom::new();
        let signature = match self.algorithm {
            Algorithm::ES256 => {
                let scheme = &ECDSA_P256_SHA256_FIXED_SIGNING;
                let keys = EcdsaKeyPair::from_pkcs8(scheme, &private).unwrap();
                URL_SAFE_NO_PAD.encode(keys.sign(&random, message).unwrap())
            }
            Algorithm::EdDSA => {
                let keys = Ed25519KeyPair::from_pkcs8(&private).unwrap();
                URL_SAFE_NO_PAD.encode(keys.sign(message))
            }
            _ => {
                let key = hmac::Key::new(hmac::HMAC_SHA256, SECRET);
                URL_SAFE_NO_PAD.encode(hmac::sign(&key, message))
            }
        };
        format!("{signed}.{signature}")
    }

    fn keyring(&self) -> Keyring {
        let mut keyring = Keyring::default();
        if self.algorithm == Algorithm::HS256 {
            keyring.add_secret(SECRET).unwrap();
        } else {
            keyring.add_file(self.public_pem().as_bytes()).unwrap();
        }
        keyring
    }

    fn jwk(&self, kid: &str) -> Value {
        let public = self.keys.as_ref().unwrap().public_key_raw();
        let text = |part: &[u8]| URL_SAFE_NO_PAD.encode(part);
        if self.algorithm == Algorithm::EdDSA {
            return json!({"kty": "OKP", "crv": "Ed25519", "kid": kid, "x": text(public)});
        }
        let (x, y) = public[1..].split_at(32);
        json!({"kty": "EC", "crv": "P-256", "kid": kid, "x": text(x), "y": text(y)})
    }
}

fn verify(keyring: &Keyring, token: &str) -> Result<Principal, TokenError> {
    keyring
        .verify(token, &UserAuthConfig::default(), NOW)?
        .into_principal()
}

#[test]
fn a_token_is_valid_only_for_its_own_key() {
    let issuers = Issuer::all();
    let claims = json!({"sub": "alice", "role": "admin", "exp": NOW / 1000 + 60});
    for issuer in &issuers {
        let token = issuer.sign(None, &claims);
        let principal = verify(&issuer.keyring(), &token).unwrap();
        assert_eq!(principal.user.as_str(), "alice");
        assert_eq!(principal.expires_at, Some(NOW + 60_000));
        assert_eq!(principal.claims.unwrap().get("role"), Some("admin".into()));
        for other in issuers.iter().filter(|o| o.algorithm != issuer.algorithm) {
            let rejected = verify(&other.keyring(), &token);
            assert_eq!(rejected, Err(TokenError::NoKeyFor(issuer.algorithm)));
        }
        if issuer.algorithm != Algorithm::HS256 {
            let untrusted = Issuer::new(issuer.algorithm);
            let rejected = verify(&untrusted.keyring(), &token);
            assert_eq!(rejected, Err(TokenError::Signature));
        }
    }
}

#[test]
fn an_rs256_token_is_valid_for_a_key_in_any_format() {
    let jwk = json!({"kty": "RSA", "n": RSA_MODULUS, "e": "AQAB"});
    let jwks = json!({"keys": [jwk]}).to_string();
    // From this offset on, both PEM formats contain the same bytes.
    let spki = pem::parse(RSA_PEM).unwrap();
    let pkcs1 = pem::encode(&pem::Pem::new("RSA PUBLIC KEY", &spki.contents()[24..]));
    for file in [RSA_PEM, &jwks, &pkcs1] {
        let mut keyring = Keyring::default();
        keyring.add_file(file.as_bytes()).unwrap();
        let principal = verify(&keyring, RSA_TOKEN).unwrap();
        assert_eq!(principal.user.as_str(), "alice");
        let (_, signature) = RSA_TOKEN.rsplit_once('.').unwrap();
        let [header, claims] = [r#"{"alg":"RS256"}"#, r#"{"sub":"bob"}"#];
        let [header, claims] = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part));
        let forged = verify(&keyring, &format!("{header}.{claims}.{signature}"));
        assert_eq!(forged, Err(TokenError::Signature));
    }
}

#[test]
fn a_jwk_with_alg_is_restricted_to_that_algorithm() {
    let with = |alg: &str| {
        let jwk = json!({"kty": "RSA", "n": RSA_MODULUS, "e": "AQAB", "alg": alg, "x5c": 7});
        let mut keyring = Keyring::default();
        keyring
            .add_file(json!({"keys": [jwk]}).to_string().as_bytes())
            .unwrap();
        verify(&keyring, RSA_TOKEN).map(drop)
    };
    assert_eq!(with("RS256"), Ok(()));
    for other in ["RS512", "PS256"] {
        assert_eq!(with(other), Err(TokenError::NoKeyFor(Algorithm::RS256)));
    }
}

#[test]
fn the_key_in_a_certificate_verifies_tokens() {
    let issuer = Issuer::new(Algorithm::ES256);
    let certificate =
        rcgen::CertificateParams::default().self_signed(issuer.keys.as_ref().unwrap());
    let mut keyring = Keyring::default();
    keyring
        .add_file(certificate.unwrap().pem().as_bytes())
        .unwrap();
    assert!(verify(&keyring, &issuer.sign(None, &json!({"sub": "alice"}))).is_ok());
}

#[test]
fn a_public_key_is_never_used_as_a_secret() {
    let issuer = Issuer::new(Algorithm::ES256);
    let forger = hmac::Key::new(hmac::HMAC_SHA256, issuer.public_pem().as_bytes());
    let made_up = Issuer::with_secret().sign(None, &json!({"sub": "alice"}));
    let (signed, _) = made_up.rsplit_once('.').unwrap();
    let signature = URL_SAFE_NO_PAD.encode(hmac::sign(&forger, signed.as_bytes()));
    assert_eq!(
        verify(&issuer.keyring(), &format!("{signed}.{signature}")),
        Err(TokenError::NoKeyFor(Algorithm::HS256))
    );
}

#[test]
fn the_unsupported_algorithm_error_lists_the_supported_ones() {
    let keyring = Issuer::with_secret().keyring();
    let rejected = |header: &str| {
        let token = format!("{}.e30.c2ln", URL_SAFE_NO_PAD.encode(header));
        verify(&keyring, &token).unwrap_err().to_string()
    };
    for alg in ["HS1", "hs256", "RSA-OAEP", "ES256K", "none"] {
        let message = rejected(&json!({"alg": alg}).to_string());
        assert!(
            message.contains("HS256/384/512, RS256/384/512, PS256/384/512, ES256/384/512 or EdDSA"),
            "{alg}: {message}"
        );
    }
    let message = rejected(r#"{"alg":"ES256"}"#);
    assert!(
        message.contains("ES256") && message.contains("--jwt-keys"),
        "{message}"
    );
    for header in ["not JSON", "{}", "[]"] {
        assert_eq!(rejected(header), TokenError::Malformed.to_string());
    }
}

#[test]
fn a_token_without_a_signature_is_rejected() {
    let keyring = Issuer::with_secret().keyring();
    let part = |value: &Value| URL_SAFE_NO_PAD.encode(value.to_string());
    let claims = part(&json!({"sub": "alice"}));
    for alg in ["none", "None", "nOnE", ""] {
        let header = part(&json!({"alg": alg, "typ": "JWT"}));
        for token in [format!("{header}.{claims}."), format!("{header}.{claims}")] {
            assert!(verify(&keyring, &token).is_err(), "{alg}");
        }
    }
    let valid = Issuer::with_secret().sign(None, &json!({"sub": "alice"}));
    let cut = valid.rsplit_once('.').unwrap().0;
    assert!(verify(&keyring, &format!("{cut}.")).is_err());
}

#[test]
fn an_unknown_critical_extension_is_rejected() {
    let issuer = Issuer::with_secret();
    let header = r#"{"alg":"HS256","crit":["b64"],"b64":false}"#;
    let token = issuer.sign_text(header, r#"{"sub":"alice"}"#);
    assert_eq!(
        verify(&issuer.keyring(), &token),
        Err(TokenError::Malformed)
    );
}

#[test]
fn times_are_checked_with_the_leeway() {
    let issuer = Issuer::with_secret();
    let policy = UserAuthConfig {
        leeway: Duration::from_secs(5),
        ..Default::default()
    };
    let validate = |claims: Value| {
        let token = issuer.sign(None, &claims);
        let principal = issuer.keyring().verify(&token, &policy, NOW);
        principal.map(|principal| principal.expires_at)
    };
    let seconds = NOW / 1000;
    let with = |name: &str, time: Value| validate(json!({"sub": "a", name: time}));
    assert_eq!(with("exp", json!(seconds - 4)), Ok(Some(NOW + 1000)));
    assert_eq!(with("exp", json!(seconds - 5)), Err(TokenError::Expired));
    assert_eq!(with("exp", json!(seconds + 5)), Ok(Some(NOW + 5000)));
    assert_eq!(with("exp", json!(1e300)), Ok(Some(u64::MAX)));
    assert_eq!(with("nbf", json!(seconds + 5)), Ok(None));
    assert_eq!(with("nbf", json!(seconds + 6)), Err(TokenError::NotYet));
    // An invalid timestamp is an error, rather than being treated as absent.
    for odd in [json!("1"), json!(null), json!(-1), json!([1])] {
        assert_eq!(
            with("exp", odd.clone()),
            Err(TokenError::Time("exp")),
            "{odd}"
        );
        assert_eq!(
            with("nbf", odd.clone()),
            Err(TokenError::Time("nbf")),
            "{odd}"
        );
    }
}

#[test]
fn audience_and_issuer_are_checked_if_configured() {
    let issuer = Issuer::with_secret();
    let policy = UserAuthConfig {
        audiences: vec!["chat".into(), "mail".into()],
        issuers: vec!["https://id".into()],
        ..Default::default()
    };
    let validate = |claims: Value| {
        let token = issuer.sign(None, &claims);
        issuer.keyring().verify(&token, &policy, NOW).map(drop)
    };
    let valid = json!({"sub": "a", "aud": ["x", "mail"], "iss": "https://id"});
    assert_eq!(validate(valid), Ok(()));
    let with = |aud: Value, iss: Value| validate(json!({"sub": "a", "aud": aud, "iss": iss}));
    assert_eq!(with(json!("chat"), json!("https://id")), Ok(()));
    assert_eq!(
        with(json!("x"), json!("https://id")),
        Err(TokenError::Audience)
    );
    assert_eq!(
        with(json!(null), json!("https://id")),
        Err(TokenError::Audience)
    );
    assert_eq!(
        with(json!("chat"), json!("https://i")),
        Err(TokenError::Issuer)
    );
    assert_eq!(
        with(json!("chat"), json!(["https://id"])),
        Err(TokenError::Issuer)
    );
}

#[test]
fn the_subject_must_be_a_valid_user_id() {
    let issuer = Issuer::with_secret();
    for sub in [
        json!(7.5),
        json!(1e30),
        json!(true),
        json!("a\nb"),
        json!("x".repeat(257)),
    ] {
        let token = issuer.sign(None, &json!({"sub": sub}));
        let rejected = verify(&issuer.keyring(), &token);
        assert!(matches!(rejected, Err(TokenError::User(_))), "{sub}");
    }
}

#[test]
fn a_subject_may_be_a_number_or_absent() {
    let issuer = Issuer::with_secret();
    let user = |claims: Value| {
        let token = issuer.sign(None, &claims);
        verify(&issuer.keyring(), &token).map(|principal| principal.user.to_string())
    };
    assert_eq!(user(json!({"sub": 7})), Ok("7".into()));
    assert_eq!(user(json!({"sub": u64::MAX})), Ok(u64::MAX.to_string()));
    for claims in [json!({}), json!({"sub": ""}), json!({"sub": null})] {
        assert_eq!(user(claims), Err(TokenError::NoUser));
    }
}

#[test]
fn expire_at_ends_the_session_and_exp_only_the_token() {
    let issuer = Issuer::with_secret();
    let trust = UserAuthConfig::default();
    let alice = UserId::new("alice").unwrap();
    let seconds = NOW / 1000;
    for (exp, expire_at, expected) in [
        (seconds + 5, json!(seconds + 60), Ok(Some(NOW + 60_000))),
        (seconds + 60, json!(seconds + 5), Ok(Some(NOW + 5000))),
        (seconds + 5, json!(0), Ok(None)),
        (seconds + 5, json!(null), Ok(Some(NOW + 5000))),
        (seconds - 60, json!(0), Err(TokenError::Expired)),
        (seconds + 5, json!(seconds - 60), Err(TokenError::Expired)),
        (seconds + 5, json!("0"), Err(TokenError::Time("expire_at"))),
    ] {
        let mut claims = json!({"sub": "alice", "exp": exp, "expire_at": expire_at});
        let connection = verify(&issuer.keyring(), &issuer.sign(None, &claims));
        assert_eq!(
            connection.map(|token| token.expires_at),
            expected,
            "{claims}"
        );
        claims["channel"] = json!("news");
        let token = issuer.sign(None, &claims);
        let subscription = issuer
            .keyring()
            .check_signature(&token)
            .unwrap()
            .validate_subscription(Some(&alice), "news", &trust, NOW);
        assert_eq!(
            subscription.map(|token| token.expires_at),
            expected,
            "{claims}"
        );
    }
}

#[test]
fn a_subscription_token_without_a_user_is_only_for_anonymous_clients() {
    let issuer = Issuer::with_secret();
    let alice = UserId::new("alice").unwrap();
    let is_valid = |sub: &str, user| {
        let token = issuer.sign(None, &json!({"sub": sub, "channel": "news"}));
        let keyring = issuer.keyring();
        let trust = UserAuthConfig::default();
        let claims = keyring.check_signature(&token).unwrap();
        claims
            .validate_subscription(user, "news", &trust, NOW)
            .is_ok()
    };
    assert!(is_valid("", None) && is_valid("alice", Some(&alice)));
    assert!(!is_valid("", Some(&alice)) && !is_valid("alice", None));
}

#[test]
fn a_token_with_an_audience_is_rejected_if_none_is_configured() {
    let issuer = Issuer::with_secret();
    let policy = UserAuthConfig::default();
    let unexpected = |name| Some(TokenError::UnexpectedAudience(name));
    for (name, value, expected) in [
        ("aud", json!("mail"), unexpected("aud")),
        ("aud", json!(["mail"]), unexpected("aud")),
        ("client_id", json!("mail"), unexpected("client_id")),
        ("aud", json!(null), None),
        ("aud", json!(""), None),
        ("aud", json!([]), None),
    ] {
        let connection = issuer.sign(None, &json!({"sub": "a", "iss": "id", name: value}));
        let error = issuer.keyring().verify(&connection, &policy, NOW).err();
        assert_eq!(error, expected, "{name}: {value}");
        let subscription = issuer.sign(None, &json!({"channel": "news", "iss": "id", name: value}));
        let claims = issuer.keyring().check_signature(&subscription).unwrap();
        let error = claims
            .validate_subscription(None, "news", &policy, NOW)
            .err();
        assert_eq!(error, expected, "{name}: {value}");
    }
    let own = issuer.sign(None, &json!({"sub": "a", "client_id": 7}));
    assert!(issuer.keyring().verify(&own, &policy, NOW).is_ok());
}

#[test]
fn client_id_is_used_only_if_aud_is_absent() {
    let issuer = Issuer::with_secret();
    let policy = UserAuthConfig {
        audiences: vec!["chat".into()],
        ..Default::default()
    };
    let is_valid = |claims: Value| {
        let token = issuer.sign(None, &claims);
        issuer.keyring().verify(&token, &policy, NOW).is_ok()
    };
    assert!(is_valid(json!({"sub": "a", "client_id": "chat"})));
    assert!(!is_valid(json!({"sub": "a", "client_id": "mail"})));
    assert!(!is_valid(
        json!({"sub": "a", "client_id": "chat", "aud": "bank"})
    ));
}

#[test]
fn an_invalid_option_is_recorded_and_treated_as_absent() {
    let issuer = Issuer::with_secret();
    for claims in [
        json!({"sub": "a", "b64info": "/w=="}),
        json!({"sub": "a", "info": "x".repeat(2048)}),
        json!({"sub": "a", "subs": ["monthly"]}),
        json!({"sub": "a", "subs": {"news": {"b64data": "/w=="}}}),
    ] {
        assert!(
            verify(&issuer.keyring(), &issuer.sign(None, &claims)).is_ok(),
            "{claims}"
        );
        let read = SessionClaims::new(claims.as_object().unwrap());
        assert!(read.option_error.is_some(), "{claims}");
        assert!(read.info.is_none() && read.channels.is_empty(), "{claims}");
    }
}

#[test]
fn no_token_can_claim_a_reserved_id() {
    let issuer = Issuer::with_secret();
    for user in ["$backend", "~anon-1"] {
        let rejected = verify(&issuer.keyring(), &issuer.sign(None, &json!({"sub": user})));
        assert!(matches!(rejected, Err(TokenError::Reserved)), "{user}");
    }
}

#[test]
fn a_token_may_use_the_channels_claim_for_other_purposes() {
    let issuer = Issuer::with_secret();
    let token = issuer.sign(None, &json!({"sub": "a", "channels": {"mail": true}}));
    assert!(verify(&issuer.keyring(), &token).is_ok());
}

#[test]
fn a_duplicate_claim_is_rejected() {
    let issuer = Issuer::with_secret();
    for claim in ["sub", "exp", "nbf", "aud", "iss", "expire_at", "channel"] {
        let claims = format!(r#"{{"{claim}":"a","{claim}":"b"}}"#);
        let token = issuer.sign_text(r#"{"alg":"HS256"}"#, &claims);
        let rejected = verify(&issuer.keyring(), &token);
        assert_eq!(rejected, Err(TokenError::DuplicateClaim));
    }
}

#[test]
fn selects_the_jwks_key_by_kid() {
    let first = Issuer::new(Algorithm::ES256);
    let second = Issuer::new(Algorithm::ES256);
    let third = Issuer::new(Algorithm::EdDSA);
    let mut set = json!({"keys": [first.jwk("1"), second.jwk("2"), third.jwk("3")]});
    let keys = set["keys"].as_array_mut().unwrap();
    keys.push(json!({"kty": "new-kind", "kid": "4"}));
    keys.push(json!({"kty": "oct", "kid": "5", "k": "c2hvcnQ"}));
    let mut keyring = Keyring::default();
    keyring.add_file(set.to_string().as_bytes()).unwrap();
    assert_eq!(keyring.sets[0].keys.len(), 3);
    let claims = json!({"sub": "alice"});
    for (issuer, kid) in [(&first, "1"), (&second, "2"), (&third, "3")] {
        assert!(verify(&keyring, &issuer.sign(Some(kid), &claims)).is_ok());
        assert!(verify(&keyring, &issuer.sign(None, &claims)).is_ok());
    }
    let misnamed = verify(&keyring, &first.sign(Some("2"), &claims));
    assert_eq!(misnamed, Err(TokenError::Signature));
    let unknown = verify(&keyring, &first.sign(Some("9"), &claims));
    assert_eq!(unknown, Err(TokenError::UnknownKey));
}

#[test]
fn accepts_a_certificate_map_as_a_key_set() {
    let issuers = [Algorithm::ES256; 2].map(Issuer::new);
    let [first, second] = issuers.each_ref().map(|issuer| {
        let keys = issuer.keys.as_ref().unwrap();
        rcgen::CertificateParams::default()
            .self_signed(keys)
            .unwrap()
            .pem()
    });
    let mut keyring = Keyring::default();
    let set = json!({"1": first, "2": second}).to_string();
    keyring.add_file(set.as_bytes()).unwrap();
    let signed = |kid| issuers[1].sign(Some(kid), &json!({"sub": "alice"}));
    let verified = ["2", "1", "3"].map(|kid| verify(&keyring, &signed(kid)).err());
    assert_eq!(
        verified,
        [
            None,
            Some(TokenError::Signature),
            Some(TokenError::UnknownKey)
        ]
    );
}

fn key_set_for(issuer: &Issuer, name: Option<&str>) -> Arc<KeySet> {
    let set = json!({"keys": [issuer.jwk("1")]}).to_string();
    KeySet::from_json(set.as_bytes(), name).unwrap().into()
}

#[test]
fn shared_keys_verify_only_tokens_from_trusted_issuers() {
    let shared = Issuer::new(Algorithm::ES256);
    let mut keyring = Keyring::default();
    keyring.add(key_set_for(&shared, Some("https://id/a")));
    keyring.add(key_set_for(&shared, Some("https://id/b")));
    let verify_issuer = |iss: Value| {
        let token = shared.sign(Some("1"), &json!({"sub": "alice", "iss": iss}));
        verify(&keyring, &token).map(drop)
    };
    assert_eq!(
        [
            verify_issuer(json!("https://id/a")),
            verify_issuer(json!("https://id/b"))
        ],
        [Ok(()), Ok(())]
    );
    for other in [json!("https://id/c"), json!(null), json!(["https://id/a"])] {
        assert_eq!(verify_issuer(other), Err(TokenError::Issuer));
    }
}

fn is_worth_a_fetch(keyring: &Keyring, set: &KeySet, token: &str) -> bool {
    let error = keyring.check_signature(token).err();
    let missing = error.and_then(|error| Keyring::missing_key(token, &error));
    missing.is_some_and(|key| set.may_provide(&key))
}

#[test]
fn keys_from_another_source_do_not_prevent_a_fetch() {
    let [old, new, other] = [Algorithm::ES256; 3].map(Issuer::new);
    let stale = json!({"keys": [old.jwk("0")]}).to_string();
    let stale = Arc::new(KeySet::from_json(stale.as_bytes(), Some("https://id")).unwrap());
    let token = new.sign(Some("1"), &json!({"iss": "https://id"}));
    // Three cases: the same `kid` in a file, the same `kid` from another issuer, and the same key
    // from another issuer.
    for (key, issuer) in [
        (&other, None),
        (&other, Some("https://b")),
        (&new, Some("https://b")),
    ] {
        let mut keyring = Keyring::default();
        keyring.add(key_set_for(key, issuer));
        keyring.add(Arc::clone(&stale));
        assert!(is_worth_a_fetch(&keyring, &stale, &token), "{issuer:?}");
    }
}

#[test]
fn fetches_only_keys_that_the_provider_could_have() {
    let [known, new] = [Algorithm::ES256; 2].map(Issuer::new);
    let secret_issuer = Issuer::with_secret();
    let set = key_set_for(&known, Some("https://id"));
    let mut keyring = secret_issuer.keyring();
    keyring.add(Arc::clone(&set));
    let is_fetched = |issuer: &Issuer, kid, iss: &str| {
        is_worth_a_fetch(&keyring, &set, &issuer.sign(kid, &json!({"iss": iss})))
    };
    assert!(is_fetched(&new, Some("2"), "https://id") && is_fetched(&new, None, "https://id"));
    assert!(is_fetched(&new, Some("1"), "https://id"), "the old kid");
    assert!(!is_fetched(&new, Some("2"), "https://other"));
    assert!(!is_fetched(&known, None, "https://id"));
    assert!(
        !is_fetched(&secret_issuer, Some("2"), "https://id"),
        "signed with the secret"
    );
    let other_type = Issuer::new(Algorithm::EdDSA);
    for kid in [Some("1"), None] {
        assert!(is_fetched(&other_type, kid, "https://id"), "{kid:?}");
    }
    let mut without_secret = Keyring::default();
    without_secret.add(Arc::clone(&set));
    let token = secret_issuer.sign(None, &json!({"iss": "https://id"}));
    assert!(!is_worth_a_fetch(&without_secret, &set, &token));
}

#[test]
fn a_jwk_for_another_purpose_is_ignored() {
    let issuer = Issuer::new(Algorithm::ES256);
    let jwk = issuer.jwk("1");
    let with = |name: &str, value: Value| {
        let mut jwk = jwk.clone();
        jwk[name] = value;
        let mut keyring = Keyring::default();
        keyring.add_file(json!({"keys": [jwk]}).to_string().as_bytes())
    };
    assert_eq!(with("use", json!("sig")), Ok(()));
    assert_eq!(with("key_ops", json!(["verify"])), Ok(()));
    for (name, value) in [
        ("use", json!("enc")),
        ("key_ops", json!(["encrypt"])),
        ("alg", json!("ES384")),
        ("alg", json!("HS256")),
        ("alg", json!("ECDH-ES")),
        ("crv", json!("P-384")),
        ("kty", json!("oct")),
    ] {
        assert_eq!(with(name, value), Err(KeyError::NoUsableKey));
    }
}

#[test]
fn each_pem_block_is_a_separate_key() {
    let issuers = Issuer::all().split_off(1);
    let pems: String = issuers.iter().map(Issuer::public_pem).collect();
    let mut keyring = Keyring::default();
    keyring.add_file(pems.as_bytes()).unwrap();
    for issuer in &issuers {
        // Keys without an ID are tried for any `kid`.
        let token = issuer.sign(Some("any"), &json!({"sub": "alice"}));
        assert!(verify(&keyring, &token).is_ok(), "{:?}", issuer.algorithm);
    }
}

#[test]
fn files_without_a_usable_key_are_rejected() {
    let rejected = |file: &[u8]| Keyring::default().add_file(file).unwrap_err();
    for file in [&b""[..], b"\xff", b"{"] {
        assert_eq!(rejected(file), KeyError::Format);
    }
    assert_eq!(rejected(b"{\"keys\":[]}"), KeyError::NoUsableKey);
    // The curve used by ES256K, whose points have the same length as P-256 points.
    assert_eq!(rejected(SECP256K1_PEM.as_bytes()), KeyError::NoPublicKey);
    let private = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
    assert_eq!(
        rejected(private.serialize_pem().as_bytes()),
        KeyError::PrivateKey
    );
    let short = Keyring::default().add_secret(&SECRET[1..]);
    assert_eq!(short, Err(KeyError::ShortSecret));
}

#[test]
fn errors_do_not_contain_the_token() {
    let keyring = Issuer::with_secret().keyring();
    let token = Issuer::with_secret().sign(None, &json!({"sub": "alice"}));
    let (_, signature) = token.rsplit_once('.').unwrap();
    for error in [
        verify(&keyring, &format!("{token}x")).unwrap_err(),
        verify(&keyring, &token.replace('.', "!")).unwrap_err(),
    ] {
        let shown = format!("{error} {error:?}");
        assert!(!shown.contains(signature), "{shown}");
    }
}

proptest! {
    #[test]
    fn no_random_text_is_accepted(text in any::<String>(), parts in prop::array::uniform3("[A-Za-z0-9_-]{0,40}")) {
        let keyring = Issuer::with_secret().keyring();
        prop_assert!(verify(&keyring, &text).is_err());
        prop_assert!(verify(&keyring, &parts.join(".")).is_err());
    }
}

#[test]
fn unusual_claims_round_trip_through_tokens_and_tickets() {
    use crate::auth::login::{SpentTickets, TicketKey};

    let odd = "$serde_json::private::RawValue";
    let deepest = (0..126).fold(json!(1), |inner, _| json!([inner]));
    let mut keyring = Keyring::default();
    keyring.add_secret(SECRET).unwrap();
    for claims in [
        json!({"sub": "alice", "rooms": {odd: "rw", "lobby": "rw"}}),
        json!({"sub": "alice", "profile": {odd: "[1]"}}),
        json!({odd: r#"{"sub":"admin"}"#, "sub": "alice"}),
        json!({"sub": "alice", "info": {"name": "Alice"}, "exp": NOW, "expire_at": 0}),
        json!({"sub": "alice", "deep": deepest}),
        json!({"sub": "alice", "exp": f64::MAX, "iat": u64::MAX}),
    ] {
        let principal = verify(&keyring, &Issuer::with_secret().sign(None, &claims)).unwrap();
        let session_claims = principal.claims.as_ref().unwrap();
        assert_eq!(Value::from(session_claims.to_map()), claims);
        let key = TicketKey([1; 32]);
        let node = ringpost_base::id::NodeId::new("n1").unwrap();
        let ticket = key.issue(&principal, &node, NOW + 1, 1).unwrap();
        let redeemed = key.redeem(&ticket, &node, NOW, &mut SpentTickets::default());
        assert_eq!(redeemed, Ok(principal));
    }
}

#[test]
fn rejects_unusable_rsa_keys() {
    for (bits, exponent, is_usable) in [
        (1024, 65_537_u64, false),
        (2048, 65_537, true),
        (8192, 3, true),
        (8200, 65_537, false),
        (2048, 1, false),
        (2048, 65_536, false),
    ] {
        let modulus = vec![0xff; bits / 8];
        let der = yasna::construct_der(|writer| {
            writer.write_sequence(|parts| {
                parts.next().write_bigint_bytes(&modulus, true);
                parts.next().write_u64(exponent);
            });
        });
        let [n, e] =
            [&modulus[..], &exponent.to_be_bytes()].map(|bytes| URL_SAFE_NO_PAD.encode(bytes));
        let jwks = json!({"keys": [{"kty": "RSA", "n": n, "e": e}]}).to_string();
        for file in [jwks, pem::encode(&pem::Pem::new("RSA PUBLIC KEY", der))] {
            let added = Keyring::default().add_file(file.as_bytes());
            assert_eq!(
                added.is_ok(),
                is_usable,
                "{bits} bits, {exponent}: {added:?}"
            );
            assert!(
                added
                    .err()
                    .is_none_or(|reason| reason.to_string().contains("2048"))
            );
        }
    }
}

/// An embedding application may sign tokens with `jsonwebtoken`, and can choose its crypto provider
/// only once.
#[test]
fn verification_does_not_install_a_global_crypto_provider() {
    for issuer in Issuer::all() {
        let token = issuer.sign(None, &json!({"sub": "alice"}));
        assert!(verify(&issuer.keyring(), &token).is_ok());
    }
    assert!(jsonwebtoken::crypto::CryptoProvider::try_get_default().is_none());
}

#[test]
fn ignores_a_non_string_kid_in_a_jwk() {
    let issuer = Issuer::new(Algorithm::ES256);
    let mut jwk = issuer.jwk("1");
    jwk["kid"] = json!(7);
    let mut keyring = Keyring::default();
    keyring
        .add_file(json!({"keys": [jwk]}).to_string().as_bytes())
        .unwrap();
    let token = issuer.sign(Some("any"), &json!({"sub": "alice"}));
    assert!(verify(&keyring, &token).is_ok());
}

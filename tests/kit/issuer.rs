//! Signs JWTs, and writes the JWKS files that nodes verify them with.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rcgen::{KeyPair, SigningKey as _};
use serde_json::{Value, json};

static FILES: AtomicUsize = AtomicUsize::new(0);

/// An issuer with an Ed25519 key pair.
pub struct Issuer {
    kid: String,
    keys: KeyPair,
}

impl Issuer {
    pub fn new(kid: &str) -> Self {
        Self {
            kid: kid.to_owned(),
            keys: KeyPair::generate_for(&rcgen::PKCS_ED25519).expect("a key pair"),
        }
    }

    /// Returns a token that grants `user` all permissions and expires in `seconds`.
    pub fn token(&self, user: &str, seconds: i64) -> String {
        let all = json!({"*": "rw"});
        self.sign(&json!({"sub": user, "exp": now() + seconds, "rooms": all, "users": all}))
    }

    pub fn sign(&self, claims: &Value) -> String {
        let header = json!({"alg": "EdDSA", "kid": self.kid});
        token(&header, claims, |message| {
            self.keys.sign(message).expect("the key signs the message")
        })
    }

    /// Returns the public key as a JWK.
    pub fn jwk(&self) -> Value {
        let x = URL_SAFE_NO_PAD.encode(self.keys.public_key_raw());
        json!({"kty": "OKP", "crv": "Ed25519", "use": "sig", "kid": self.kid, "x": x})
    }
}

/// Returns an HS256 token signed with `secret`.
pub fn sign_with_secret(secret: &str, claims: &Value) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
    token(&json!({"alg": "HS256"}), claims, |message| {
        hmac::sign(&key, message).as_ref().to_vec()
    })
}

fn token(header: &Value, claims: &Value, sign: impl FnOnce(&[u8]) -> Vec<u8>) -> String {
    let [header, claims] = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
    let signed = format!("{header}.{claims}");
    let signature = URL_SAFE_NO_PAD.encode(sign(signed.as_bytes()));
    format!("{signed}.{signature}")
}

/// Returns the Unix time in seconds.
pub fn now() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    i64::try_from(since.expect("the clock is after 1970").as_secs())
        .expect("the time fits into an i64")
}

/// A temporary JWKS file, deleted on drop.
pub struct KeyFile(PathBuf);

impl KeyFile {
    pub fn of(issuers: &[&Issuer]) -> Self {
        let number = FILES.fetch_add(1, Ordering::Relaxed);
        let name = format!("ringpost-keys-{}-{number}.json", std::process::id());
        let file = Self(std::env::temp_dir().join(name));
        file.write(issuers);
        file
    }

    /// Atomically replaces the file, as a deployment would.
    pub fn write(&self, issuers: &[&Issuer]) {
        let keys: Vec<_> = issuers.iter().map(|issuer| issuer.jwk()).collect();
        self.write_text(&json!({ "keys": keys }).to_string());
    }

    pub fn write_text(&self, text: &str) {
        let new = self.0.with_extension("new");
        fs::write(&new, text).expect("the file can be written");
        fs::rename(&new, &self.0).expect("the file can be renamed");
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub fn name(&self) -> &str {
        self.0.to_str().expect("the path is UTF-8")
    }
}

impl Drop for KeyFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

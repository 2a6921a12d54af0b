//! The keys that verify user tokens, loaded from files or fetched from identity providers.
//!
//! The fetching itself is in `backend/keys.rs`. This module lets a token with an unknown key
//! trigger a fetch and wait for it.
//!
//! 1. We check the token's signature against the keys that we have. Usually, that is all.
//! 2. If no key verifies it, we request a fetch from each *provider* (a URL in `--jwt-keys`) that
//!    could have the key, and check again as each fetch ends.
//! 3. A fetch is *conclusive* if it started after the token arrived. If every provider completes
//!    such a fetch and the signature still fails, the token is invalid.
//! 4. If a fetch fails, times out or is rate-limited, we cannot tell whether the token is valid, so
//!    the client gets a retryable error.

use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use ringpost_base::config::ConfigError;
use ringpost_base::util::key_file;
use ringpost_base::util::lock::locked;
use ringpost_common::config::UserAuthConfig;
use ringpost_messaging::auth::login::provider::{Schedule, WAIT_MAX};
use ringpost_messaging::auth::login::{KeySet, Keyring, MissingKey, SignedClaims, TokenError};
use ringpost_net::credentials::files::{Files, Reloadable};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Duration, Instant, timeout, timeout_at};

use crate::session::KeySource;

/// Maximum number of tokens waiting for a key fetch, at up to 16 KiB each. Additional tokens are
/// rejected immediately with a retryable error.
const WAITING_MAX: usize = 1024;

/// All of a node's token verification keys.
pub struct TokenKeys {
    files: Arc<Reloadable<Keyring>>,
    /// One provider for each URL in `--jwt-keys`.
    pub providers: Vec<Arc<Provider>>,
    waiting: Semaphore,
}

/// The keys from one URL, and the state shared between the fetch task and waiting tokens.
pub struct Provider {
    /// The URL to fetch. Its query string may contain a secret, so it must never be logged in full.
    pub url: String,
    /// Empty until the first successful load, and never empty afterward.
    keys: ArcSwap<KeySet>,
    schedule: Mutex<Schedule>,
    /// The origin of the schedule's clock.
    started: Instant,
    requested: Notify,
    last: watch::Sender<Fetched>,
}

/// The result of the most recent fetch.
#[derive(Debug, Clone, Copy, Default)]
struct Fetched {
    number: u64,
    has_succeeded: bool,
}

/// Persists each URL's most recent keys across restarts. The methods block, and log their own
/// errors.
pub trait KeyStore: Send + Sync {
    /// Returns the content that was last saved for `url`.
    fn load(&self, url: &str) -> Option<Vec<u8>>;

    /// Replaces the saved content for `url`. Returns whether it succeeded.
    fn save(&self, url: &str, content: &[u8]) -> bool;
}

impl TokenKeys {
    /// Loads the key files. The providers start out with no keys.
    pub fn load(users: &UserAuthConfig, files: &mut Files) -> Result<Self, ConfigError> {
        const KEYS: &str = "jwt-keys";
        let keys = users.key_files().map(|path| (KEYS, path));
        let secrets = users
            .jwt_secrets
            .iter()
            .map(|path| ("jwt-secret-file", path));
        let files = files.load(keys.chain(secrets), |files| {
            let mut keyring = Keyring::default();
            for file in files {
                if file.key == KEYS {
                    file.parse(|content| keyring.add_file(content))?;
                } else {
                    let secret = file.parse(key_file::secret_bytes)?;
                    keyring
                        .add_secret(&secret)
                        .map_err(|error| file.reject(error.to_string()))?;
                }
            }
            Ok(keyring)
        })?;
        Ok(Self {
            files,
            providers: users.key_urls().map(Provider::new).map(Arc::new).collect(),
            waiting: Semaphore::new(WAITING_MAX),
        })
    }

    /// Returns a snapshot of the current keys.
    fn keys(&self) -> Keyring {
        let mut keyring = Keyring::clone(&self.files.load());
        for provider in &self.providers {
            keyring.add(provider.keys.load_full());
        }
        keyring
    }

    /// Fetches keys from the providers until the token's signature verifies, or it is certain that
    /// no provider has its key. The result is left in `attempt`.
    ///
    /// Returns immediately if no provider could have the key. Fails if the question cannot be
    /// settled right now, or if no key could make the token valid.
    async fn fetch_key(
        &self,
        attempt: &mut Attempt<'_>,
        config: &UserAuthConfig,
        now: u64,
    ) -> Result<(), TokenError> {
        let token = attempt.token;
        // Continue only if the check failed in a way that a new key could fix.
        let error = attempt.claims.as_ref().err();
        let error = error.filter(|_| !self.providers.is_empty());
        let Some(key) = error.and_then(|error| Keyring::missing_key(token, error)) else {
            return Ok(());
        };
        // The keys may have changed since the first attempt.
        let candidates: Vec<_> = self
            .providers
            .iter()
            .filter(|provider| provider.may_provide(&key))
            .collect();
        if attempt.retry_with(self.keys()) || candidates.is_empty() {
            return Ok(());
        }
        // Do not fetch keys for a token that we would reject anyway, such as an expired one.
        Keyring::check_unverified(token, config, now)?;
        let _permit = self
            .waiting
            .try_acquire()
            .map_err(|_| TokenError::KeysUnavailable)?;
        // Fetch from all candidates concurrently, and check the signature after each result.
        let mut fetches: FuturesUnordered<_> = candidates
            .into_iter()
            .map(|provider| fetch_from(provider))
            .collect();
        let deadline = Instant::now() + WAIT_MAX;
        let mut all_succeeded = true;
        while let Ok(Some((provider, is_conclusive))) = timeout_at(deadline, fetches.next()).await {
            if attempt.retry_with(self.keys()) {
                return Ok(());
            }
            match is_conclusive {
                _ if !provider.may_provide(&key) => {}
                Some(true) => {}
                // That fetch started before the token arrived and may have missed a new key, so
                // fetch again.
                Some(false) => fetches.push(fetch_from(provider)),
                None => all_succeeded = false,
            }
        }
        // `Ok` lets the signature error in `attempt` stand. That is only right if no fetch failed
        // or was still running at the deadline.
        if all_succeeded && fetches.is_empty() {
            Ok(())
        } else {
            Err(TokenError::KeysUnavailable)
        }
    }
}

#[async_trait::async_trait]
impl KeySource for TokenKeys {
    async fn check_signature(
        &self,
        token: &str,
        config: &UserAuthConfig,
        now: u64,
    ) -> Result<SignedClaims, TokenError> {
        let mut attempt = Attempt::new(token, self.keys());
        self.fetch_key(&mut attempt, config, now).await?;
        attempt.claims
    }
}

/// The most recent attempt to verify a token's signature, and the keys that it used.
struct Attempt<'a> {
    token: &'a str,
    keys: Keyring,
    claims: Result<SignedClaims, TokenError>,
}

impl<'a> Attempt<'a> {
    fn new(token: &'a str, keys: Keyring) -> Self {
        let claims = keys.check_signature(token);
        Self {
            token,
            keys,
            claims,
        }
    }

    /// Verifies the signature again if `keys` has changed since the last attempt. Returns whether
    /// it is valid.
    fn retry_with(&mut self, keys: Keyring) -> bool {
        if !keys.is_same_as(&self.keys) {
            *self = Self::new(self.token, keys);
        }
        self.claims.is_ok()
    }
}

/// Calls [`Provider::fetch`], and returns the result together with the provider.
async fn fetch_from(provider: &Provider) -> (&Provider, Option<bool>) {
    (provider, provider.fetch().await)
}

impl Provider {
    fn new(url: &str) -> Self {
        Self {
            url: url.to_owned(),
            keys: ArcSwap::default(),
            schedule: Mutex::default(),
            started: Instant::now(),
            requested: Notify::new(),
            last: watch::Sender::default(),
        }
    }

    fn may_provide(&self, key: &MissingKey) -> bool {
        self.keys.load().may_provide(key)
    }

    /// Requests a fetch and waits for it. Returns whether the fetch started after this call, or
    /// `None` if no fetch succeeds in time.
    async fn fetch(&self) -> Option<bool> {
        let wait = locked(&self.schedule).request(self.started.elapsed())?;
        self.requested.notify_one();
        let mut last = self.last.subscribe();
        let ended = last.wait_for(|last| last.number >= wait.number);
        let fetched = *timeout_at(self.started + wait.until, ended)
            .await
            .ok()?
            .ok()?;
        fetched.has_succeeded.then_some(wait.is_conclusive)
    }

    /// Waits until the next fetch should start. This method is cancel safe.
    pub async fn due(&self) {
        loop {
            let pause = locked(&self.schedule).pause(self.started.elapsed());
            if pause.is_zero() || timeout(pause, self.requested.notified()).await.is_err() {
                return;
            }
        }
    }

    /// Records the start of a fetch. Returns whether it is an on-demand fetch for a token.
    pub fn begin_fetch(&self) -> bool {
        locked(&self.schedule).begin(self.started.elapsed())
    }

    /// Replaces the keys.
    pub fn set_keys(&self, keys: KeySet) {
        self.keys.store(Arc::new(keys));
    }

    /// Records the end of a fetch and wakes the waiting tokens. `lifetime` is the lifetime of the
    /// fetched keys, or `None` if the fetch failed.
    pub fn end_fetch(&self, lifetime: Option<Duration>) {
        let number = locked(&self.schedule).end(self.started.elapsed(), lifetime);
        self.last.send_replace(Fetched {
            number,
            has_succeeded: lifetime.is_some(),
        });
    }
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::hmac;
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use futures_util::FutureExt as _;
    use ringpost_messaging::auth::login::provider::key_set;
    use serde_json::json;

    use super::*;

    const LIFETIME: Option<Duration> = Some(Duration::from_secs(60));

    fn key_set_with(secret: u8) -> KeySet {
        let set = json!({"keys": [{"kty": "oct", "k": URL_SAFE_NO_PAD.encode([secret; 32])}]});
        key_set(set.to_string().as_bytes(), None, true).unwrap()
    }

    /// Returns a token without a `kid`.
    fn token_signed_with(secret: u8) -> String {
        let signed = format!("{}.e30", URL_SAFE_NO_PAD.encode(r#"{"alg":"HS256"}"#));
        let key = hmac::Key::new(hmac::HMAC_SHA256, &[secret; 32]);
        let signature = URL_SAFE_NO_PAD.encode(hmac::sign(&key, signed.as_bytes()));
        format!("{signed}.{signature}")
    }

    /// Returns a node's keys, with a single provider that holds secret 1.
    fn token_keys() -> TokenKeys {
        let provider = Provider::new("http://localhost");
        provider.set_keys(key_set_with(1));
        TokenKeys {
            files: Arc::default(),
            providers: vec![Arc::new(provider)],
            waiting: Semaphore::new(WAITING_MAX),
        }
    }

    #[test]
    fn reverifies_only_when_the_keys_change() {
        let keys = token_keys();
        let token = token_signed_with(2);
        let mut attempt = Attempt::new(&token, keys.keys());
        // Verifying again would overwrite this error.
        attempt.claims = Err(TokenError::Expired);
        assert!(!attempt.retry_with(keys.keys()));
        assert_eq!(attempt.claims.as_ref().err(), Some(&TokenError::Expired));
        keys.providers[0].set_keys(key_set_with(2));
        assert!(attempt.retry_with(keys.keys()));
    }

    #[tokio::test]
    async fn a_check_waits_for_a_key_that_is_being_fetched() {
        const FETCH_TIME: Duration = Duration::from_millis(200);
        let keys = token_keys();
        let token = token_signed_with(2);
        let config = UserAuthConfig::default();
        let fetch = async {
            let provider = &keys.providers[0];
            provider.begin_fetch();
            tokio::time::sleep(FETCH_TIME).await;
            provider.set_keys(key_set_with(2));
            provider.end_fetch(LIFETIME);
        };
        let (check, ()) = tokio::join!(keys.check_signature(&token, &config, 0), fetch);
        assert_eq!(check.err(), None);
    }

    #[tokio::test]
    async fn rejects_tokens_when_too_many_are_waiting() {
        let keys = token_keys();
        let config = UserAuthConfig::default();
        let known = token_signed_with(1);
        let unknown = token_signed_with(2);
        let check = |token| keys.check_signature(token, &config, 0);
        let immediate_error = |token| check(token).now_or_never().map(Result::err);
        let mut waiting: Vec<_> = (0..WAITING_MAX).map(|_| check(&unknown)).collect();
        assert!(
            waiting
                .iter_mut()
                .all(|future| future.now_or_never().is_none())
        );
        assert_eq!(
            immediate_error(&unknown),
            Some(Some(TokenError::KeysUnavailable))
        );
        assert_eq!(immediate_error(&known), Some(None));
        waiting.pop();
        assert_eq!(immediate_error(&unknown), None, "it waits");
    }
}

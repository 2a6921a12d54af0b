//! The keys that verify users' tokens: those in files, and those that identity providers publish at URLs.
//!
//! `backend/keys.rs` fetches the published keys. This module lets a token with an unknown key wait for such a fetch.

use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use ringpost_base::config::{ConfigError, UserTrust};
use ringpost_base::util::lock::locked;
use ringpost_messaging::auth::login::provider::{Schedule, WAIT_MAX};
use ringpost_messaging::auth::login::{KeySet, Keyring, MissingKey, SignedClaims, TokenError};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Duration, Instant, timeout, timeout_at};

use super::files::{Files, Reloaded};
use crate::session::KeySource;

/// Maximum number of tokens that wait for keys, each of at most 16 KiB. Further ones get a temporary refusal at once.
const WAITING_MAX: usize = 1024;

/// All keys of a node.
pub(crate) struct TokenKeys {
    files: Arc<Reloaded<Keyring>>,
    /// One for each URL in `--jwt-keys`.
    pub providers: Vec<Arc<Provider>>,
    waiting: Semaphore,
}

/// The keys from one URL, and the state that the task which fetches them shares with the tokens that wait.
pub(crate) struct Provider {
    /// The URL of the keys. Its query may contain a secret, so it must not be logged whole.
    pub url: String,
    /// Empty until the first keys are loaded, and never empty afterwards.
    keys: ArcSwap<KeySet>,
    schedule: Mutex<Schedule>,
    /// The start of the schedule's clock.
    started: Instant,
    requested: Notify,
    last: watch::Sender<Fetched>,
}

/// How the last fetch has ended.
#[derive(Debug, Clone, Copy, Default)]
struct Fetched {
    number: u64,
    has_succeeded: bool,
}

/// Saves the last keys of each URL across a restart. Its functions block, and log their own errors.
pub(crate) trait KeyStore: Send + Sync {
    /// Returns what was last saved for this URL.
    fn load(&self, url: &str) -> Option<Vec<u8>>;

    /// Replaces what is saved for this URL. Returns whether that has worked.
    fn save(&self, url: &str, content: &[u8]) -> bool;
}

impl TokenKeys {
    /// Reads the files. The providers have no keys yet.
    pub(super) fn load(users: &UserTrust, files: &mut Files) -> Result<Self, ConfigError> {
        const KEYS: &str = "jwt-keys";
        let keys = users.key_files().map(|path| (KEYS, path));
        let secrets = users
            .jwt_secrets
            .iter()
            .map(|path| ("jwt-secret-file", path));
        let files = files.load(keys.chain(secrets), |files| {
            let mut keyring = Keyring::default();
            for file in files {
                file.parse(|content| match file.key {
                    KEYS => keyring.add_file(content),
                    _ => keyring.add_secret(content.trim_ascii_end()),
                })?;
            }
            Ok(keyring)
        })?;
        Ok(Self {
            files,
            providers: users.key_urls().map(Provider::new).map(Arc::new).collect(),
            waiting: Semaphore::new(WAITING_MAX),
        })
    }

    /// Returns the present keys.
    fn keys(&self) -> Keyring {
        let mut keyring = Keyring::clone(&self.files.load());
        for provider in &self.providers {
            keyring.add(provider.keys.load_full());
        }
        keyring
    }

    /// Asks the providers to fetch their keys, until the token's signature is valid or it is certain
    /// that no provider has its key. `attempt` then has the result. Returns at once if no provider might
    /// have the key. Fails if that cannot be decided now, or if no key could make the token valid.
    async fn fetch_key(
        &self,
        attempt: &mut Attempt<'_>,
        wanted: &UserTrust,
        now: u64,
    ) -> Result<(), TokenError> {
        let (token, error) = (attempt.token, attempt.claims.as_ref().err());
        let error = error.filter(|_| !self.providers.is_empty());
        let Some(key) = error.and_then(|error| Keyring::missing_key(token, error)) else {
            return Ok(());
        };
        // The keys may have changed since the attempt.
        let candidates: Vec<_> = self
            .providers
            .iter()
            .filter(|provider| provider.may_gain(&key))
            .collect();
        if attempt.repeat_with(self.keys()) || candidates.is_empty() {
            return Ok(());
        }
        Keyring::check_unverified(token, wanted, now)?;
        let _permit = self
            .waiting
            .try_acquire()
            .map_err(|_| TokenError::KeysUnavailable)?;
        let mut asked: FuturesUnordered<_> = candidates
            .into_iter()
            .map(|provider| ask(provider))
            .collect();
        let (deadline, mut have_all_answered) = (Instant::now() + WAIT_MAX, true);
        while let Ok(Some((provider, is_conclusive))) = timeout_at(deadline, asked.next()).await {
            if attempt.repeat_with(self.keys()) {
                return Ok(());
            }
            match is_conclusive {
                _ if !provider.may_gain(&key) => {}
                Some(true) => {}
                // That fetch began before the token arrived, so it may have missed a new key. Ask again.
                Some(false) => asked.push(ask(provider)),
                None => have_all_answered = false,
            }
        }
        let is_settled = have_all_answered && asked.is_empty();
        is_settled.then_some(()).ok_or(TokenError::KeysUnavailable)
    }
}

#[async_trait::async_trait]
impl KeySource for TokenKeys {
    async fn check_signature(
        &self,
        token: &str,
        wanted: &UserTrust,
        now: u64,
    ) -> Result<SignedClaims, TokenError> {
        let mut attempt = Attempt::new(token, self.keys());
        self.fetch_key(&mut attempt, wanted, now).await?;
        attempt.claims
    }
}

/// The last check of a token's signature, with the keys that it has used.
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

    /// Checks the signature again if `keys` differ from those of the last check. Returns whether it is valid.
    fn repeat_with(&mut self, keys: Keyring) -> bool {
        if !keys.is_same_as(&self.keys) {
            *self = Self::new(self.token, keys);
        }
        self.claims.is_ok()
    }
}

/// Returns a provider with the result of [`Provider::fetch`].
async fn ask(provider: &Provider) -> (&Provider, Option<bool>) {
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

    fn may_gain(&self, key: &MissingKey) -> bool {
        self.keys.load().may_gain(key)
    }

    /// Asks for a fetch and waits for it. Returns whether that fetch began after this call, or `None` if none succeeds in time.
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

    /// Waits until the next fetch should begin. Cancelling this loses nothing.
    pub async fn due(&self) {
        loop {
            let pause = locked(&self.schedule).pause(self.started.elapsed());
            if pause.is_zero() || timeout(pause, self.requested.notified()).await.is_err() {
                return;
            }
        }
    }

    /// Records that a fetch begins. Returns whether it is only for a token.
    pub fn begin_fetch(&self) -> bool {
        locked(&self.schedule).begin(self.started.elapsed())
    }

    /// Replaces the keys.
    pub fn set_keys(&self, keys: KeySet) {
        self.keys.store(Arc::new(keys));
    }

    /// Records the end of a fetch, with the lifetime of its keys unless it has failed, and wakes the tokens that wait.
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
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use futures_util::FutureExt as _;
    use ring::hmac;
    use ringpost_messaging::auth::login::provider::key_set;
    use serde_json::json;

    use super::*;

    const LIFETIME: Option<Duration> = Some(Duration::from_secs(60));

    fn set_of(secret: u8) -> KeySet {
        let set = json!({"keys": [{"kty": "oct", "k": URL_SAFE_NO_PAD.encode([secret; 32])}]});
        key_set(set.to_string().as_bytes(), None, true).unwrap()
    }

    /// Returns a token without a `kid`.
    fn token_of(secret: u8) -> String {
        let signed = format!("{}.e30", URL_SAFE_NO_PAD.encode(r#"{"alg":"HS256"}"#));
        let key = hmac::Key::new(hmac::HMAC_SHA256, &[secret; 32]);
        let signature = URL_SAFE_NO_PAD.encode(hmac::sign(&key, signed.as_bytes()));
        format!("{signed}.{signature}")
    }

    /// Returns the keys of a node whose only provider has the secret 1.
    fn token_keys() -> TokenKeys {
        let provider = Provider::new("http://localhost");
        provider.set_keys(set_of(1));
        TokenKeys {
            files: Arc::default(),
            providers: vec![Arc::new(provider)],
            waiting: Semaphore::new(WAITING_MAX),
        }
    }

    #[test]
    fn a_signature_is_checked_again_only_with_other_keys() {
        let (keys, token) = (token_keys(), token_of(2));
        let mut attempt = Attempt::new(&token, keys.keys());
        // A check would replace this error.
        attempt.claims = Err(TokenError::Expired);
        assert!(!attempt.repeat_with(keys.keys()));
        assert_eq!(attempt.claims.as_ref().err(), Some(&TokenError::Expired));
        keys.providers[0].set_keys(set_of(2));
        assert!(attempt.repeat_with(keys.keys()));
    }

    #[tokio::test]
    async fn a_check_waits_for_a_key_that_is_being_fetched() {
        const FETCH_TIME: Duration = Duration::from_millis(200);
        let (keys, token, wanted) = (token_keys(), token_of(2), UserTrust::default());
        let fetch = async {
            let provider = &keys.providers[0];
            provider.begin_fetch();
            tokio::time::sleep(FETCH_TIME).await;
            provider.set_keys(set_of(2));
            provider.end_fetch(LIFETIME);
        };
        let (check, ()) = tokio::join!(keys.check_signature(&token, &wanted, 0), fetch);
        assert_eq!(check.err(), None);
    }

    #[tokio::test]
    async fn a_token_beyond_the_bound_of_waiting_ones_is_rejected_for_now() {
        let (keys, wanted) = (token_keys(), UserTrust::default());
        let (known, unknown) = (token_of(1), token_of(2));
        let check = |token| keys.check_signature(token, &wanted, 0);
        let error_at_once = |token| check(token).now_or_never().map(Result::err);
        let mut waiting: Vec<_> = (0..WAITING_MAX).map(|_| check(&unknown)).collect();
        assert!(
            waiting
                .iter_mut()
                .all(|future| future.now_or_never().is_none())
        );
        assert_eq!(
            error_at_once(&unknown),
            Some(Some(TokenError::KeysUnavailable))
        );
        assert_eq!(error_at_once(&known), Some(None));
        waiting.pop();
        assert_eq!(error_at_once(&unknown), None, "it waits");
    }
}

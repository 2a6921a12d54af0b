//! Fetches an identity provider's public keys, either directly from a key set URL or through
//! `OpenID` discovery.
//!
//! Each URL has one task, which repeats these steps:
//!
//! 1. Wait until a fetch is due, a token needs one, or an operator requests a reload.
//! 2. Fetch the key set. For an issuer URL, the *discovery document* specifies where to find it.
//! 3. If the keys have changed, put them into use and save them in the data directory.
//!
//! The saved keys are read only if the process's first fetch fails.
//!
//! *Invariant:* the current keys are replaced only by a response that contains a usable key. After
//! any other outcome, they stay in use.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{OptionFuture, join, join_all};
use reqwest::{Method, RequestBuilder, StatusCode, header};
use ringpost_base::config::ConfigError;
use ringpost_base::config::address::{is_local_url, without_query};
use ringpost_base::tls::RootCertificates;
use ringpost_base::util::json::to_vec;
use ringpost_common::config::Config;
use ringpost_common::metrics::counters::Counters;
use ringpost_common::metrics::gauges::Gauges;
use ringpost_engine::token_keys::{KeyStore, Provider};
use ringpost_messaging::auth::login::KeySet;
use ringpost_messaging::auth::login::provider::{
    DocumentError, Issuer, discovery_url, key_set, lifetime,
};
use ringpost_net::credentials::Reloadable;
use ringpost_net::runtime::log_throttle::LogThrottle;
use ringpost_net::runtime::supervisor::propagate_panic;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::http::{Connections, HttpClient, RequestError, read_at_most};
use crate::trust::Trust;

/// Timeout for a whole fetch, which may consist of several requests.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum response size. A key with its certificate takes about 2 KiB.
const BODY_BYTES_MAX: usize = 256 * 1024;
/// Delay before retrying a failed write to disk.
const SAVE_RETRY: Duration = Duration::from_secs(30);

/// Fetches the keys of one identity provider.
pub(crate) struct KeyFetcher {
    provider: Arc<Provider>,
    roots: Arc<Reloadable<RootCertificates>>,
    /// The accepted issuers, from `--jwt-issuer`.
    issuers: Vec<String>,
    kind: UrlKind,
}

/// Whether the provider's URL is a key set or an issuer. The first valid response settles this for
/// good, so that a later response cannot bypass the issuer check.
enum UrlKind {
    Unknown,
    KeySet,
    Issuer(Issuer),
}

/// A key set as published by the provider. It is cached in the data directory in this form.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Published {
    issuer: Option<String>,
    keys: String,
    /// Whether the key set, and the discovery document that led to it if any, came from a loopback
    /// address.
    #[serde(default)]
    is_local: bool,
}

/// The result of a successful fetch.
struct Fetched {
    keys: KeySet,
    published: Published,
    lifetime: Duration,
}

/// A failed fetch. URLs are stripped of their query string, and no error quotes a key.
#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("{url} responded with {status}{}", if status.is_redirection() { "; redirects are not followed" } else { "" })]
    Status { url: String, status: StatusCode },
    #[error(
        "the response from {url} is incomplete, too slow, or larger than {BODY_BYTES_MAX} bytes"
    )]
    Body { url: String },
    #[error("the response from {url} cannot be used: {error}")]
    Document { url: String, error: DocumentError },
    #[error("{as_key_set}; and as an OpenID issuer: {as_issuer}")]
    Neither {
        as_key_set: Box<Self>,
        as_issuer: Box<Self>,
    },
}

impl FetchError {
    fn document(url: &str, error: DocumentError) -> Self {
        let url = without_query(url).to_owned();
        Self::Document { url, error }
    }

    /// Returns true if the provider's response conflicts with the configuration, in which case
    /// retrying will not help.
    fn is_caused_by_settings(&self) -> bool {
        match self {
            Self::Document { error, .. } => matches!(error, DocumentError::IssuerNotAccepted(_)),
            Self::Neither { as_issuer, .. } => as_issuer.is_caused_by_settings(),
            Self::Request(_) | Self::Status { .. } | Self::Body { .. } => false,
        }
    }

    /// Returns true if the server is reachable but serves something other than a key set at this
    /// URL.
    fn may_be_an_issuer(&self) -> bool {
        match self {
            Self::Status { status, .. } => *status != StatusCode::TOO_MANY_REQUESTS,
            Self::Document { error, .. } => *error == DocumentError::NoKeySet,
            Self::Body { .. } => true,
            Self::Request(_) | Self::Neither { .. } => false,
        }
    }
}

impl KeyFetcher {
    /// Returns a fetcher for each URL in `--jwt-keys`.
    pub fn all(config: &Config, trust: &Trust) -> Vec<Self> {
        let providers = trust.tokens.iter().flat_map(|keys| &keys.providers);
        let fetcher = |provider| Self {
            provider: Arc::clone(provider),
            roots: Arc::clone(&trust.roots),
            issuers: config.users.issuers.clone(),
            kind: UrlKind::Unknown,
        };
        providers.map(fetcher).collect()
    }

    /// Fetches each URL's keys once, and returns a warning for each failure. Fails if
    /// `--jwt-issuer` excludes a provider's issuer.
    pub async fn check(config: &Config, trust: &Trust) -> Result<Vec<String>, ConfigError> {
        let checks = Self::all(config, trust)
            .into_iter()
            .map(async |mut fetcher| {
                let error = fetcher.fetch(false).await.err()?;
                let url = without_query(&fetcher.provider.url);
                Some(if error.is_caused_by_settings() {
                    Err(ConfigError::new("jwt-keys", url, error.to_string()))
                } else {
                    Ok(format!(
                        "--jwt-keys = {url}: no keys can be fetched now: {error}"
                    ))
                })
            });
        join_all(checks).await.into_iter().flatten().collect()
    }

    /// Keeps the provider's keys up to date forever.
    ///
    /// A change on `reloads` triggers an immediate fetch. `store` caches the keys, so that a node
    /// can start while the provider is down.
    pub async fn run(
        self,
        store: Option<Arc<dyn KeyStore>>,
        counters: Arc<Counters>,
        gauges: Arc<Gauges>,
        reloads: watch::Receiver<()>,
    ) {
        let provider = Arc::clone(&self.provider);
        let in_use = watch::Sender::new(None);
        let changes = in_use.subscribe();
        // Save concurrently, so that a slow disk never delays a fetch.
        let saving = store
            .clone()
            .map(|store| save_loop(store, &provider.url, changes));
        let fetching = self.fetch_loop(store, in_use, &counters, &gauges, reloads);
        join(fetching, OptionFuture::from(saving)).await;
    }

    async fn fetch_loop(
        mut self,
        mut unread_store: Option<Arc<dyn KeyStore>>,
        in_use: watch::Sender<Option<Published>>,
        counters: &Counters,
        gauges: &Gauges,
        mut reloads: watch::Receiver<()>,
    ) {
        let provider = Arc::clone(&self.provider);
        let url = without_query(&provider.url);
        let mut was_failing = false;
        let mut errors = LogThrottle::default();
        gauges.key_urls_without_keys.replace(0, 1);
        loop {
            tokio::select! {
                () = provider.due() => {}
                Ok(()) = reloads.changed() => {}
            }
            let is_for_token = provider.begin_fetch();
            // This is `Some` only on the first pass, so we never fall back to saved keys later.
            let store = unread_store.take();
            counters.key_fetches.inc();
            let (keys, lifetime) = match self.fetch(is_for_token && !was_failing).await {
                Ok(fetched) => (
                    Some((fetched.keys, fetched.published)),
                    Some(fetched.lifetime),
                ),
                Err(error) => {
                    counters.key_fetch_errors.inc();
                    if errors.allow().is_some() {
                        tracing::error!(url, %error, "keys cannot be fetched; any previous keys remain in use");
                    }
                    // Use saved keys only after a failed fetch, because the provider may have
                    // revoked them while this node was down.
                    (load(store, &provider.url).await, None)
                }
            };
            let is_failing = lifetime.is_none();
            // Put the keys into use if they have changed, which also triggers a save.
            if let Some((keys, published)) = keys {
                let is_new = in_use.borrow().as_ref() != Some(&published);
                if is_new || was_failing {
                    log_keys(url, &keys, is_failing);
                }
                if is_new {
                    provider.set_keys(keys);
                    let had_none = in_use.send_replace(Some(published)).is_none();
                    if had_none {
                        gauges.key_urls_without_keys.replace(1, 0);
                    }
                }
            }
            gauges
                .key_urls_failing
                .replace(was_failing.into(), is_failing.into());
            was_failing = is_failing;
            provider.end_fetch(lifetime);
        }
    }

    /// Fetches the keys. For an issuer, this first reloads the discovery document, unless
    /// `skip_discovery` is set because a token is waiting for the result.
    async fn fetch(&mut self, skip_discovery: bool) -> Result<Fetched, FetchError> {
        let url = &self.provider.url;
        let deadline = Instant::now() + TIMEOUT;
        let issuer = match &self.kind {
            UrlKind::KeySet => return self.fetch_key_set(url, None, deadline).await,
            UrlKind::Issuer(issuer) if skip_discovery => issuer.clone(),
            UrlKind::Issuer(_) => self.discover(deadline).await?,
            // The URL points directly at a discovery document.
            UrlKind::Unknown if discovery_url(url) == *url => self.discover(deadline).await?,
            // Try the URL as a key set first, and then as an issuer.
            UrlKind::Unknown => match self.fetch_key_set(url, None, deadline).await {
                Ok(fetched) => {
                    self.kind = UrlKind::KeySet;
                    return Ok(fetched);
                }
                Err(error) if !error.may_be_an_issuer() => return Err(error),
                Err(error) => {
                    self.discover(deadline)
                        .await
                        .map_err(|as_issuer| FetchError::Neither {
                            as_key_set: error.into(),
                            as_issuer: as_issuer.into(),
                        })?
                }
            },
        };
        self.kind = UrlKind::Issuer(issuer.clone());
        self.fetch_key_set(&issuer.keys_url, Some(issuer.name), deadline)
            .await
    }

    async fn discover(&self, deadline: Instant) -> Result<Issuer, FetchError> {
        let url = discovery_url(&self.provider.url);
        let (body, _) = self.get(&url, deadline).await?;
        Issuer::from_discovery(&body, &url, &self.issuers)
            .map_err(|error| FetchError::document(&url, error))
    }

    async fn fetch_key_set(
        &self,
        url: &str,
        issuer: Option<String>,
        deadline: Instant,
    ) -> Result<Fetched, FetchError> {
        let (body, lifetime) = self.get(url, deadline).await?;
        let is_local = is_local_url(url) && is_local_url(&self.provider.url);
        let keys = key_set(&body, issuer.as_deref(), is_local);
        Ok(Fetched {
            keys: keys.map_err(|error| FetchError::document(url, error))?,
            published: Published {
                issuer,
                keys: String::from_utf8_lossy(&body).into_owned(),
                is_local,
            },
            lifetime,
        })
    }

    /// Returns the body at `url`, and how long it may be cached.
    async fn get(&self, url: &str, deadline: Instant) -> Result<(Bytes, Duration), FetchError> {
        let client = HttpClient::new(url, &self.roots, Connections::SingleUse, TIMEOUT);
        let accept_json =
            |request: RequestBuilder| request.header(header::ACCEPT, "application/json, */*;q=0.5");
        let response = client.send(Method::GET, deadline, accept_json).await?;
        let url = without_query(url).to_owned();
        let status = response.status();
        if status != StatusCode::OK {
            return Err(FetchError::Status { url, status });
        }
        let cache_control = response.headers().get_all(header::CACHE_CONTROL).iter();
        let lifetime = lifetime(cache_control.filter_map(|value| value.to_str().ok()));
        let body = read_at_most(response, BODY_BYTES_MAX).await;
        Ok((body.ok_or(FetchError::Body { url })?, lifetime))
    }
}

/// Loads the keys that an earlier process saved.
async fn load(store: Option<Arc<dyn KeyStore>>, url: &str) -> Option<(KeySet, Published)> {
    let store = store?;
    let url = url.to_owned();
    let content = propagate_panic(spawn_blocking(move || store.load(&url)).await).ok()??;
    let published: Published = serde_json::from_slice(&content).ok()?;
    let keys = key_set(
        published.keys.as_bytes(),
        published.issuer.as_deref(),
        published.is_local,
    );
    Some((keys.ok()?, published))
}

/// Saves every new value of `in_use`, retrying on failure. Until a save succeeds, a restart could
/// bring back a revoked key.
async fn save_loop(
    store: Arc<dyn KeyStore>,
    url: &str,
    mut in_use: watch::Receiver<Option<Published>>,
) {
    while in_use.changed().await.is_ok() {
        let store = Arc::clone(&store);
        let url = url.to_owned();
        let content = to_vec(&*in_use.borrow_and_update());
        let saved = propagate_panic(spawn_blocking(move || store.save(&url, &content)).await);
        if !saved.unwrap_or(false) {
            tokio::time::sleep(SAVE_RETRY).await;
            in_use.mark_changed();
        }
    }
}

fn log_keys(url: &str, keys: &KeySet, is_from_disk: bool) {
    let ids = keys.ids();
    let issuer = keys.issuer();
    if is_from_disk {
        tracing::warn!(url, ?ids, issuer, "keys from the data directory are in use");
    } else {
        tracing::info!(url, ?ids, issuer, "fetched keys are in use");
    }
    if keys.has_skipped_secret {
        tracing::warn!(
            url,
            "the key set contains a secret (kty oct), which is skipped: anyone who can read this URL could sign tokens"
        );
    }
    if keys.has_secret() {
        tracing::warn!(
            url,
            "the key set contains a secret (kty oct): anyone who can read this URL can sign tokens"
        );
    }
}

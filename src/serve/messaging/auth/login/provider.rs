//! Keys published by an identity provider: parses its documents, and schedules when to fetch them.
//!
//! We fetch the keys periodically, as often as the provider's `Cache-Control` header asks, within
//! bounds. A token may be signed with a key that was published after our last fetch, so a token
//! with an unknown key also triggers an *on-demand* fetch, and waits for it.
//!
//! *Invariant:* no matter which tokens clients present, they trigger at most [`ON_DEMAND_BURST`]
//! fetches in a burst, and then one per [`ON_DEMAND_INTERVAL`].

use std::time::Duration;

use ringpost_base::config::address::{self, AddressError};
use ringpost_base::limits::rate::{Bucket, Rate};
use ringpost_base::util::json::parse_value;

use super::key::{KeyError, KeySet};

/// The path of the discovery document, relative to the issuer URL (`OpenID` Connect Discovery 1.0,
/// section 4).
const DISCOVERY: &str = "/.well-known/openid-configuration";
/// The refresh interval for keys whose response has no `max-age`.
const AGE_DEFAULT: Duration = Duration::from_secs(60);
/// Bounds on the refresh interval. The maximum limits how long a revoked key keeps working. Some
/// providers would allow a full day.
const AGE_MIN: Duration = Duration::from_secs(5);
const AGE_MAX: Duration = Duration::from_mins(15);
/// Maximum retry delay. The delay starts at one second, and doubles after each failure.
const RETRY_MAX: Duration = Duration::from_secs(30);
/// The rate limit for fetches triggered by tokens with unknown keys.
const ON_DEMAND_INTERVAL: Duration = Duration::from_secs(5);
const ON_DEMAND_BURST: u32 = 3;
/// How long clients wait for a fetch, measured from its start. Centrifugo SDKs time out a command
/// after 5 s.
pub const WAIT_MAX: Duration = Duration::from_secs(3);

/// The relevant fields of an `OpenID` discovery document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Issuer {
    /// The `iss` value in the issuer's tokens.
    pub name: String,
    /// The URL of the issuer's key set.
    pub keys_url: String,
}

/// An unusable response from a provider. The messages never include key material.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DocumentError {
    #[error("it is not a JSON key set")]
    NoKeySet,
    #[error(transparent)]
    Keys(KeyError),
    #[error(
        "it has only secrets (kty oct), which let anyone who reads them sign tokens; secrets are accepted only from loopback"
    )]
    OnlySecrets,
    #[error("it is not a discovery document with `issuer` and `jwks_uri`")]
    NoDiscovery,
    #[error("it describes the issuer {0:?}; if that is correct, add it to --jwt-issuer")]
    OtherIssuer(String),
    #[error(
        "its issuer is {0:?}, which does not exactly match any --jwt-issuer, so its keys could \
         not verify any token. If your tokens have a different `iss`, pass the key set's URL \
         (`jwks_uri`) to --jwt-keys"
    )]
    IssuerNotAccepted(String),
    #[error("its `jwks_uri` cannot be used: {0}")]
    KeysUrl(#[from] AddressError),
}

/// Returns the discovery URL for `url`, which may be an issuer URL or already a discovery URL.
pub fn discovery_url(url: &str) -> String {
    let (issuer, query) = url.split_at(address::without_query(url).len());
    let issuer = issuer.strip_suffix(DISCOVERY).unwrap_or(issuer);
    format!("{}{DISCOVERY}{query}", issuer.trim_end_matches('/'))
}

/// Parses a JWKS or a certificate map. If `issuer` is set, the keys verify only that issuer's
/// tokens. Secrets are skipped unless the set was fetched from a loopback address (`is_local`).
pub fn key_set(body: &[u8], issuer: Option<&str>, is_local: bool) -> Result<KeySet, DocumentError> {
    let mut set = KeySet::from_json(body, issuer).map_err(|error| match error {
        KeyError::Format => DocumentError::NoKeySet,
        error => DocumentError::Keys(error),
    })?;
    if !is_local {
        set.skip_secrets();
    }
    if set.keys.is_empty() {
        return Err(DocumentError::OnlySecrets);
    }
    Ok(set)
}

impl Issuer {
    /// Parses the discovery document fetched from `url`.
    ///
    /// If `accepted` is not empty, the document's issuer must be in it, regardless of the URL,
    /// because a node may reach the provider under a different name than users do. Otherwise, the
    /// issuer must correspond to `url` (section 4.3).
    pub fn from_discovery(
        body: &[u8],
        url: &str,
        accepted: &[String],
    ) -> Result<Self, DocumentError> {
        let document = parse_value(body).unwrap_or_default();
        let (Some(name), Some(keys_url)) =
            (document["issuer"].as_str(), document["jwks_uri"].as_str())
        else {
            return Err(DocumentError::NoDiscovery);
        };
        let truncated_name = || name.chars().take(200).collect();
        if accepted.is_empty() {
            if discovery_url(name) != address::without_query(url) {
                return Err(DocumentError::OtherIssuer(truncated_name()));
            }
        } else if !accepted.iter().any(|issuer| issuer == name) {
            return Err(DocumentError::IssuerNotAccepted(truncated_name()));
        }
        address::key_url(keys_url)?;
        // Plain HTTP is allowed only for loopback. Without this check, a remote provider could
        // direct the node to its own loopback addresses.
        if url.starts_with("https://") && !keys_url.starts_with("https://") {
            return Err(AddressError::NotHttps.into());
        }
        Ok(Self {
            name: name.to_owned(),
            keys_url: keys_url.to_owned(),
        })
    }
}

/// Returns the refresh interval for keys that were served with the given `Cache-Control` values.
pub fn lifetime<'a>(cache_control: impl Iterator<Item = &'a str>) -> Duration {
    let directives = cache_control.flat_map(|value| value.split(','));
    let max_age = directives
        .filter_map(|directive| directive.trim().split_once('='))
        .find(|(name, _)| name.eq_ignore_ascii_case("max-age"))
        .and_then(|(_, seconds)| seconds.trim_matches('"').parse().ok());
    max_age.map_or(AGE_DEFAULT, |seconds| {
        Duration::from_secs(seconds).clamp(AGE_MIN, AGE_MAX)
    })
}

/// Schedules the key fetches for one provider. Only one fetch runs at a time. Times are measured
/// from an arbitrary common origin.
#[derive(Debug, Default)]
pub struct Schedule {
    phase: Phase,
    /// Number of completed fetches.
    completed: u64,
    /// Number of consecutive failed fetches.
    failures: u32,
    /// When the next periodic fetch starts. Tokens can trigger an earlier fetch, but cannot
    /// postpone this one.
    due_at: Duration,
    /// Rate-limits the fetches triggered by tokens.
    on_demand: Bucket,
}

#[derive(Debug, Clone, Copy, Default)]
enum Phase {
    #[default]
    Idle,
    /// A token has requested a fetch that has not started yet.
    Requested { since: Duration },
    Running {
        since: Duration,
        /// A token triggered this fetch before a periodic one was due. Such a fetch may skip
        /// discovery.
        is_for_token: bool,
    },
}

/// The fetch that a token with an unknown key is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Wait {
    /// The fetch's sequence number, starting at 1.
    pub number: u64,
    /// When to stop waiting.
    pub until: Duration,
    /// Whether the fetch starts after the token arrived. Only such a fetch proves that the provider
    /// does not have the key.
    pub is_conclusive: bool,
}

impl Schedule {
    /// Requests a fetch, or joins the one in progress. Returns `None` if on-demand fetches are
    /// being rate-limited, or if the current fetch has already taken [`WAIT_MAX`].
    pub fn request(&mut self, now: Duration) -> Option<Wait> {
        let (since, is_conclusive) = match self.phase {
            Phase::Running { since, .. } => (since, false),
            Phase::Requested { since } => (since, true),
            Phase::Idle => {
                let rate = Rate::every(ON_DEMAND_INTERVAL, ON_DEMAND_BURST);
                if !rate.take(&mut self.on_demand, now) {
                    return None;
                }
                self.phase = Phase::Requested { since: now };
                (now, true)
            }
        };
        let number = self.completed + 1;
        let until = since + WAIT_MAX;
        (now < until).then_some(Wait {
            number,
            until,
            is_conclusive,
        })
    }

    /// Returns the time until the next fetch should start.
    pub fn pause(&self, now: Duration) -> Duration {
        match self.phase {
            Phase::Requested { .. } => Duration::ZERO,
            Phase::Idle | Phase::Running { .. } => self.due_at.saturating_sub(now),
        }
    }

    /// Records the start of a fetch. Returns whether it is an on-demand fetch for a token.
    pub fn begin(&mut self, now: Duration) -> bool {
        let is_for_token = matches!(self.phase, Phase::Requested { .. }) && now < self.due_at;
        self.phase = Phase::Running {
            since: now,
            is_for_token,
        };
        is_for_token
    }

    /// Records the end of a fetch, and returns its sequence number. `lifetime` is the [`lifetime`]
    /// of the fetched keys, or `None` if the fetch failed.
    pub fn end(&mut self, now: Duration, lifetime: Option<Duration>) -> u64 {
        let retry = Duration::from_secs(2_u64.saturating_pow(self.failures)).min(RETRY_MAX);
        self.failures = lifetime.map_or(self.failures.saturating_add(1), |_| 0);
        let due_at = now + lifetime.unwrap_or(retry);
        // An on-demand fetch may bring the next periodic fetch forward, but never postpones it.
        self.due_at = match self.phase {
            Phase::Running {
                is_for_token: true, ..
            } => due_at.min(self.due_at),
            _ => due_at,
        };
        self.phase = Phase::Idle;
        self.completed += 1;
        self.completed
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn rate_limits_fetches_during_a_flood_of_tokens() {
        let mut schedule = Schedule::default();
        for now in (0..60_000).step_by(10).map(ms) {
            schedule.request(now);
            if schedule.pause(now).is_zero() {
                schedule.begin(now);
                schedule.end(now, Some(AGE_DEFAULT));
            }
        }
        assert_eq!(schedule.completed, 3 + 11);
    }

    #[test]
    fn on_demand_fetches_do_not_postpone_periodic_ones() {
        let mut schedule = Schedule::default();
        let mut periodic = Vec::new();
        for now in (0..=120).step_by(10).map(Duration::from_secs) {
            schedule.request(now).unwrap();
            if !schedule.begin(now) {
                periodic.push(now.as_secs());
            }
            schedule.end(now, Some(AGE_DEFAULT));
        }
        assert_eq!(periodic, [0, 60, 120]);
    }

    #[test]
    fn tokens_share_a_fetch_and_do_not_wait_for_a_slow_one() {
        let mut schedule = Schedule::default();
        let first = schedule.request(ms(0)).unwrap();
        assert!(first.is_conclusive);
        assert_eq!(schedule.request(ms(1)), Some(first));
        schedule.begin(ms(2));
        let late = schedule.request(ms(3)).unwrap();
        assert_eq!((late.number, late.is_conclusive), (first.number, false));
        assert_eq!(schedule.request(ms(2) + WAIT_MAX), None);
        assert_eq!(schedule.end(ms(9000), None), first.number);
    }

    #[test]
    fn backoff_is_capped_and_resets_after_a_success() {
        let mut schedule = Schedule::default();
        let mut pause = |lifetime| {
            schedule.begin(ms(0));
            schedule.end(ms(0), lifetime);
            schedule.pause(ms(0)).as_secs()
        };
        let pauses: Vec<_> = (0..100).map(|_| pause(None)).collect();
        assert_eq!(
            (&pauses[..7], pauses[99]),
            (&[1, 2, 4, 8, 16, 30, 30][..], 30)
        );
        assert_eq!((pause(Some(AGE_DEFAULT)), pause(None)), (60, 1));
    }

    #[test]
    fn secrets_are_used_only_from_loopback() {
        let secret = json!({"kty": "oct", "kid": "secret", "k": "A".repeat(43)});
        let public = json!({"kty": "OKP", "crv": "Ed25519", "kid": "public", "x": "A".repeat(43)});
        let read = |keys: &[&serde_json::Value], url: &str| {
            let body = json!({"keys": keys}).to_string();
            key_set(body.as_bytes(), None, address::is_local_url(url))
        };
        for url in [
            "http://127.8.0.1/k",
            "http://[::1]:80?a",
            "https://localhost/k",
        ] {
            assert_eq!(read(&[&secret], url).unwrap().ids(), ["secret"], "{url}");
        }
        for url in ["https://10.0.0.1/k", "https://localhost.example?/localhost"] {
            let set = read(&[&secret, &public], url).unwrap();
            assert_eq!((set.ids(), set.has_skipped_secret), (vec!["public"], true));
            assert_eq!(
                read(&[&secret], url).err(),
                Some(DocumentError::OnlySecrets)
            );
        }
    }

    #[test]
    fn clamps_the_key_lifetime_from_max_age() {
        for (header, seconds) in [
            ("public, Max-Age=120, must-revalidate", 120),
            ("s-maxage=7, max-age=86400", 900),
            ("max-age=0", 5),
            ("no-cache", 60),
            ("max-age=soon", 60),
        ] {
            assert_eq!(
                lifetime([header].into_iter()).as_secs(),
                seconds,
                "{header}"
            );
        }
    }

    #[test]
    fn a_discovered_issuer_must_exactly_match_an_accepted_one() {
        let read = |issuer: &str, accepted: &str| {
            let body = json!({"issuer": issuer, "jwks_uri": "https://keys.example"}).to_string();
            let url = discovery_url("https://id.example");
            Issuer::from_discovery(body.as_bytes(), &url, &[accepted.to_owned()]).map(drop)
        };
        assert_eq!(
            read("https://public.example", "https://public.example"),
            Ok(())
        );
        for accepted in ["https://public.example", "https://id.example"] {
            let rejection = DocumentError::IssuerNotAccepted("https://id.example/".into());
            assert_eq!(read("https://id.example/", accepted), Err(rejection));
        }
    }

    #[test]
    fn discovery_requires_a_matching_issuer_and_an_https_key_url() {
        let url = discovery_url("https://id.example/a/");
        assert_eq!(url, "https://id.example/a/.well-known/openid-configuration");
        assert_eq!(discovery_url(&format!("{url}?p=1")), format!("{url}?p=1"));
        let read = |issuer: &str, keys: &str| {
            let body = json!({"issuer": issuer, "jwks_uri": keys}).to_string();
            Issuer::from_discovery(body.as_bytes(), &url, &[])
        };
        for issuer in ["https://id.example/a", "https://id.example/a/"] {
            assert_eq!(read(issuer, "https://keys.example").unwrap().name, issuer);
        }
        let other = read("https://id.example/b", "https://keys.example");
        assert!(matches!(other, Err(DocumentError::OtherIssuer(_))));
        for keys in ["http://keys.example", "http://127.0.0.1/keys", "/keys"] {
            let rejected = read("https://id.example/a", keys);
            assert!(matches!(rejected, Err(DocumentError::KeysUrl(_))), "{keys}");
        }
    }
}

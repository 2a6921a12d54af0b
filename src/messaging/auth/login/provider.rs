//! The keys that an identity provider publishes at a URL: what its documents say, and when to fetch them.
//!
//! *Invariant:* whatever tokens the clients present, they cause a burst of at most
//! [`ON_DEMAND_BURST`] fetches, and then one fetch in each [`ON_DEMAND_INTERVAL`].

use std::time::Duration;

use ringpost_base::config::address::{self, AddressError};
use ringpost_base::util::json::parse_value;

use super::key::{KeyError, KeySet};
use crate::limits::rate::{Bucket, Rate};

/// What follows an issuer's URL in that of its discovery document (`OpenID` Connect Discovery 1.0, section 4).
const DISCOVERY: &str = "/.well-known/openid-configuration";
/// Time after which keys are fetched again, if their answer has no `max-age`.
const AGE_DEFAULT: Duration = Duration::from_secs(60);
/// Bounds of that time. The upper one is how long a withdrawn key may go on working; some providers would allow a day.
const AGE_MIN: Duration = Duration::from_secs(5);
const AGE_MAX: Duration = Duration::from_secs(15 * 60);
/// The pause after a failure doubles from a second up to this.
const RETRY_MAX: Duration = Duration::from_secs(30);
/// Average time between two fetches for tokens with unknown keys, and how many may follow each other after a pause.
const ON_DEMAND_INTERVAL: Duration = Duration::from_secs(5);
const ON_DEMAND_BURST: u32 = 3;
/// Clients wait for a fetch until this long after its start. Centrifugo's libraries give up on a command after 5 s.
pub const WAIT_MAX: Duration = Duration::from_secs(3);

/// What an `OpenID` issuer says about itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Issuer {
    /// The `iss` of its tokens.
    pub name: String,
    /// The URL of its key set.
    pub keys_url: String,
}

/// Why a provider's answer cannot be used. No error quotes a key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DocumentError {
    #[error("it is no key set (JSON)")]
    NoKeySet,
    #[error(transparent)]
    Keys(KeyError),
    #[error(
        "it has only secrets (kty oct), with which anybody who reads them can sign tokens; they are used only from loopback"
    )]
    OnlySecrets,
    #[error("it is no discovery document with `issuer` and `jwks_uri`")]
    NoDiscovery,
    #[error("it is about the issuer {0:?}; if that is yours, name it in --jwt-issuer")]
    OtherIssuer(String),
    #[error(
        "its issuer is {0:?}, which --jwt-issuer does not have in exactly this spelling, so its keys could verify no \
         token. If your tokens have another `iss`, give the URL of the key set (`jwks_uri`) to --jwt-keys"
    )]
    IssuerNotAccepted(String),
    #[error("its `jwks_uri` cannot be used: {0}")]
    KeysUrl(#[from] AddressError),
}

/// Returns the URL of the discovery document for the URL of an issuer, or of that document itself.
pub fn discovery_url(url: &str) -> String {
    let (issuer, query) = url.split_at(address::without_query(url).len());
    let issuer = issuer.strip_suffix(DISCOVERY).unwrap_or(issuer);
    format!("{}{DISCOVERY}{query}", issuer.trim_end_matches('/'))
}

/// Reads a key set: a JWKS, or certificates by their ids. With an `issuer`, the keys verify only its tokens.
/// Secrets are skipped unless the set `is_local`, which means that it comes from loopback.
pub fn key_set(body: &[u8], issuer: Option<&str>, is_local: bool) -> Result<KeySet, DocumentError> {
    let mut set = KeySet::of_json(body, issuer).map_err(|error| match error {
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
    /// Parses the discovery document that was fetched from `url`. If `accepted` lists issuers, the document
    /// must name one of them, whatever the URL is: a node may reach its provider under another name than
    /// the users do. Otherwise the document must name the issuer that belongs to `url` (section 4.3).
    pub fn of(body: &[u8], url: &str, accepted: &[String]) -> Result<Self, DocumentError> {
        let document = parse_value(body).unwrap_or_default();
        let (Some(name), Some(keys_url)) =
            (document["issuer"].as_str(), document["jwks_uri"].as_str())
        else {
            return Err(DocumentError::NoDiscovery);
        };
        let shown = || name.chars().take(200).collect();
        if accepted.is_empty() {
            if discovery_url(name) != address::without_query(url) {
                return Err(DocumentError::OtherIssuer(shown()));
            }
        } else if !accepted.iter().any(|issuer| issuer == name) {
            return Err(DocumentError::IssuerNotAccepted(shown()));
        }
        address::key_url(keys_url)?;
        // Plain HTTP is allowed only for loopback. Without this check a remote provider
        // could make the node call its own loopback addresses.
        if url.starts_with("https://") && !keys_url.starts_with("https://") {
            return Err(AddressError::NotHttps.into());
        }
        Ok(Self {
            name: name.to_owned(),
            keys_url: keys_url.to_owned(),
        })
    }
}

/// Returns the time after which to fetch keys again, by the values of the header `Cache-Control` that came with them.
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

/// Decides when the keys of one provider are fetched. One fetch runs at a time. Times count from an arbitrary, common origin.
#[derive(Debug, Default)]
pub struct Schedule {
    phase: Phase,
    /// The number of fetches that have ended.
    ended: u64,
    /// Number of failed fetches in a row.
    failures: u32,
    /// When the next regular fetch starts. Tokens can ask for one before, but cannot postpone this one.
    due_at: Duration,
    /// Limits the fetches that tokens cause.
    on_demand: Bucket,
}

#[derive(Debug, Clone, Copy, Default)]
enum Phase {
    #[default]
    Idle,
    /// A token has asked for a fetch, which has not begun.
    Requested { since: Duration },
    Running {
        since: Duration,
        /// A token caused this fetch before a regular one was due. Such a fetch may skip discovery.
        is_for_token: bool,
    },
}

/// The fetch that a token with an unknown key waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Wait {
    /// The number of the fetch, counted from 1.
    pub number: u64,
    /// When to give up.
    pub until: Duration,
    /// The fetch begins after the token has arrived. Only then does a missing key prove that the provider lacks it.
    pub is_conclusive: bool,
}

impl Schedule {
    /// Asks for a fetch, or joins the one under way. Returns `None` if tokens have
    /// caused too many fetches, or if the one under way has already taken [`WAIT_MAX`].
    pub fn request(&mut self, now: Duration) -> Option<Wait> {
        let (since, is_conclusive) = match self.phase {
            Phase::Running { since, .. } => (since, false),
            Phase::Requested { since } => (since, true),
            Phase::Idle => {
                let rate = Rate::every(ON_DEMAND_INTERVAL, ON_DEMAND_BURST);
                rate.take(&mut self.on_demand, now).then_some(())?;
                self.phase = Phase::Requested { since: now };
                (now, true)
            }
        };
        let (number, until) = (self.ended + 1, since + WAIT_MAX);
        (now < until).then_some(Wait {
            number,
            until,
            is_conclusive,
        })
    }

    /// Returns the time until the next fetch should begin.
    pub fn pause(&self, now: Duration) -> Duration {
        match self.phase {
            Phase::Requested { .. } => Duration::ZERO,
            Phase::Idle | Phase::Running { .. } => self.due_at.saturating_sub(now),
        }
    }

    /// Records that a fetch begins. Returns whether a token has asked for it.
    pub fn begin(&mut self, now: Duration) -> bool {
        let is_for_token = matches!(self.phase, Phase::Requested { .. }) && now < self.due_at;
        self.phase = Phase::Running {
            since: now,
            is_for_token,
        };
        is_for_token
    }

    /// Records the end of a fetch, with the [`lifetime`] of its keys unless it has failed. Returns its number.
    pub fn end(&mut self, now: Duration, lifetime: Option<Duration>) -> u64 {
        let retry = Duration::from_secs(2_u64.saturating_pow(self.failures)).min(RETRY_MAX);
        self.failures = lifetime.map_or(self.failures.saturating_add(1), |_| 0);
        let due_at = now + lifetime.unwrap_or(retry);
        self.due_at = match self.phase {
            Phase::Running {
                is_for_token: true, ..
            } => due_at.min(self.due_at),
            _ => due_at,
        };
        self.phase = Phase::Idle;
        self.ended += 1;
        self.ended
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
    fn a_flood_of_tokens_causes_a_burst_of_fetches_and_then_the_rate() {
        let mut schedule = Schedule::default();
        for now in (0..60_000).step_by(10).map(ms) {
            schedule.request(now);
            if schedule.pause(now).is_zero() {
                schedule.begin(now);
                schedule.end(now, Some(AGE_DEFAULT));
            }
        }
        assert_eq!(schedule.ended, 3 + 11);
    }

    #[test]
    fn fetches_for_tokens_do_not_postpone_the_regular_one() {
        let (mut schedule, mut regular) = (Schedule::default(), Vec::new());
        for now in (0..=120).step_by(10).map(Duration::from_secs) {
            schedule.request(now).unwrap();
            if !schedule.begin(now) {
                regular.push(now.as_secs());
            }
            schedule.end(now, Some(AGE_DEFAULT));
        }
        assert_eq!(regular, [0, 60, 120]);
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
    fn the_pause_after_failures_grows_to_a_bound_and_starts_anew_after_a_success() {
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
    fn keys_live_for_their_max_age_within_bounds() {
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
    fn a_discovered_issuer_must_be_among_the_accepted_ones_in_its_own_spelling() {
        let read = |issuer: &str, accepted: &str| {
            let body = json!({"issuer": issuer, "jwks_uri": "https://keys.example"}).to_string();
            let url = discovery_url("https://id.example");
            Issuer::of(body.as_bytes(), &url, &[accepted.to_owned()]).map(drop)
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
    fn a_discovery_document_must_name_its_own_issuer_and_safe_keys() {
        let url = discovery_url("https://id.example/a/");
        assert_eq!(url, "https://id.example/a/.well-known/openid-configuration");
        assert_eq!(discovery_url(&format!("{url}?p=1")), format!("{url}?p=1"));
        let read = |issuer: &str, keys: &str| {
            let body = json!({"issuer": issuer, "jwks_uri": keys}).to_string();
            Issuer::of(body.as_bytes(), &url, &[])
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

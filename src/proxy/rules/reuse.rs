//! Decides whether a connection to the app may be used again.
//!
//! If an app reads fewer bytes than were sent, or writes more than it announced, the rest becomes
//! part of the next exchange. That is how request smuggling gives one client another's response.
//! hyper closes a connection with an incomplete exchange, or with surplus bytes that have arrived,
//! but nothing reveals those that are late. So a connection serves only one [`Origin`].

use std::net::IpAddr;
use std::time::Duration;

use hyper::header::{AUTHORIZATION, CONTENT_LENGTH, TRANSFER_ENCODING, UPGRADE};
use hyper::{HeaderMap, Method, StatusCode};

use super::headers::wants_event_stream;

/// How long an unused connection is kept if the app does not say how long it keeps one. Among common
/// servers, gunicorn closes first, after 2 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// How much sooner than the app we close, since its timer starts before we have its response.
const IDLE_MARGIN: Duration = Duration::from_secs(1);
/// How long reuse stops at least after the app has closed an idle connection. It may only have
/// restarted.
const PAUSE_AFTER_CLOSE: Duration = Duration::from_secs(10);
/// The same after surplus bytes, which are a bug that will show again.
const PAUSE_AFTER_SURPLUS: Duration = Duration::from_secs(600);

/// The client that a connection to the app belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Origin {
    /// The ID of its incoming connection, on whichever node that is.
    pub connection: u64,
    /// Its address, which tells apart the clients that share a trusted proxy's connection.
    pub address: Option<IpAddr>,
}

impl Origin {
    /// All requests on admin ports, which come from the app itself.
    pub const APP: Self = Self {
        connection: 0,
        address: None,
    };
}

/// What kind of connection a request needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Usage {
    /// A new one, for a long time: the request is for a WebSocket or an event stream.
    Stream,
    /// The origin's own, or a new one if this is the last request on the client's connection.
    Request(Option<Origin>),
}

impl Usage {
    pub const DELIVERY: Self = Self::Request(Some(Origin::APP));

    pub fn of(method: &Method, headers: &HeaderMap, origin: Option<Origin>) -> Self {
        if headers.contains_key(UPGRADE) || wants_event_stream(method, headers) {
            Self::Stream
        } else {
            Self::Request(origin)
        }
    }
}

/// Permission to keep a connection for its origin's next request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reuse {
    pub origin: Origin,
    pub idle_timeout: Duration,
    has_sent_body: bool,
}

impl Reuse {
    /// Judges a prepared request.
    pub fn after_request(usage: Usage, method: &Method, headers: &HeaderMap) -> Option<Self> {
        let Usage::Request(Some(origin)) = usage else {
            return None;
        };
        let has_sent_body = has_body(headers);
        let expects_body = [Method::POST, Method::PUT, Method::PATCH].contains(method);
        // Many apps respond to HEAD with a body, and ignore the body of a GET.
        let is_unclean = method == Method::HEAD || has_sent_body && !expects_body;
        (!is_unclean && !authenticates_connection(headers)).then_some(Self {
            origin,
            idle_timeout: IDLE_TIMEOUT,
            has_sent_body,
        })
    }

    /// Revises the verdict for the head of the response. `is_early` is true if that arrived before
    /// the whole request had been sent.
    pub fn after_response(
        self,
        status: StatusCode,
        headers: &HeaderMap,
        is_early: bool,
    ) -> Option<Self> {
        // An app that rejects a request rarely reads its body first.
        let is_rejection = self.has_sent_body && !status.is_success();
        let forbids_body = [StatusCode::NO_CONTENT, StatusCode::NOT_MODIFIED].contains(&status);
        // After an exception, some servers respond and then hang up without saying so.
        let has_failed = status.is_server_error();
        let is_unclean =
            is_early || is_rejection || has_failed || forbids_body && has_body(headers);
        let idle_timeout = idle_timeout(headers);
        (!is_unclean && !idle_timeout.is_zero()).then_some(Self {
            idle_timeout,
            ..self
        })
    }
}

/// Returns how long to keep a connection after this response, so that we close it before the app.
fn idle_timeout(headers: &HeaderMap) -> Duration {
    let value = headers.get("keep-alive").and_then(|it| it.to_str().ok());
    let mut parameters = value.unwrap_or_default().split(',');
    let announced = parameters.find_map(|parameter| {
        let (name, seconds) = parameter.split_once('=')?;
        let seconds = seconds.trim().parse::<u16>().ok();
        seconds.filter(|_| name.trim().eq_ignore_ascii_case("timeout"))
    });
    announced.map_or(IDLE_TIMEOUT, |seconds| {
        let announced = Duration::from_secs(seconds.into());
        announced.saturating_sub(IDLE_MARGIN).max(announced / 2)
    })
}

/// What became of a connection that was kept, but not used again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    StayedOpen,
    Closed,
    GotSurplus,
}

/// Stops all reuse once the app has shown that it is unsafe.
///
/// Time alone does not end that, or requests would fail again after every pause. Instead, a
/// connection is then kept on trial, unused, and must stay open for the whole idle timeout.
#[derive(Debug, Default)]
pub struct Suspension {
    trial_at: Option<Duration>,
}

impl Suspension {
    pub fn is_active(&self) -> bool {
        self.trial_at.is_some()
    }

    pub fn is_trial_due(&self, now: Duration) -> bool {
        self.trial_at.is_some_and(|at| at <= now)
    }

    /// Returns the reason if this starts a suspension.
    pub fn observe(&mut self, fate: Fate, now: Duration) -> Option<&'static str> {
        let (pause, reason) = match fate {
            Fate::StayedOpen => {
                self.trial_at.take_if(|at| *at <= now);
                return None;
            }
            Fate::Closed => (
                PAUSE_AFTER_CLOSE,
                "it closed one within 1 s of a response, or sooner than its `Keep-Alive` announced",
            ),
            Fate::GotSurplus => (
                PAUSE_AFTER_SURPLUS,
                "it sent bytes after the end of a response",
            ),
        };
        let is_new = !self.is_active();
        self.trial_at = self.trial_at.max(Some(now + pause));
        is_new.then_some(reason)
    }
}

/// Returns whether a request logs in with a scheme that lasts for the whole connection (RFC 4559).
fn authenticates_connection(headers: &HeaderMap) -> bool {
    let value = headers.get(AUTHORIZATION).and_then(|it| it.to_str().ok());
    let scheme = value
        .and_then(|it| it.split(' ').next())
        .unwrap_or_default();
    scheme.eq_ignore_ascii_case("NTLM") || scheme.eq_ignore_ascii_case("Negotiate")
}

/// Returns whether a message announces a body.
fn has_body(headers: &HeaderMap) -> bool {
    let length = headers.get(CONTENT_LENGTH);
    length.is_some_and(|length| length != "0") || headers.contains_key(TRANSFER_ENCODING)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(lines: &[&str]) -> HeaderMap {
        let lines = lines.iter().map(|line| line.split_once(": ").unwrap());
        let header = |(name, value): (&str, &str)| (name.parse().unwrap(), value.parse().unwrap());
        lines.map(header).collect()
    }

    fn after(method: &str, lines: &[&str]) -> Option<Reuse> {
        let (method, headers) = (method.parse().unwrap(), headers(lines));
        let usage = Usage::of(&method, &headers, Some(Origin::APP));
        Reuse::after_request(usage, &method, &headers)
    }

    #[test]
    fn only_a_request_that_the_app_reads_whole_leaves_its_connection_to_the_next() {
        for (method, lines, is_reused) in [
            ("GET", [].as_slice(), true),
            ("POST", &["content-length: 1"], true),
            ("PUT", &["transfer-encoding: chunked"], true),
            ("GET", &["authorization: ntlm a"], false),
            ("GET", &["content-length: 1"], false),
            ("HEAD", &[], false),
            ("GET", &["upgrade: websocket"], false),
        ] {
            assert_eq!(
                after(method, lines).is_some(),
                is_reused,
                "{method} {lines:?}"
            );
        }
        let last = Reuse::after_request(Usage::Request(None), &Method::GET, &headers(&[]));
        assert_eq!(last, None);
    }

    #[test]
    fn a_connection_is_kept_for_a_little_less_than_the_app_announces() {
        for (line, expected_ms) in [
            ("server: any", Some(1000)),
            ("keep-alive: timeout=5", Some(4000)),
            ("keep-alive: max=100, Timeout = 75", Some(74_000)),
            ("keep-alive: timeout=1", Some(500)),
            ("keep-alive: timeout=0", None),
            ("keep-alive: timeout=soon", Some(1000)),
        ] {
            let reuse = after("GET", &[]).unwrap();
            let reuse = reuse.after_response(StatusCode::OK, &headers(&[line]), false);
            let kept_ms = reuse.map(|it| it.idle_timeout.as_millis());
            assert_eq!(kept_ms, expected_ms, "{line}");
        }
    }

    #[test]
    fn a_suspension_lasts_until_a_connection_stays_open_after_the_pause() {
        let (mut suspension, at) = (Suspension::default(), Duration::from_secs);
        let mut observe = |fate, seconds| {
            let is_logged = suspension.observe(fate, at(seconds)).is_some();
            (is_logged, suspension.is_active())
        };
        assert_eq!(observe(Fate::Closed, 0), (true, true));
        assert_eq!(observe(Fate::StayedOpen, 1), (false, true));
        assert_eq!(observe(Fate::Closed, 1000), (false, true));
        assert_eq!(observe(Fate::StayedOpen, 1011), (false, false));
        assert_eq!(observe(Fate::GotSurplus, 2000), (true, true));
        assert_eq!(observe(Fate::Closed, 2001), (false, true));
        assert_eq!(observe(Fate::StayedOpen, 2599), (false, true));
        assert_eq!(observe(Fate::StayedOpen, 2600), (false, false));
    }

    #[test]
    fn a_suspicious_response_ends_the_connection() {
        let (get, post) = (after("GET", &[]), after("POST", &["content-length: 1"]));
        for (reuse, status, lines, is_early, is_reused) in [
            (get, 404, [].as_slice(), false, true),
            (post, 204, &[], false, true),
            (post, 200, &[], true, false),
            (post, 401, &[], false, false),
            (get, 500, &[], false, false),
            (get, 304, &["content-length: 2"], false, false),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            let reuse = reuse
                .unwrap()
                .after_response(status, &headers(lines), is_early);
            assert_eq!(reuse.is_some(), is_reused, "{status}");
        }
    }
}

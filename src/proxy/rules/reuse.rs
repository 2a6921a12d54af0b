//! Decides who may use a connection to the app after an exchange.
//!
//! If an app reads fewer bytes than were sent, or writes more than it announced, the rest becomes
//! part of the next exchange. That is how request smuggling gives one client another's response.
//! hyper closes a connection with an incomplete exchange, or with surplus bytes that have arrived.
//! These rules cover what it cannot see.

use std::net::IpAddr;
use std::time::Duration;

use hyper::header::{AUTHORIZATION, CONTENT_LENGTH, TRANSFER_ENCODING, UPGRADE};
use hyper::{HeaderMap, Method, StatusCode};

use super::headers::wants_event_stream;

/// How long reuse stops at least after the app has closed an idle connection. It may only have
/// restarted.
const PAUSE_AFTER_CLOSE: Duration = Duration::from_secs(10);
/// The same after surplus bytes, which are a bug that will show again.
const PAUSE_AFTER_SURPLUS: Duration = Duration::from_secs(600);

/// Who sends a request, or whom a connection to the app is reserved for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Origin {
    /// The client's address, as any trusted proxy reports it.
    pub address: Option<IpAddr>,
    /// The ID of its incoming connection, which tells apart the clients that share an address.
    /// `None` if that connection ends with this request.
    pub connection: Option<u64>,
}

impl Origin {
    /// All requests on admin ports, which come from the app itself.
    pub const APP: Self = Self {
        address: None,
        connection: Some(0),
    };

    /// Stands for any connection from the same address.
    #[must_use]
    pub fn any_connection(self) -> Self {
        let connection = None;
        Self { connection, ..self }
    }
}

/// What kind of connection a request needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Usage {
    /// A new one, for a long time: the request is for a WebSocket or an event stream.
    Stream,
    /// Any that this origin may use.
    Request(Origin),
}

impl Usage {
    pub fn of(method: &Method, headers: &HeaderMap, origin: Origin) -> Self {
        if headers.contains_key(UPGRADE) || wants_event_stream(method, headers) {
            Self::Stream
        } else {
            Self::Request(origin)
        }
    }
}

/// Who may use a connection next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reuse {
    /// The app may yet send a second response, which must not reach a stranger.
    SameAddress,
    /// The app may have ignored the request's body, and nothing would tell us. So whoever chose
    /// those bytes can confuse only their own requests.
    SameOrigin,
    Nobody,
}

impl Reuse {
    /// Judges a prepared request.
    pub fn after_request(usage: Usage, method: &Method, headers: &HeaderMap) -> Self {
        let expects_body = [Method::POST, Method::PUT, Method::PATCH].contains(method);
        match usage {
            Usage::Stream => Self::Nobody,
            // Many apps respond to HEAD with a body, and ignore the body of a GET.
            _ if method == Method::HEAD || authenticates_connection(headers) => Self::Nobody,
            _ if !has_body(headers) => Self::SameAddress,
            Usage::Request(origin) if expects_body && origin.connection.is_some() => {
                Self::SameOrigin
            }
            Usage::Request(_) => Self::Nobody,
        }
    }

    /// Revises the verdict for the head of the response. `is_early` is true if that arrived before
    /// the whole request had been sent.
    #[must_use]
    pub fn after_response(self, status: StatusCode, headers: &HeaderMap, is_early: bool) -> Self {
        // An app that rejects a request rarely reads its body first.
        let is_rejection = self == Self::SameOrigin && !status.is_success();
        let forbids_body = [StatusCode::NO_CONTENT, StatusCode::NOT_MODIFIED].contains(&status);
        // After an exception, some servers respond and then hang up without saying so.
        let has_failed = status.is_server_error();
        if is_early || is_rejection || has_failed || forbids_body && has_body(headers) {
            Self::Nobody
        } else {
            self
        }
    }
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
                "it closed one within 1 s of a response, without `Connection: close`",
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
pub fn has_body(headers: &HeaderMap) -> bool {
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

    fn after(method: &str, lines: &[&str]) -> Reuse {
        let (method, headers) = (method.parse().unwrap(), headers(lines));
        let usage = Usage::of(&method, &headers, Origin::APP);
        Reuse::after_request(usage, &method, &headers)
    }

    #[test]
    fn only_a_request_without_a_body_leaves_its_connection_to_others_at_its_address() {
        assert_eq!(after("GET", &[]), Reuse::SameAddress);
        assert_eq!(after("POST", &["content-length: 0"]), Reuse::SameAddress);
        assert_eq!(after("POST", &["content-length: 1"]), Reuse::SameOrigin);
        assert_eq!(
            after("PUT", &["transfer-encoding: chunked"]),
            Reuse::SameOrigin
        );
        assert_eq!(after("GET", &["authorization: ntlm a"]), Reuse::Nobody);
        assert_eq!(after("GET", &["content-length: 1"]), Reuse::Nobody);
        assert_eq!(after("HEAD", &[]), Reuse::Nobody);
        assert_eq!(after("GET", &["upgrade: websocket"]), Reuse::Nobody);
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
        let after = |reuse: Reuse, status, lines, is_early| {
            let status = StatusCode::from_u16(status).unwrap();
            reuse.after_response(status, &headers(lines), is_early)
        };
        assert_eq!(
            after(Reuse::SameAddress, 404, &[], false),
            Reuse::SameAddress
        );
        assert_eq!(after(Reuse::SameOrigin, 204, &[], false), Reuse::SameOrigin);
        assert_eq!(after(Reuse::SameOrigin, 200, &[], true), Reuse::Nobody);
        assert_eq!(after(Reuse::SameOrigin, 401, &[], false), Reuse::Nobody);
        assert_eq!(after(Reuse::SameAddress, 500, &[], false), Reuse::Nobody);
        let with_body = ["content-length: 2"];
        assert_eq!(
            after(Reuse::SameAddress, 304, &with_body, false),
            Reuse::Nobody
        );
    }
}

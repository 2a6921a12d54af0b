//! Options for clients, sends and changes.

use std::time::Duration;

use hyper::header::{AUTHORIZATION, HeaderMap, HeaderName, HeaderValue};
use ringpost_base::tls::RootCertificates;

use super::error::Error;
use super::messages::Position;
use super::token::Token;

/// Configuration for a [`Client`](super::Client).
///
/// Start from [`Options::for_user`] or [`Options::default`], and set the fields you need.
///
/// # Examples
///
/// ```
/// # mod ringpost { pub(crate) use ringpost_client as client; }
/// use ringpost::client::Options;
///
/// # let jwt = "token";
/// let mut options = Options::default();
/// options.token = Some(jwt.into());
/// options.fallback_urls = vec!["wss://n2.example.com".to_owned()];
/// options.keep_trying = true;
/// ```
#[derive(Debug, Clone)]
#[non_exhaustive]
#[expect(clippy::struct_excessive_bools, reason = "independent switches")]
pub struct Options {
    /// The user ID, sent as the `user` query parameter. Leave it as `None` if a token identifies
    /// the user.
    pub user: Option<String>,
    /// The user's token, sent in the `Authorization: Bearer` header.
    ///
    /// It is sent only to the configured nodes. After a redirect, the client authenticates with the
    /// ticket in the redirect URL instead.
    pub token: Option<Token>,
    /// Allows connecting without a user or token, either with [`Self::login_headers`] or
    /// anonymously. Defaults to `false`.
    pub tokenless: bool,
    /// Header names and values for nodes that run with `--login-headers`, such as `cookie`. They
    /// are sent only to the configured nodes.
    pub login_headers: Vec<(String, Token)>,
    /// Additional node URLs. The client rotates through these and the URL passed to
    /// [`Client::connect`](super::Client::connect).
    pub fallback_urls: Vec<String>,
    /// The certificate authorities to trust for `wss://` URLs. Defaults to the system's root
    /// certificates.
    pub root_certificates: RootCertificates,
    /// The inbox position to resume from. If `None`, delivery starts at the first unacknowledged
    /// message.
    pub resume: Option<Position>,
    /// Whether to follow redirects. If `false`, the client asks each node to serve it directly
    /// (`redirect=never`). Defaults to `true`.
    pub follow_redirects: bool,
    /// Whether to restrict redirects to loopback addresses. Defaults to `false`.
    pub loopback_only: bool,
    /// Whether to retry the initial connection indefinitely. Defaults to `false`.
    ///
    /// If `false`, [`Client::connect`](super::Client::connect) fails after one attempt per node, or
    /// after 5 seconds if a load balancer keeps responding with 502, 503 or 504.
    pub keep_trying: bool,
    /// Whether to acknowledge inbox messages as the application consumes them. Acks are batched,
    /// and sent after 100 ms or 64 messages. Defaults to `true`.
    pub auto_ack: bool,
    /// Whether to fetch missed messages in the user's conversations after a reconnect. Defaults to
    /// `true`.
    ///
    /// This costs one request per connection and per new membership, plus at least one for each
    /// room with new messages. While catching up, the client buffers up to 1,024 live messages and
    /// changes.
    pub catch_up: bool,
    /// Whether to back off and retry when a node is overloaded. Defaults to `true`.
    ///
    /// If `true`, an overload rejection pauses all requests for the delay that the node specifies,
    /// plus jitter. The client then retries the rejected requests in order, except for calls and
    /// transient messages, which fail. If `false`, the client never pauses, and returns every
    /// rejection to the application.
    pub wait_out_overload: bool,
    /// The maximum number of requests awaiting a reply. Further requests wait for a free slot.
    /// Defaults to 512, and is at least 1.
    ///
    /// All outstanding requests are resent in one burst after a reconnect, so keep this below the
    /// nodes' `--message-burst`.
    pub outstanding_max: usize,
    /// The number of queued events at which the client stops reading from the connection. Defaults
    /// to 256, and is at least 1.
    ///
    /// Beyond this limit, the client can hold one more message or [catch-up](Self::catch_up) page,
    /// plus the contents of its read buffer (see [`Self::message_bytes_max`]).
    pub queued_events_max: usize,
    /// The minimum number of recent messages that the client remembers per stream in order to
    /// discard duplicates.
    ///
    /// The default of 8,192 is estimated to exceed what a node redelivers after a reconnect. A
    /// value of 0 disables deduplication. For rooms that the client has not joined, the value is
    /// capped at 256.
    pub seen_max: usize,
    /// The maximum time from starting a connection attempt to receiving the node's `welcome`.
    /// Defaults to 15 seconds.
    pub connect_timeout: Duration,
    /// How long [`Client::close`](super::Client::close) waits for outstanding receipts. Defaults to
    /// 5 seconds.
    pub close_timeout: Duration,
    /// The minimum delay before reconnecting. Defaults to 20 ms.
    pub backoff_min: Duration,
    /// The maximum delay before the first reconnect attempt. Defaults to 1 second.
    ///
    /// This ceiling doubles with each attempt, until a connection lasts 10 seconds. The actual
    /// delay is random (full jitter), which spreads out the clients of a failed node.
    pub backoff_first: Duration,
    /// The upper bound on the reconnect delay. Defaults to 30 seconds, and is at least
    /// [`Self::backoff_min`] and [`Self::backoff_first`].
    pub backoff_max: Duration,
    /// The maximum size of an incoming message, in bytes. Defaults to 16 MiB.
    ///
    /// A connection's read buffer grows to fit the largest frame received so far, and is freed when
    /// the connection closes.
    pub message_bytes_max: usize,
}

impl Options {
    /// Returns the default options for connecting as `user`.
    pub fn for_user(user: &str) -> Self {
        Self {
            user: Some(user.to_owned()),
            ..Self::default()
        }
    }

    /// Builds the HTTP headers that contain the client's credentials.
    pub(super) fn credentials(&self) -> Result<HeaderMap, Error> {
        let mut headers = HeaderMap::new();
        for (name, Token(value)) in &self.login_headers {
            let invalid = || {
                Error::Invalid(format!(
                    "the login header {name:?} is not a valid HTTP header"
                ))
            };
            let mut value = HeaderValue::from_str(value.reveal()).map_err(|_| invalid())?;
            value.set_sensitive(true);
            headers.append(HeaderName::try_from(name).map_err(|_| invalid())?, value);
        }
        if let Some(token) = &self.token {
            headers.insert(AUTHORIZATION, token.authorization()?);
        }
        Ok(headers)
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            user: None,
            token: None,
            tokenless: false,
            login_headers: Vec::new(),
            fallback_urls: Vec::new(),
            root_certificates: RootCertificates::system(),
            resume: None,
            follow_redirects: true,
            loopback_only: false,
            keep_trying: false,
            auto_ack: true,
            catch_up: true,
            wait_out_overload: true,
            outstanding_max: 512,
            queued_events_max: 256,
            seen_max: 8192,
            connect_timeout: Duration::from_secs(15),
            close_timeout: Duration::from_secs(5),
            backoff_min: Duration::from_millis(20),
            backoff_first: Duration::from_secs(1),
            backoff_max: Duration::from_secs(30),
            message_bytes_max: 16 * 1024 * 1024,
        }
    }
}

/// The delivery guarantee for a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Qos {
    /// A transient message (`"qos":0`), which reaches only the sessions that are currently
    /// connected.
    AtMostOnce,
    /// A stored message (`"qos":1`), which is retained for offline recipients. The cluster
    /// deduplicates retries.
    AtLeastOnce,
}

/// Options for sending a message.
///
/// The default is a stored message with a random ID.
#[derive(Debug, Clone)]
#[non_exhaustive]
#[expect(clippy::struct_excessive_bools, reason = "independent switches")]
pub struct SendOptions {
    /// The delivery guarantee. Messages to [`Recipient::Everyone`](super::Recipient::Everyone) are
    /// always transient.
    pub qos: Qos,
    /// Whether to receive [`Event::Delivered`](super::Event::Delivered) when the recipient
    /// acknowledges the message. Defaults to `false`.
    pub notify: bool,
    /// Whether this client also receives the message, if it is in the destination room. Defaults to
    /// `true`.
    pub echo: bool,
    /// Whether the message stays open for [`Client::append`](super::Client::append). An open
    /// message must be stored, and its body must be a string or a list of parts.
    pub open: bool,
    /// How many seconds an open message can go without an append before it times out, from 1 to
    /// 3,600. If `None`, the timeout is 60 seconds.
    pub timeout_s: Option<u16>,
    /// The users that the message mentions, up to 50.
    pub mentions: Vec<String>,
    /// Whether the message is silent. A silent message is stored and delivered, but never counts as
    /// unread, never becomes its room's last message, and triggers no push notification.
    pub silent: bool,
    /// The message ID, which must be 1-64 bytes long and never reused for a different message. If
    /// `None`, the client generates a random 128-bit ID.
    pub id: Option<String>,
}

impl Default for SendOptions {
    fn default() -> Self {
        Self {
            qos: Qos::AtLeastOnce,
            notify: false,
            echo: true,
            open: false,
            timeout_s: None,
            mentions: Vec::new(),
            silent: false,
            id: None,
        }
    }
}

impl SendOptions {
    /// Returns the options for a transient message.
    pub fn at_most_once() -> Self {
        Self {
            qos: Qos::AtMostOnce,
            ..Self::default()
        }
    }

    /// Sets [`Self::echo`] to `false`.
    #[must_use]
    pub fn without_echo(mut self) -> Self {
        self.echo = false;
        self
    }

    /// Keeps the message open for [`Client::append`](super::Client::append).
    #[must_use]
    pub fn open(mut self) -> Self {
        self.open = true;
        self
    }

    /// Sets the users that the message mentions.
    #[must_use]
    pub fn mentions(mut self, users: &[&str]) -> Self {
        self.mentions = users.iter().map(|&user| user.to_owned()).collect();
        self
    }

    /// Marks the message as [silent](SendOptions#structfield.silent).
    #[must_use]
    pub fn silent(mut self) -> Self {
        self.silent = true;
        self
    }

    /// Sets the message ID.
    #[must_use]
    pub fn id(mut self, id: &str) -> Self {
        self.id = Some(id.to_owned());
        self
    }
}

/// Options for changing a message.
///
/// Changes are always stored.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ChangeOptions {
    /// Whether this client also receives the change, if it is in the affected room. Even if this is
    /// `false`, the change may be delivered after a reconnect. Defaults to `true`.
    pub echo: bool,
    /// The ID of the change itself, as opposed to that of its target. The same rules apply as for a
    /// [message ID](SendOptions#structfield.id).
    pub id: Option<String>,
}

impl Default for ChangeOptions {
    fn default() -> Self {
        Self {
            echo: true,
            id: None,
        }
    }
}

impl ChangeOptions {
    /// Sets [`Self::echo`] to `false`.
    #[must_use]
    pub fn without_echo(mut self) -> Self {
        self.echo = false;
        self
    }

    /// Sets the ID of the change.
    #[must_use]
    pub fn id(mut self, id: &str) -> Self {
        self.id = Some(id.to_owned());
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_redacts_the_token() {
        let options = Options {
            token: Some("secret".into()),
            ..Options::default()
        };
        assert!(!format!("{options:?}").contains("secret"));
    }
}

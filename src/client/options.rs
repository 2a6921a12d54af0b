//! Options of clients and of messages.

use std::time::Duration;

use hyper::header::{AUTHORIZATION, HeaderMap, HeaderName, HeaderValue};
use ringpost_base::tls::RootCertificates;
use ringpost_base::util::hidden::Hidden;

use super::error::Error;
use super::messages::Position;

/// Identity, addresses and limits of a client. Begin with [`Options::for_user`] or the default, and change the fields.
#[derive(Debug, Clone)]
#[non_exhaustive]
#[expect(clippy::struct_excessive_bools, reason = "independent switches")]
pub struct Options {
    /// User id, sent as `?user=`. `None` if a token names the user.
    pub user: Option<String>,
    /// Sent as `Authorization: Bearer`, only to the nodes named here. After a redirect,
    /// the ticket in its URL authenticates the client.
    pub token: Option<Token>,
    /// Connects without a user and a token: by [`Self::login_headers`], or anonymously.
    pub tokenless: bool,
    /// Names and values of headers for `--login-headers`, such as `cookie`. Sent only to the nodes named here.
    pub login_headers: Vec<(String, Token)>,
    /// Further nodes to try, in turn with the first one.
    pub also: Vec<String>,
    /// Certificate authorities that `wss://` nodes may use.
    pub root_certificates: RootCertificates,
    /// Position to resume from; `None`: the first message that is not acknowledged.
    pub resume: Option<Position>,
    /// Follow redirects. If off, the client asks each node to serve it directly (`redirect=never`).
    pub follow_redirects: bool,
    /// Follow redirects only to addresses of this machine.
    pub loopback_only: bool,
    /// Keep trying if no node answers at the start. If off, [`Client::connect`](super::Client::connect) fails after one
    /// attempt per node, or, while a load balancer answers 502, 503 or 504, after five seconds.
    pub keep_trying: bool,
    /// Acknowledge the messages that the program has taken, with one ack per 100 ms or 64 messages.
    pub auto_ack: bool,
    /// After a reconnect, fetch what the client has missed in the rooms of which the user is a
    /// member. It costs one request for each connection and each new membership, and at least one for
    /// each room with new messages. Meanwhile the client holds up to 1,024 live messages and changes.
    pub catch_up: bool,
    /// When a node refuses a request for overload, hold back all requests for the time that it names, with jitter, and then
    /// repeat the refused ones in their order. Calls and messages with qos 0 fail. If off, the program gets every refusal,
    /// and nothing is held back.
    pub wait_out_overload: bool,
    /// Maximum number of requests without a receipt, at least 1; further ones wait. After a reconnect all of them are
    /// sent again at once, so keep this below the nodes' `--message-burst`.
    pub outstanding_max: usize,
    /// Number of events that may wait for the program, at least 1. Then the client stops reading; it holds one more
    /// message or page of [`Self::catch_up`], and what is in its read buffer (see `message_bytes_max`).
    pub events_ahead: usize,
    /// The client remembers at least this many messages of the inbox and of each room, to drop
    /// repeats. The default is an estimate that exceeds what a node repeats after a reconnect. With
    /// 0 the program gets all repeats. For a room that is not joined the limit is at most 256.
    pub seen_max: usize,
    /// Maximum time from the start of a connection to its welcome.
    pub connect_timeout: Duration,
    /// How long [`Client::close`](super::Client::close) waits for receipts.
    pub close_timeout: Duration,
    /// Minimum delay before a reconnect.
    pub backoff_min: Duration,
    /// Maximum delay before the first reconnect; it doubles with every failure. Delays are random (full jitter), so that
    /// clients that lost the same node reconnect spread over this time.
    pub backoff_first: Duration,
    /// Maximum delay after many failures, at least `backoff_min` and `backoff_first`.
    pub backoff_max: Duration,
    /// Maximum size of a received message, in bytes. The read buffer of a connection grows to the size of the largest
    /// frame so far, and is freed with the connection.
    pub message_bytes_max: usize,
}

impl Options {
    /// Default options for this user.
    pub fn for_user(user: &str) -> Self {
        Self {
            user: Some(user.to_owned()),
            ..Self::default()
        }
    }

    /// Returns the headers with the client's credentials.
    pub(super) fn credentials(&self) -> Result<HeaderMap, Error> {
        let mut headers = HeaderMap::new();
        for (name, Token(value)) in &self.login_headers {
            let invalid =
                || Error::Invalid(format!("the login header {name:?} is no valid HTTP header"));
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
            also: Vec::new(),
            root_certificates: RootCertificates::system(),
            resume: None,
            follow_redirects: true,
            loopback_only: false,
            keep_trying: false,
            auto_ack: true,
            catch_up: true,
            wait_out_overload: true,
            outstanding_max: 512,
            events_ahead: 256,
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

/// A token, hidden in debug output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Token(Hidden);

impl Token {
    /// Returns the value of the `Authorization` header.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the token has characters that an HTTP header cannot contain.
    pub fn authorization(&self) -> Result<HeaderValue, Error> {
        let value = HeaderValue::from_str(&format!("Bearer {}", self.0.reveal()));
        let reason = "the token has characters that an HTTP header cannot contain";
        let mut value = value.map_err(|_| Error::Invalid(reason.to_owned()))?;
        value.set_sensitive(true);
        Ok(value)
    }
}

impl<T: Into<String>> From<T> for Token {
    fn from(token: T) -> Self {
        Self(Hidden::new(token))
    }
}

/// The delivery guarantee of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Qos {
    /// `"qos":0`: only the sessions that are connected now get the message.
    AtMostOnce,
    /// `"qos":1`: the message is stored until the recipient has it, and repeats of the sender are recognised.
    AtLeastOnce,
}

/// Options of a message.
#[derive(Debug, Clone)]
#[non_exhaustive]
#[expect(
    clippy::struct_excessive_bools,
    reason = "they are independent options"
)]
pub struct SendOptions {
    /// Delivery guarantee. Messages to everyone always have qos 0.
    pub qos: Qos,
    /// Report the delivery with [`Event::Delivered`](super::Event::Delivered).
    pub notify: bool,
    /// Receive the message as well, if it is sent to a room that the client is in.
    pub echo: bool,
    /// The body is a string or a list of parts, which [`Client::append`](super::Client::append) will extend. Needs qos 1.
    pub open: bool,
    /// With `open`: the seconds for which the message may be without an append, 1 to 3,600. `None`: 60.
    pub timeout_s: Option<u16>,
    /// The users whom the message mentions, at most 50.
    pub mentions: Vec<String>,
    /// The message is stored and delivered, but is never unread, never the last one of its room, and causes no push.
    pub silent: bool,
    /// Message id of 1 to 64 bytes, unique for ever. `None`: 128 random bits.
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
    /// Options for qos 0.
    pub fn at_most_once() -> Self {
        Self {
            qos: Qos::AtMostOnce,
            ..Self::default()
        }
    }

    /// Turns [`Self::echo`] off.
    #[must_use]
    pub fn without_echo(mut self) -> Self {
        self.echo = false;
        self
    }

    /// Turns [`Self::open`] on.
    #[must_use]
    pub fn open(mut self) -> Self {
        self.open = true;
        self
    }

    /// Sets [`Self::mentions`].
    #[must_use]
    pub fn mentions(mut self, users: &[&str]) -> Self {
        self.mentions = users.iter().map(|&user| user.to_owned()).collect();
        self
    }

    /// Turns [`Self::silent`] on.
    #[must_use]
    pub fn silent(mut self) -> Self {
        self.silent = true;
        self
    }

    /// Sets the message's id.
    #[must_use]
    pub fn id(mut self, id: &str) -> Self {
        self.id = Some(id.to_owned());
        self
    }
}

/// Options of a change. Changes always have qos 1.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ChangeOptions {
    /// Receive the change as well, if it is made in a room that the client is in. After a reconnect it may come anyway.
    pub echo: bool,
    /// The change's own id, like [`SendOptions::id`].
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
    /// Turns [`Self::echo`] off.
    #[must_use]
    pub fn without_echo(mut self) -> Self {
        self.echo = false;
        self
    }

    /// Sets the change's id.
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
    fn debug_output_does_not_contain_the_token() {
        let options = Options {
            token: Some("secret".into()),
            ..Options::default()
        };
        assert!(!format!("{options:?}").contains("secret"));
    }
}

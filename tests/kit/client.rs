//! A blocking WebSocket client that exposes every event and does nothing on its own except reply to
//! pings.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::frames::{self, BINARY, CLOSE, CONTINUATION, PING, PONG, TEXT};
use super::http::{self, Response};
use super::wait::TIMEOUT;

/// The sample handshake key from RFC 6455, section 1.3, and its accept value.
pub const KEY: &str = "dGhlIHNhbXBsZSBub25jZQ==";
pub(crate) const ACCEPT: &str = "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=";

/// A builder for a WebSocket handshake.
#[derive(Debug, Clone)]
pub struct Handshake {
    url: String,
    headers: Vec<(String, String)>,
}

impl Handshake {
    /// Creates a handshake for `ws://host:port/…`, `http://host:port/…` or `//host:port/…`.
    pub fn to(url: &str) -> Self {
        Self {
            url: url.to_owned(),
            headers: Vec::new(),
        }
    }

    /// Adds a header. A `Host` header replaces the default one.
    #[must_use]
    pub fn header(mut self, name: &str, value: &str) -> Self {
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Performs the handshake. Any response other than 101 is returned as the error.
    ///
    /// # Panics
    /// If the connection fails or closes without a response.
    #[track_caller]
    pub fn connect(&self) -> Result<Client, Response> {
        match self.try_connect() {
            Ok(result) => result,
            Err(e) => panic!("{}: {e}", self.url),
        }
    }

    /// Like [`Self::connect`], for nodes that may be down.
    ///
    /// # Errors
    /// Fails if the connection cannot be established or closes without a response.
    pub fn try_connect(&self) -> io::Result<Result<Client, Response>> {
        let (address, authority, target) = split(&self.url)?;
        let mut request = format!("GET {target} HTTP/1.1\r\n");
        if !self.headers.iter().any(|(name, _)| name == "Host") {
            request += &format!("Host: {authority}\r\n");
        }
        request += "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n";
        request += &format!("Sec-WebSocket-Key: {KEY}\r\n");
        for (name, value) in &self.headers {
            request += &format!("{name}: {value}\r\n");
        }
        request += "\r\n";
        let mut stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        stream.write_all(request.as_bytes())?;
        let (head, inbound) = http::read_response(&mut stream)?;
        if head.status != 101 {
            return Ok(Err(head));
        }
        assert_eq!(
            head.header("sec-websocket-accept"),
            Some(ACCEPT),
            "{head:?}"
        );
        assert_eq!(head.header("sec-websocket-extensions"), None, "{head:?}");
        Ok(Ok(Client {
            url: self.url.clone(),
            head,
            stream,
            inbound,
            fragments: None,
            skipped: VecDeque::new(),
            replies_to_pings: true,
        }))
    }

    /// Connects, following up to three 307 redirects.
    ///
    /// # Panics
    /// On a connection failure, any other rejection, or a fourth redirect.
    #[track_caller]
    pub fn connect_following(&self) -> Client {
        let mut handshake = self.clone();
        for _ in 0..4 {
            match handshake.connect() {
                Ok(client) => return client,
                Err(rejection) if rejection.status == 307 => {
                    let location = rejection.header("location").expect("a 307 has a Location");
                    location.clone_into(&mut handshake.url);
                }
                Err(rejection) => panic!("{}: {rejection:?}", handshake.url),
            }
        }
        panic!("more than three redirects from {}", self.url);
    }
}

/// An event on a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    Text(String),
    Binary(Vec<u8>),
    Ping(Vec<u8>),
    Pong(Vec<u8>),
    /// The close code, if any, and the reason.
    Close(Option<u16>, String),
    /// The TCP connection closed. `true` means that it was reset.
    End(bool),
}

/// A WebSocket connection. Dropping it closes the socket without a Close frame, like a client
/// crash.
#[derive(Debug)]
pub struct Client {
    /// The final URL, after redirects.
    pub url: String,
    /// The server's 101 response.
    pub head: Response,
    /// Whether to reply to pings as they are read. Defaults to `true`.
    pub replies_to_pings: bool,
    stream: TcpStream,
    inbound: Vec<u8>,
    /// Opcode and payload of a partially received message.
    fragments: Option<(u8, Vec<u8>)>,
    /// Text messages that [`Self::find`] has skipped, which later reads return first.
    skipped: VecDeque<String>,
}

impl Client {
    /// Shorthand for [`Handshake::connect`].
    #[track_caller]
    pub fn connect(url: &str) -> Result<Self, Response> {
        Handshake::to(url).connect()
    }

    /// Shorthand for [`Handshake::connect_following`].
    #[track_caller]
    pub fn connect_following(url: &str) -> Self {
        Handshake::to(url).connect_following()
    }

    /// Connects, follows redirects and reads the `welcome`.
    #[track_caller]
    pub fn welcomed(url: &str) -> (Self, Value) {
        let mut client = Self::connect_following(url);
        let welcome = client.expect("welcome");
        (client, welcome)
    }

    /// Sends an arbitrary frame.
    ///
    /// # Errors
    /// Fails if the connection is closed or the write times out.
    pub fn try_send_frame(&mut self, fin: bool, opcode: u8, payload: &[u8]) -> io::Result<()> {
        self.stream.write_all(&frames::encode(fin, opcode, payload))
    }

    /// Like [`Self::try_send_frame`], but panics on failure.
    #[track_caller]
    pub fn send_frame(&mut self, fin: bool, opcode: u8, payload: &[u8]) {
        if let Err(e) = self.try_send_frame(fin, opcode, payload) {
            panic!("{}: {e}", self.url);
        }
    }

    /// Sends a text message.
    #[track_caller]
    pub fn send_text(&mut self, text: &str) {
        self.send_frame(true, TEXT, text.as_bytes());
    }

    /// Sends several text messages in a single write.
    #[track_caller]
    pub fn send_texts(&mut self, texts: &[String]) {
        let frames = texts
            .iter()
            .map(|text| frames::encode(true, TEXT, text.as_bytes()));
        let bytes: Vec<u8> = frames.flatten().collect();
        self.stream
            .write_all(&bytes)
            .expect("the messages are sent");
    }

    /// Sends a JSON message.
    #[track_caller]
    pub fn send_json(&mut self, message: &Value) {
        self.send_text(&message.to_string());
    }

    /// Sends a transient message to a user. `body` is inserted verbatim.
    #[track_caller]
    pub fn send_to(&mut self, user: &str, id: &str, body: &str) {
        self.send_text(&send_text(user, id, body));
    }

    /// Returns the next event, or `None` on timeout.
    pub fn event(&mut self, timeout: Duration) -> Option<Event> {
        let deadline = Instant::now() + timeout;
        loop {
            while let Some(frame) = frames::decode(&mut self.inbound) {
                if let Some(event) = self.on_frame(frame) {
                    return Some(event);
                }
            }
            let remaining = deadline
                .saturating_duration_since(Instant::now())
                .max(Duration::from_millis(1));
            if self.stream.set_read_timeout(Some(remaining)).is_err() {
                return Some(Event::End(true));
            }
            let mut buffer = [0; 16 * 1024];
            match self.stream.read(&mut buffer) {
                Ok(0) => return Some(Event::End(false)),
                Ok(count) => self.inbound.extend_from_slice(&buffer[..count]),
                Err(e) if is_timeout(&e) && Instant::now() >= deadline => return None,
                Err(e) if is_timeout(&e) => {}
                Err(_) => return Some(Event::End(true)),
            }
        }
    }

    fn on_frame(&mut self, frame: frames::Frame) -> Option<Event> {
        match frame.opcode {
            PING => {
                if self.replies_to_pings {
                    let _ = self.try_send_frame(true, PONG, &frame.payload);
                }
                Some(Event::Ping(frame.payload))
            }
            PONG => Some(Event::Pong(frame.payload)),
            CLOSE => {
                let code = frame
                    .payload
                    .first_chunk()
                    .map(|code| u16::from_be_bytes(*code));
                let reason = frame.payload.get(2..).unwrap_or_default();
                let reason = String::from_utf8(reason.to_vec()).expect("a close reason is UTF-8");
                Some(Event::Close(code, reason))
            }
            TEXT | BINARY | CONTINUATION => self.on_data_frame(frame),
            other => panic!("unexpected opcode {other}"),
        }
    }

    fn on_data_frame(&mut self, frame: frames::Frame) -> Option<Event> {
        let started = self.fragments.take();
        let (kind, bytes) = match (started, frame.opcode) {
            (Some((kind, mut bytes)), CONTINUATION) => {
                bytes.extend_from_slice(&frame.payload);
                (kind, bytes)
            }
            (None, TEXT | BINARY) => (frame.opcode, frame.payload),
            (started, opcode) => panic!("unexpected opcode {opcode} after {started:?}"),
        };
        if !frame.fin {
            self.fragments = Some((kind, bytes));
            return None;
        }
        Some(if kind == TEXT {
            Event::Text(String::from_utf8(bytes).expect("text frames are UTF-8"))
        } else {
            Event::Binary(bytes)
        })
    }

    /// Returns the next text message, skipping pings and pongs, or `None` on timeout.
    ///
    /// # Panics
    /// If the connection closes first.
    #[track_caller]
    pub fn text(&mut self, timeout: Duration) -> Option<String> {
        if let Some(text) = self.skipped.pop_front() {
            return Some(text);
        }
        self.read_text(timeout)
    }

    #[track_caller]
    fn read_text(&mut self, timeout: Duration) -> Option<String> {
        let deadline = Instant::now() + timeout;
        loop {
            match self.event(deadline.saturating_duration_since(Instant::now()))? {
                Event::Text(text) => return Some(text),
                Event::Ping(_) | Event::Pong(_) => {}
                other => panic!("{}: {other:?} instead of a message", self.url),
            }
        }
    }

    /// Parses the next message as JSON.
    #[track_caller]
    pub fn recv_json(&mut self, timeout: Duration) -> Value {
        let Some(text) = self.text(timeout) else {
            panic!("{}: no message within {timeout:?}", self.url);
        };
        serde_json::from_str(&text).unwrap_or_else(|e| panic!("invalid JSON ({e}): {text}"))
    }

    /// Returns the next message, asserting that its `type` is `kind`.
    #[track_caller]
    pub fn expect(&mut self, kind: &str) -> Value {
        let message = self.recv_json(TIMEOUT);
        assert_eq!(message["type"], kind, "{}: {message}", self.url);
        message
    }

    /// Returns the first message that satisfies `predicate`. Other messages are kept for later
    /// reads.
    #[track_caller]
    pub fn find(&mut self, timeout: Duration, predicate: impl Fn(&Value) -> bool) -> Option<Value> {
        let parse_if_matching =
            |text: &String| serde_json::from_str(text).ok().filter(|v| predicate(v));
        for index in 0..self.skipped.len() {
            if let Some(message) = parse_if_matching(&self.skipped[index]) {
                self.skipped.remove(index);
                return Some(message);
            }
        }
        let deadline = Instant::now() + timeout;
        loop {
            let text = self.read_text(deadline.saturating_duration_since(Instant::now()))?;
            match parse_if_matching(&text) {
                Some(message) => return Some(message),
                None => self.skipped.push_back(text),
            }
        }
    }

    /// Returns the reply to the request with this ID. Other messages are kept for later reads.
    #[track_caller]
    pub fn reply_to(&mut self, id: &str, timeout: Duration) -> Value {
        let reply = self.find(timeout, |m| m["id"] == id && m["type"] != "message");
        reply.unwrap_or_else(|| panic!("{}: no reply to {id} in {timeout:?}", self.url))
    }

    /// Sends a request and returns its reply.
    #[track_caller]
    pub fn request(&mut self, request: &Value) -> Value {
        self.send_json(request);
        self.reply_to(
            request["id"].as_str().expect("the request has an ID"),
            Duration::from_secs(30),
        )
    }

    /// Sends a transient message to a user, and returns the [`outcome`].
    #[track_caller]
    pub fn deliver(&mut self, user: &str, id: &str, body: &str) -> String {
        self.send_to(user, id, body);
        outcome(&self.reply_to(id, Duration::from_secs(20)))
    }

    /// Asserts that the connection is open and has no unread messages, by checking that the next
    /// message is the reply to a ping.
    #[track_caller]
    pub fn assert_quiet_and_alive(&mut self) {
        self.send_text(r#"{"type":"ping","id":"alive?"}"#);
        let pong = self.expect("pong");
        assert_eq!(pong["id"], "alive?");
    }

    /// Reads until the server closes the connection, and completes the closing handshake. Returns
    /// the remaining text messages and the close code, which is `None` if there was no Close frame.
    ///
    /// # Panics
    /// If the server does not close in time, or sends anything after its Close frame.
    #[track_caller]
    pub fn read_to_close(&mut self, timeout: Duration) -> (Vec<String>, Option<u16>) {
        let deadline = Instant::now() + timeout;
        let mut texts = Vec::from(std::mem::take(&mut self.skipped));
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            match self.event(remaining) {
                Some(Event::Text(text)) => texts.push(text),
                Some(Event::Binary(_) | Event::Ping(_) | Event::Pong(_)) => {}
                Some(Event::End(_)) => return (texts, None),
                Some(Event::Close(code, _)) => {
                    let payload = code.map(u16::to_be_bytes);
                    let payload = payload.as_ref().map_or(&[][..], |code| code);
                    let _ = self.try_send_frame(true, CLOSE, payload);
                    let after = self.event(TIMEOUT);
                    assert!(
                        matches!(after, Some(Event::End(_))),
                        "{after:?} after a Close"
                    );
                    return (texts, Some(code.unwrap_or(1005)));
                }
                None => panic!("{}: not closed within {timeout:?}: {texts:?}", self.url),
            }
        }
    }

    /// Sends close code 1000 and waits for the connection to close.
    #[track_caller]
    pub fn close(mut self) {
        self.send_frame(true, CLOSE, &1000_u16.to_be_bytes());
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            if let Some(Event::End(_)) = self.event(TIMEOUT) {
                return;
            }
        }
        panic!("{}: still open after a Close", self.url);
    }
}

/// Builds a `send` request for a transient message. `body` is inserted verbatim.
pub fn send_text(user: &str, id: &str, body: &str) -> String {
    let user = json!(user);
    let id = json!(id);
    format!(r#"{{"type":"send","id":{id},"to":{{"user":{user}}},"qos":0,"body":{body}}}"#)
}

/// Validates a receipt, and returns its status or, for a failure, its error code.
#[track_caller]
pub fn outcome(receipt: &Value) -> String {
    assert_eq!(receipt["type"], "receipt", "{receipt}");
    let status = receipt["status"].as_str();
    if status == Some("failed") {
        let error = &receipt["error"];
        assert!(error["message"].is_string(), "{receipt}");
        assert!(error["retry"].is_boolean(), "{receipt}");
        return error["code"].as_str().expect("a code").to_owned();
    }
    assert!(receipt.get("error").is_none(), "{receipt}");
    status.expect("a status").to_owned()
}

/// Splits a URL into its socket address, authority and request target.
fn split(url: &str) -> io::Result<(SocketAddr, &str, &str)> {
    let invalid = || io::Error::new(io::ErrorKind::InvalidInput, format!("bad URL {url:?}"));
    let after_scheme = url.strip_prefix("ws:").or(url.strip_prefix("http:"));
    let rest = after_scheme.unwrap_or(url);
    let rest = rest.strip_prefix("//").ok_or_else(invalid)?;
    let slash = rest.find('/').ok_or_else(invalid)?;
    let (authority, target) = rest.split_at(slash);
    let mut addresses = authority.to_socket_addrs()?;
    Ok((addresses.next().ok_or_else(invalid)?, authority, target))
}

pub fn is_timeout(error: &io::Error) -> bool {
    use io::ErrorKind::{Interrupted, TimedOut, WouldBlock};
    matches!(error.kind(), WouldBlock | TimedOut | Interrupted)
}

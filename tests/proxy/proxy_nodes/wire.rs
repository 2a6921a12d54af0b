//! One end of a connection. Tests use it for both clients and apps, and control every byte.

use std::io::{self, BufRead as _, BufReader, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Instant;

use ringpost_testkit::raw_ws::CLOSE;
use ringpost_testkit::{TIMEOUT, scaled};

/// The headers of a WebSocket handshake, with the example key from RFC 6455.
pub const UPGRADE: &str = "Connection: Upgrade\r\nUpgrade: websocket\r\n\
    Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";
/// The response to [`UPGRADE`], without the final empty line.
pub const SWITCH: &str = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\n\
    Upgrade: websocket\r\nSec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n";
pub const CHUNKED: &str = "Transfer-Encoding: chunked\r\n";
/// A complete response that leaves its connection open.
pub const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";
/// The request header of an event stream.
pub const EVENTS: &str = "Accept: text/event-stream\r\n";
/// The start of the response to [`EVENTS`].
pub const EVENT_STREAM: &str = "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n";

/// A request or a response.
#[derive(Debug, Clone)]
pub struct Message {
    /// The request line or the status line.
    pub line: String,
    /// Headers and trailers, with lowercase names.
    pub headers: Vec<(String, String)>,
    pub body: String,
    /// When the head was read.
    pub received: Instant,
    /// For a request that an app has recorded, the number of the connection that it arrived on.
    pub connection: usize,
}

impl Message {
    pub fn target(&self) -> &str {
        self.line.split(' ').nth(1).expect("a second word")
    }

    pub fn status(&self) -> u16 {
        self.target().parse().expect("a status line")
    }

    /// Returns whether a node has made this request itself, to see whether its app answers.
    pub fn is_probe(&self) -> bool {
        let mut names = self.headers.iter().map(|header| header.0.as_str());
        self.line == "GET / HTTP/1.1"
            && self.header("connection") == "close"
            && names.all(|name| matches!(name, "host" | "connection"))
    }

    /// Returns all values of a header, joined by commas.
    pub fn header(&self, name: &str) -> String {
        let found = self.headers.iter().filter(|header| header.0 == name);
        let values: Vec<_> = found.map(|header| header.1.as_str()).collect();
        values.join(", ")
    }
}

pub struct Wire<S = TcpStream>(pub BufReader<S>);

impl Wire {
    pub fn new(stream: TcpStream) -> Self {
        let timeout = Some(scaled(2 * TIMEOUT));
        stream.set_read_timeout(timeout).expect("a valid timeout");
        let _ = stream.set_nodelay(true);
        Self(BufReader::new(stream))
    }

    pub fn connect(address: SocketAddr) -> Self {
        Self::new(TcpStream::connect(address).expect("the port is open"))
    }
}

impl<S: Read + Write> Wire<S> {
    #[track_caller]
    pub fn send(&mut self, bytes: impl AsRef<[u8]>) {
        let sent = self.0.get_mut().write_all(bytes.as_ref());
        sent.expect("the connection is open");
    }

    /// Sends the head of a request, such as `GET /`. Each of the `headers` ends with CRLF.
    #[track_caller]
    pub fn request(&mut self, request: &str, headers: &str) {
        self.send(format!(
            "{request} HTTP/1.1\r\nHost: app.example\r\n{headers}\r\n"
        ));
    }

    /// Sends a `GET` request, and reads the response.
    #[track_caller]
    pub fn get(&mut self, target: &str, headers: &str) -> Message {
        self.request(&format!("GET {target}"), headers);
        self.response()
    }

    /// Sends a `POST` request with a short body, and reads the response.
    #[track_caller]
    pub fn post(&mut self, target: &str, headers: &str) -> Message {
        self.request(
            &format!("POST {target}"),
            &format!("Content-Length: 4\r\n{headers}"),
        );
        self.send("body");
        self.response()
    }

    #[track_caller]
    pub fn response(&mut self) -> Message {
        let mut response = self.head().expect("a response");
        self.body(&mut response).expect("a complete body");
        response
    }

    pub fn head(&mut self) -> io::Result<Message> {
        let (line, headers) = (self.line()?, self.fields()?);
        let body = String::new();
        Ok(Message {
            line,
            headers,
            body,
            received: Instant::now(),
            connection: 0,
        })
    }

    /// Reads the body and the trailers that belong to a head.
    pub fn body(&mut self, message: &mut Message) -> io::Result<()> {
        if message.header("transfer-encoding").is_empty() {
            let length = message.header("content-length").parse().unwrap_or(0);
            message.body = String::from_utf8_lossy(&self.bytes(length)?).into_owned();
            return Ok(());
        }
        while let Some(chunk) = self.chunk()? {
            message.body += &chunk;
        }
        message.headers.extend(self.fields()?);
        Ok(())
    }

    /// Reads a chunk of a body. Returns `None` at the end.
    pub fn chunk(&mut self) -> io::Result<Option<String>> {
        let size = usize::from_str_radix(&self.line()?, 16).map_err(io::Error::other)?;
        if size == 0 {
            return Ok(None);
        }
        let chunk = self.bytes(size + 2)?;
        Ok(Some(String::from_utf8_lossy(&chunk[..size]).into_owned()))
    }

    /// Reads a WebSocket frame of up to 125 bytes. Returns its opcode and its unmasked payload.
    pub fn frame(&mut self, is_masked: bool) -> io::Result<(u8, Vec<u8>)> {
        let header = self.bytes(2)?;
        assert_eq!(header[1] >= 0x80, is_masked, "wrong masking: {header:?}");
        let mask = if is_masked { self.bytes(4)? } else { vec![0] };
        let payload = self.bytes(usize::from(header[1] & 0x7f))?;
        let unmasked = payload.iter().zip(mask.iter().cycle()).map(|(a, b)| a ^ b);
        Ok((header[0] & 0xf, unmasked.collect()))
    }

    #[track_caller]
    pub fn expect_close(&mut self, is_masked: bool, code: u16) {
        let (opcode, payload) = self.frame(is_masked).expect("a Close frame");
        assert_eq!((opcode, close_code(&payload)), (CLOSE, Some(code)));
    }

    /// Expects a complete response after which a browser's `EventSource` reconnects.
    #[track_caller]
    pub fn expect_empty_event_stream(&mut self) {
        let response = self.response();
        let head = (response.status(), response.header("content-type"));
        assert_eq!(head, (200, "text/event-stream".into()), "{response:?}");
        let is_comment = |line: &str| line.is_empty() || line.starts_with(':');
        assert!(response.body.lines().all(is_comment), "{response:?}");
    }

    #[track_caller]
    pub fn expect(&mut self, bytes: &[u8]) {
        assert_eq!(self.bytes(bytes.len()).expect("more bytes"), bytes);
    }

    /// Expects the connection to end without further data. Returns whether it was reset.
    #[track_caller]
    pub fn expect_end(&mut self) -> bool {
        match self.0.fill_buf() {
            Ok([]) => false,
            Err(error) if error.kind() == ErrorKind::ConnectionReset => true,
            other => panic!("expected the end: {:?}", other.map(String::from_utf8_lossy)),
        }
    }

    fn bytes(&mut self, count: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; count];
        self.0.read_exact(&mut bytes).map(|()| bytes)
    }

    fn line(&mut self) -> io::Result<String> {
        let line = self.0.by_ref().lines().next();
        line.ok_or(ErrorKind::UnexpectedEof)?
    }

    fn fields(&mut self) -> io::Result<Vec<(String, String)>> {
        let mut fields = Vec::new();
        while let Some((name, value)) = self.line()?.split_once(':') {
            fields.push((name.to_ascii_lowercase(), value.trim().to_owned()));
        }
        Ok(fields)
    }
}

pub fn close_code(payload: &[u8]) -> Option<u16> {
    payload.first_chunk().copied().map(u16::from_be_bytes)
}

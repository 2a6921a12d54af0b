//! A raw, blocking WebSocket client for tests that deliberately violate the protocol.
//!
//! Outgoing data is not validated at all. Incoming data only has to parse as frames.

use std::fmt;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

use crate::client::{ACCEPT, KEY, is_timeout};
pub use crate::frames::{BINARY, CLOSE, CONTINUATION, PING, PONG, TEXT};

/// Deadline for any server response. A debug build on a busy machine is slow to echo megabytes.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// An outgoing frame. By default it is final, masked, and uses the shortest length encoding.
#[derive(Debug, Clone)]
pub struct ClientFrame {
    pub fin: bool,
    /// The three reserved bits, 0 to 7.
    pub rsv: u8,
    /// 0 to 15.
    pub opcode: u8,
    pub length: LengthForm,
    pub mask: Option<[u8; 4]>,
    pub payload: Vec<u8>,
}

/// How the frame header encodes the payload length. The explicit forms need not match the payload.
#[derive(Debug, Clone, Copy)]
pub enum LengthForm {
    /// The actual length, in the shortest encoding.
    Shortest,
    /// A 7-bit length.
    Bits7(u8),
    /// A 16-bit extended length.
    Bits16(u16),
    /// A 64-bit extended length.
    Bits64(u64),
}

impl ClientFrame {
    pub fn new(opcode: u8, payload: impl AsRef<[u8]>) -> Self {
        Self {
            fin: true,
            rsv: 0,
            opcode,
            length: LengthForm::Shortest,
            mask: Some([0x37, 0xfa, 0x21, 0x3d]),
            payload: payload.as_ref().to_vec(),
        }
    }

    pub fn text(payload: impl AsRef<[u8]>) -> Self {
        Self::new(TEXT, payload)
    }

    pub fn binary(payload: impl AsRef<[u8]>) -> Self {
        Self::new(BINARY, payload)
    }

    pub fn ping(payload: impl AsRef<[u8]>) -> Self {
        Self::new(PING, payload)
    }

    pub fn pong(payload: impl AsRef<[u8]>) -> Self {
        Self::new(PONG, payload)
    }

    /// The final fragment of a message. Chain [`Self::more`] for an intermediate fragment.
    pub fn continuation(payload: impl AsRef<[u8]>) -> Self {
        Self::new(CONTINUATION, payload)
    }

    pub fn close(code: u16, reason: impl AsRef<[u8]>) -> Self {
        Self::new(CLOSE, [&code.to_be_bytes()[..], reason.as_ref()].concat())
    }

    /// Clears the FIN bit.
    #[must_use]
    pub fn more(mut self) -> Self {
        self.fin = false;
        self
    }

    #[must_use]
    pub fn rsv(mut self, rsv: u8) -> Self {
        self.rsv = rsv;
        self
    }

    #[must_use]
    pub fn length(mut self, length: LengthForm) -> Self {
        self.length = length;
        self
    }

    #[must_use]
    pub fn mask(mut self, mask: Option<[u8; 4]>) -> Self {
        self.mask = mask;
        self
    }

    /// Encodes the frame.
    pub fn encode(&self) -> Vec<u8> {
        let form = match (self.length, self.payload.len()) {
            (LengthForm::Shortest, length @ 0..126) => {
                LengthForm::Bits7(u8::try_from(length).expect("below 126"))
            }
            (LengthForm::Shortest, length @ 126..65536) => {
                LengthForm::Bits16(u16::try_from(length).expect("below 65536"))
            }
            (LengthForm::Shortest, length) => LengthForm::Bits64(length as u64),
            (form, _) => form,
        };
        let masked = if self.mask.is_some() { 0x80 } else { 0 };
        let mut bytes = vec![u8::from(self.fin) << 7 | self.rsv << 4 | self.opcode];
        match form {
            LengthForm::Bits7(length) => bytes.push(masked | length),
            LengthForm::Bits16(length) => {
                bytes.push(masked | 0x7e);
                bytes.extend(length.to_be_bytes());
            }
            LengthForm::Bits64(length) => {
                bytes.push(masked | 0x7f);
                bytes.extend(length.to_be_bytes());
            }
            LengthForm::Shortest => unreachable!("resolved above"),
        }
        let mask = self.mask.unwrap_or_default();
        if self.mask.is_some() {
            bytes.extend(mask);
        }
        bytes.extend(
            self.payload
                .iter()
                .zip(mask.iter().cycle())
                .map(|(byte, key)| byte ^ key),
        );
        bytes
    }
}

/// An incoming frame.
#[derive(Clone, PartialEq, Eq)]
pub struct ServerFrame {
    pub fin: bool,
    pub rsv: u8,
    pub opcode: u8,
    /// Always `false` if the server is conformant.
    pub masked: bool,
    /// The payload as received, without unmasking.
    pub payload: Vec<u8>,
}

impl ServerFrame {
    /// Returns the status code of a Close frame, if it has one.
    pub fn close_code(&self) -> Option<u16> {
        let code = self.payload.first_chunk::<2>()?;
        Some(u16::from_be_bytes(*code))
    }
}

impl fmt::Debug for ServerFrame {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let start = &self.payload[..self.payload.len().min(40)];
        write!(
            f,
            "frame fin={} rsv={} opcode={:#x} masked={} of {} bytes \"{}\"",
            self.fin,
            self.rsv,
            self.opcode,
            self.masked,
            self.payload.len(),
            start.escape_ascii(),
        )
    }
}

/// An established WebSocket connection.
#[derive(Debug)]
pub struct RawWs {
    stream: TcpStream,
    /// The receive buffer. `received[read..]` has not been parsed yet.
    received: Vec<u8>,
    read: usize,
    /// The status line and headers of the handshake response.
    pub response_head: String,
}

impl RawWs {
    /// Connects to `host:port` and performs the handshake for `path`, which includes the query.
    ///
    /// # Errors
    /// Fails on I/O errors, or if the response is not a valid 101.
    pub fn connect(address: &str, path: &str) -> io::Result<Self> {
        Self::connect_with(address, path, &[])
    }

    /// Like [`Self::connect`], with extra headers.
    pub fn connect_with(address: &str, path: &str, headers: &[(&str, &str)]) -> io::Result<Self> {
        let to = address
            .to_socket_addrs()?
            .next()
            .ok_or_else(|| other("the address does not resolve"))?;
        let stream = TcpStream::connect_timeout(&to, TIMEOUT)?;
        stream.set_nodelay(true)?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        let mut client = Self {
            stream,
            received: Vec::new(),
            read: 0,
            response_head: String::new(),
        };
        let mut request = format!(
            "GET {path} HTTP/1.1\r\nHost: {address}\r\nUpgrade: websocket\r\n\
             Connection: Upgrade\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {KEY}\r\n"
        );
        for (name, value) in headers {
            request.extend([name, ": ", value, "\r\n"]);
        }
        request.push_str("\r\n");
        client.send_raw(request.as_bytes())?;
        client.read_response_head()?;
        Ok(client)
    }

    fn read_response_head(&mut self) -> io::Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        let end = loop {
            if let Some(at) = self
                .received
                .windows(4)
                .position(|four| four == b"\r\n\r\n")
            {
                break at + 4;
            }
            if !self.receive(deadline)? {
                return Err(other("the connection closed during the handshake"));
            }
        };
        self.read = end;
        self.response_head = String::from_utf8_lossy(&self.received[..end]).into_owned();
        let status = self.response_head.lines().next().unwrap_or_default();
        if !status.starts_with("HTTP/1.1 101 ") {
            return Err(other(&format!("unexpected handshake response {status:?}")));
        }
        if self.response_header("sec-websocket-accept") != Some(ACCEPT) {
            return Err(other("Sec-WebSocket-Accept is missing or wrong"));
        }
        Ok(())
    }

    /// Returns a header from the handshake response.
    pub fn response_header(&self, name: &str) -> Option<&str> {
        self.response_head.lines().find_map(|line| {
            let (field, value) = line.split_once(':')?;
            field
                .eq_ignore_ascii_case(name)
                .then_some(value.trim_matches([' ', '\t']))
        })
    }

    /// Writes raw bytes.
    ///
    /// # Errors
    /// Fails with [`ErrorKind::BrokenPipe`] or [`ErrorKind::ConnectionReset`] if the server has
    /// closed the connection.
    pub fn send_raw(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes)
    }

    /// Writes bytes in chunks of `size`, each of which usually becomes its own TCP segment.
    pub fn send_chopped(&mut self, bytes: &[u8], size: usize) -> io::Result<()> {
        bytes
            .chunks(size)
            .try_for_each(|piece| self.send_raw(piece))
    }

    /// Sends a frame.
    pub fn send(&mut self, frame: &ClientFrame) -> io::Result<()> {
        self.send_raw(&frame.encode())
    }

    /// Shuts down the write half of the connection.
    pub fn finish(&mut self) -> io::Result<()> {
        self.stream.shutdown(Shutdown::Write)
    }

    /// Returns the next frame, or `None` at EOF. Waits for up to [`TIMEOUT`].
    ///
    /// # Errors
    /// Fails with [`ErrorKind::TimedOut`], with [`ErrorKind::UnexpectedEof`] on a truncated frame,
    /// or with another I/O error.
    pub fn read_frame(&mut self) -> io::Result<Option<ServerFrame>> {
        self.read_frame_within(TIMEOUT)
    }

    /// Like [`Self::read_frame`], with a custom timeout.
    pub fn read_frame_within(&mut self, time: Duration) -> io::Result<Option<ServerFrame>> {
        let deadline = Instant::now() + time;
        loop {
            if let Some((frame, length)) = parse(&self.received[self.read..]) {
                self.read += length;
                return Ok(Some(frame));
            }
            self.received.drain(..self.read);
            self.read = 0;
            if !self.receive(deadline)? {
                if self.received.is_empty() {
                    return Ok(None);
                }
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
    }

    /// Expects a Close frame followed by EOF, without replying. Returns the close code.
    ///
    /// # Errors
    /// The error describes what arrived instead.
    pub fn read_close(&mut self) -> io::Result<Option<u16>> {
        let code = self.read_close_frame()?;
        self.read_end()?;
        Ok(code)
    }

    /// Expects a Close frame, and returns its code.
    ///
    /// # Errors
    /// The error describes what arrived instead.
    pub fn read_close_frame(&mut self) -> io::Result<Option<u16>> {
        match self.read_frame()? {
            Some(frame) if frame.opcode == CLOSE => Ok(frame.close_code()),
            Some(frame) => Err(other(&format!("expected a close, got a {frame:?}"))),
            None => Err(other("the connection ended without a close")),
        }
    }

    /// Expects EOF with no further frames. A reset also counts, because a server causes one by
    /// closing a socket that has unread data.
    ///
    /// # Errors
    /// The error describes what arrived instead.
    pub fn read_end(&mut self) -> io::Result<()> {
        match self.read_frame() {
            Ok(None) => Ok(()),
            Ok(Some(frame)) => Err(other(&format!("expected the end, got a {frame:?}"))),
            Err(error) if error.kind() == ErrorKind::ConnectionReset => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Reads more bytes into the buffer. Returns `false` at EOF.
    fn receive(&mut self, deadline: Instant) -> io::Result<bool> {
        let mut buffer = [0; 8192];
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Err(ErrorKind::TimedOut.into());
            }
            self.stream.set_read_timeout(Some(remaining))?;
            match self.stream.read(&mut buffer) {
                Ok(0) => return Ok(false),
                Ok(length) => {
                    self.received.extend_from_slice(&buffer[..length]);
                    return Ok(true);
                }
                // On Unix, a read timeout surfaces as `WouldBlock`. The loop rechecks the deadline.
                Err(error) if is_timeout(&error) => {}
                Err(error) => return Err(error),
            }
        }
    }
}

/// Parses the first frame in `bytes`, if it is complete, and returns it with its encoded size.
pub(crate) fn parse(bytes: &[u8]) -> Option<(ServerFrame, usize)> {
    let (&[first, second], rest) = bytes.split_first_chunk::<2>()?;
    let (length, rest) = match second & 0x7f {
        126 => {
            let (length, rest) = rest.split_first_chunk()?;
            (usize::from(u16::from_be_bytes(*length)), rest)
        }
        127 => {
            let (length, rest) = rest.split_first_chunk()?;
            let length = usize::try_from(u64::from_be_bytes(*length));
            (length.expect("a server's frame fits into memory"), rest)
        }
        short => (usize::from(short), rest),
    };
    let masked = second & 0x80 != 0;
    let rest = if masked { rest.get(4..)? } else { rest };
    let payload = rest.get(..length)?.to_vec();
    let frame = ServerFrame {
        fin: first & 0x80 != 0,
        rsv: (first >> 4) & 7,
        opcode: first & 0xf,
        masked,
        payload,
    };
    Some((frame, bytes.len() - rest.len() + length))
}

fn other(what: &str) -> io::Error {
    io::Error::other(what.to_owned())
}

//! A raw WebSocket client over a blocking socket, for tests that violate the protocol.
//!
//! The client checks nothing that it sends. Of the received bytes, it checks only that they are frames.

// Every test program compiles this module and uses a part of it.
#![allow(dead_code)]

use std::fmt;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

pub const CONTINUATION: u8 = 0x0;
pub const TEXT: u8 = 0x1;
pub const BINARY: u8 = 0x2;
pub const CLOSE: u8 = 0x8;
pub const PING: u8 = 0x9;
pub const PONG: u8 = 0xa;

/// Deadline for any answer of a server. A debug build on a busy machine needs long to echo megabytes.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// The example key of RFC 6455, section 1.3, and the matching answer.
const KEY: &str = "dGhlIHNhbXBsZSBub25jZQ==";
const ACCEPT: &str = "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=";

/// A frame to the server. By default it is final and masked, and has the shortest form of its length.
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

/// The length in a frame's header.
#[derive(Debug, Clone, Copy)]
pub enum LengthForm {
    /// The length of the payload, in the shortest form.
    Shortest,
    /// This number in 7 bits, even if it is wrong.
    Bits7(u8),
    /// This number in 16 bits, even if it is wrong.
    Bits16(u16),
    /// This number in 64 bits, even if it is wrong.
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

    /// The last frame of a fragmented message. [`Self::more`] makes it a frame in the middle.
    pub fn continuation(payload: impl AsRef<[u8]>) -> Self {
        Self::new(CONTINUATION, payload)
    }

    pub fn close(code: u16, reason: impl AsRef<[u8]>) -> Self {
        Self::new(CLOSE, [&code.to_be_bytes()[..], reason.as_ref()].concat())
    }

    /// Marks the frame as not the last one of its message.
    pub fn more(mut self) -> Self {
        self.fin = false;
        self
    }

    pub fn rsv(mut self, rsv: u8) -> Self {
        self.rsv = rsv;
        self
    }

    pub fn length(mut self, length: LengthForm) -> Self {
        self.length = length;
        self
    }

    pub fn mask(mut self, mask: Option<[u8; 4]>) -> Self {
        self.mask = mask;
        self
    }

    /// Returns the frame as bytes.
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
        bytes.extend(&mask[..if self.mask.is_some() { 4 } else { 0 }]);
        bytes.extend(
            self.payload
                .iter()
                .zip(mask.iter().cycle())
                .map(|(byte, key)| byte ^ key),
        );
        bytes
    }
}

/// A frame from the server.
#[derive(Clone, PartialEq, Eq)]
pub struct ServerFrame {
    pub fin: bool,
    pub rsv: u8,
    pub opcode: u8,
    /// Must be `false` in frames of a server.
    pub masked: bool,
    /// The payload as received, not unmasked.
    pub payload: Vec<u8>,
}

impl ServerFrame {
    /// Returns the code of a Close, if any.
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

/// A connection after a successful handshake.
#[derive(Debug)]
pub struct RawWs {
    stream: TcpStream,
    /// Received bytes. `received[read..]` has not been read as frames yet.
    received: Vec<u8>,
    read: usize,
    /// Status line and headers of the server's response.
    pub response_head: String,
}

impl RawWs {
    /// Connects to `host:port` and requests `path`, which includes the query.
    ///
    /// # Errors
    /// An error of the socket, or a text with the status line if the response is not a valid 101.
    pub fn connect(address: &str, path: &str) -> io::Result<Self> {
        Self::connect_with(address, path, &[])
    }

    /// Like [`Self::connect`], with additional headers.
    ///
    /// # Errors
    /// See [`Self::connect`].
    pub fn connect_with(address: &str, path: &str, fields: &[(&str, &str)]) -> io::Result<Self> {
        let to = address
            .to_socket_addrs()?
            .next()
            .ok_or_else(|| other("the address does not resolve"))?;
        let stream = TcpStream::connect_timeout(&to, PATIENCE)?;
        stream.set_nodelay(true)?;
        stream.set_write_timeout(Some(PATIENCE))?;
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
        for (name, value) in fields {
            request.extend([name, ": ", value, "\r\n"]);
        }
        request.push_str("\r\n");
        client.send_raw(request.as_bytes())?;
        client.read_response_head()?;
        Ok(client)
    }

    fn read_response_head(&mut self) -> io::Result<()> {
        let deadline = Instant::now() + PATIENCE;
        let end = loop {
            if let Some(at) = self
                .received
                .windows(4)
                .position(|four| four == b"\r\n\r\n")
            {
                break at + 4;
            }
            if !self.receive(deadline)? {
                return Err(other("the connection ended inside the handshake"));
            }
        };
        self.read = end;
        self.response_head = String::from_utf8_lossy(&self.received[..end]).into_owned();
        let status = self.response_head.lines().next().unwrap_or_default();
        if !status.starts_with("HTTP/1.1 101 ") {
            return Err(other(&format!("the handshake was answered {status:?}")));
        }
        if self.response_field("sec-websocket-accept") != Some(ACCEPT) {
            return Err(other("Sec-WebSocket-Accept is missing or wrong"));
        }
        Ok(())
    }

    /// Returns a header of the response.
    pub fn response_field(&self, name: &str) -> Option<&str> {
        self.response_head.lines().find_map(|line| {
            let (field, value) = line.split_once(':')?;
            field
                .eq_ignore_ascii_case(name)
                .then_some(value.trim_matches([' ', '\t']))
        })
    }

    /// Sends these bytes.
    ///
    /// # Errors
    /// An error of the socket: [`ErrorKind::BrokenPipe`] or [`ErrorKind::ConnectionReset`] if the server has closed.
    pub fn send_raw(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes)
    }

    /// Sends bytes in writes of `size`. TCP usually sends each write as a packet.
    ///
    /// # Errors
    /// See [`Self::send_raw`].
    pub fn send_chopped(&mut self, bytes: &[u8], size: usize) -> io::Result<()> {
        bytes
            .chunks(size)
            .try_for_each(|piece| self.send_raw(piece))
    }

    /// Sends a frame.
    ///
    /// # Errors
    /// See [`Self::send_raw`].
    pub fn send(&mut self, frame: &ClientFrame) -> io::Result<()> {
        self.send_raw(&frame.encode())
    }

    /// Closes the sending half of the connection.
    ///
    /// # Errors
    /// An error of the socket.
    pub fn finish(&mut self) -> io::Result<()> {
        self.stream.shutdown(Shutdown::Write)
    }

    /// Returns the server's next frame, or `None` at the end of the connection. Waits up to [`PATIENCE`].
    ///
    /// # Errors
    /// [`ErrorKind::TimedOut`], [`ErrorKind::UnexpectedEof`] inside a frame, or another error of the socket.
    pub fn read_frame(&mut self) -> io::Result<Option<ServerFrame>> {
        self.read_frame_within(PATIENCE)
    }

    /// Like [`Self::read_frame`], with another deadline.
    ///
    /// # Errors
    /// See [`Self::read_frame`].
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

    /// Reads a Close, which must be the next frame, and returns its code. Does not answer, and waits for the end of the
    /// connection.
    ///
    /// # Errors
    /// A text that names what came instead.
    pub fn read_close(&mut self) -> io::Result<Option<u16>> {
        let code = self.read_close_frame()?;
        self.read_end()?;
        Ok(code)
    }

    /// Reads a Close, which must be the next frame, and returns its code.
    ///
    /// # Errors
    /// A text that names what came instead.
    pub fn read_close_frame(&mut self) -> io::Result<Option<u16>> {
        match self.read_frame()? {
            Some(frame) if frame.opcode == CLOSE => Ok(frame.close_code()),
            Some(frame) => Err(other(&format!("expected a close, got a {frame:?}"))),
            None => Err(other("the connection ended without a close")),
        }
    }

    /// Waits for the end of the connection. No frame may come before. A reset also counts as the end, because a server
    /// causes one if it closes before it has read all bytes.
    ///
    /// # Errors
    /// A text that names what came instead.
    pub fn read_end(&mut self) -> io::Result<()> {
        match self.read_frame() {
            Ok(None) => Ok(()),
            Ok(Some(frame)) => Err(other(&format!("expected the end, got a {frame:?}"))),
            Err(error) if error.kind() == ErrorKind::ConnectionReset => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Receives more bytes. Returns `false` at the end of the connection.
    fn receive(&mut self, deadline: Instant) -> io::Result<bool> {
        let mut buffer = [0; 8192];
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(ErrorKind::TimedOut.into());
            }
            self.stream.set_read_timeout(Some(left))?;
            match self.stream.read(&mut buffer) {
                Ok(0) => return Ok(false),
                Ok(length) => {
                    self.received.extend_from_slice(&buffer[..length]);
                    return Ok(true);
                }
                // On Unix, a read that times out returns `WouldBlock`. The loop then checks the deadline.
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted
                    ) => {}
                Err(error) => return Err(error),
            }
        }
    }
}

/// Parses the first frame of `bytes`, if it is complete. Also returns its length in bytes.
fn parse(bytes: &[u8]) -> Option<(ServerFrame, usize)> {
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

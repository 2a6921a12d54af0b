//! An in-memory socket between a client and a node. It forwards the client's bytes and parses the
//! node's output.

use std::io::BufRead as _;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use ringpost_testkit::frames::{self, Frame};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf, duplex, join};

/// How many bytes a node can write before its client reads. This approximates the kernel buffers on
/// both ends.
const BUFFER_BYTES: usize = 128 * 1024;

/// An item that a client received from a node.
#[derive(Debug)]
pub enum Received {
    /// The WebSocket handshake succeeded.
    Upgrade,
    /// The handshake was redirected to this URL.
    Redirect(String),
    /// The handshake was rejected.
    Rejection {
        status: u16,
        retry_after: Option<Duration>,
    },
    Text(String),
    Ping,
    Close(u16),
    /// The connection was closed, or could not be established.
    End,
}

/// The simulation's end of a connection.
pub struct Socket {
    to_node: DuplexStream,
    from_node: DuplexStream,
    /// Bytes of an incomplete response or frame.
    unparsed: Vec<u8>,
    is_upgraded: bool,
}

/// Builds a WebSocket upgrade request, with `token` in the `Authorization` header.
pub fn handshake(host: &str, path: &str, token: Option<&str>) -> Vec<u8> {
    let authorization = token.map(|token| format!("Authorization: Bearer {token}\r\n"));
    let head = format!(
        "GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n{}\r\n",
        authorization.unwrap_or_default()
    );
    head.into_bytes()
}

impl Socket {
    /// Creates a connection, and returns the simulation's end and the node's end.
    pub fn pair() -> (Self, impl AsyncRead + AsyncWrite + Send + Unpin + 'static) {
        // This direction needs no limit, because clients bound their own requests in flight.
        let (to_node, input) = duplex(usize::MAX);
        let (from_node, output) = duplex(BUFFER_BYTES);
        let socket = Self {
            to_node,
            from_node,
            unparsed: Vec::new(),
            is_upgraded: false,
        };
        (socket, join(input, output))
    }

    /// Writes bytes to the node. They are discarded if the node has closed the connection.
    pub fn write(&mut self, bytes: &[u8]) {
        let _ = Pin::new(&mut self.to_node).poll_write(&mut no_waker(), bytes);
    }

    /// Returns every complete item that the node has written. Once the connection is closed, this
    /// and all later calls end with [`Received::End`].
    pub fn read(&mut self) -> Vec<Received> {
        let has_ended = self.fill();
        let mut received: Vec<_> = std::iter::from_fn(|| self.parse()).collect();
        received.extend(has_ended.then_some(Received::End));
        received
    }

    /// Appends the node's output to `unparsed`. Returns whether the node has closed the connection.
    fn fill(&mut self) -> bool {
        let mut space = [std::mem::MaybeUninit::uninit(); 16 * 1024];
        loop {
            let mut buffer = ReadBuf::uninit(&mut space);
            match Pin::new(&mut self.from_node).poll_read(&mut no_waker(), &mut buffer) {
                Poll::Pending => return false,
                Poll::Ready(_) if buffer.filled().is_empty() => return true,
                Poll::Ready(_) => self.unparsed.extend_from_slice(buffer.filled()),
            }
        }
    }

    fn parse(&mut self) -> Option<Received> {
        if !self.is_upgraded {
            return self.parse_response();
        }
        let Frame {
            opcode, payload, ..
        } = frames::decode(&mut self.unparsed)?;
        Some(match opcode {
            frames::TEXT => Received::Text(String::from_utf8(payload).expect("a text is UTF-8")),
            frames::PING => Received::Ping,
            frames::CLOSE => {
                let code = payload.first_chunk().copied();
                Received::Close(code.map_or(1005, u16::from_be_bytes))
            }
            _ => panic!("unexpected frame with opcode {opcode}"),
        })
    }

    fn parse_response(&mut self) -> Option<Received> {
        let head_bytes = memchr::memmem::find(&self.unparsed, b"\r\n\r\n")? + 4;
        let head: Vec<String> = self.unparsed[..head_bytes]
            .lines()
            .map_while(Result::ok)
            .collect();
        let number_in = |name: &str| {
            let value = head.iter().find_map(|line| line.strip_prefix(name))?;
            value.split(' ').next()?.parse::<u16>().ok()
        };
        let status = number_in("HTTP/1.1 ").expect("a status line");
        let end = head_bytes + usize::from(number_in("content-length: ").unwrap_or(0));
        let body: Value =
            serde_json::from_slice(self.unparsed.get(head_bytes..end)?).unwrap_or_default();
        self.unparsed.drain(..end);
        self.is_upgraded = status == 101;
        Some(match status {
            101 => Received::Upgrade,
            307 => Received::Redirect(body["url"].as_str().expect("a URL").to_owned()),
            _ => Received::Rejection {
                status,
                retry_after: number_in("retry-after: ")
                    .map(|seconds| Duration::from_secs(seconds.into())),
            },
        })
    }
}

/// The simulation polls every socket after running a node's tasks, so it needs no wakeups.
fn no_waker() -> Context<'static> {
    Context::from_waker(Waker::noop())
}

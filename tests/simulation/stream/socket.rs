//! The socket of a client at its node, in memory. It takes the bytes of the client, and parses those of the node.

use std::io::BufRead as _;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use ringpost_testkit::frames::{self, Frame};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf, duplex, join};

/// Bytes that a node can write before its client reads: about what the kernels of both would hold.
const BUFFER_BYTES: usize = 128 * 1024;

/// What a node has sent to a client.
#[derive(Debug)]
pub enum Received {
    /// The handshake has succeeded.
    Upgrade,
    /// The handshake was answered with this URL.
    Redirect(String),
    /// The handshake was refused.
    Rejection {
        status: u16,
        retry_after: Option<Duration>,
    },
    Text(String),
    Ping,
    Close(u16),
    /// The connection has ended, or could not be made.
    End,
}

/// The simulation's end of a connection.
pub struct Socket {
    to_node: DuplexStream,
    from_node: DuplexStream,
    /// The beginning of a response or a frame.
    unparsed: Vec<u8>,
    is_upgraded: bool,
}

/// Returns the handshake of a WebSocket. `token` goes into the header `Authorization`.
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
    /// Returns this end, and the node's.
    pub fn pair() -> (Self, impl AsyncRead + AsyncWrite + Send + Unpin + 'static) {
        // The windows of the clients bound what they write.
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

    /// Gives bytes to the node. They are lost if it has closed the connection.
    pub fn write(&mut self, bytes: &[u8]) {
        let _ = Pin::new(&mut self.to_node).poll_write(&mut no_waker(), bytes);
    }

    /// Returns all that the node has written and is complete. [`Received::End`] comes last, and again in each further call.
    pub fn read(&mut self) -> Vec<Received> {
        let has_ended = self.fill();
        let mut received: Vec<_> = std::iter::from_fn(|| self.parse()).collect();
        received.extend(has_ended.then_some(Received::End));
        received
    }

    /// Moves the node's bytes to `unparsed`. Returns whether the node has ended the connection.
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
            _ => panic!("no client has asked for a frame with the opcode {opcode}"),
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

/// The simulation looks at each socket whenever the node's tasks have run, so nothing needs to wake it.
fn no_waker() -> Context<'static> {
    Context::from_waker(Waker::noop())
}

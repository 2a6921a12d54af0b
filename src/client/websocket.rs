//! The read and write halves of a client WebSocket.
//!
//! fastwebsockets parses, validates, masks and writes frames. Fragmented messages are reassembled
//! here, because the library's collector does not limit the message size.
//!
//! Neither half is cancel safe: dropping a future partway through a frame corrupts the stream.

use std::convert::Infallible;
use std::future::ready;

use bytes::Bytes;
use fastwebsockets::{
    Frame, OpCode, Role, WebSocketError, WebSocketRead, WebSocketWrite, after_handshake_split,
};
use ringpost_common::error::{CloseCode, close_code_is_valid};
use tokio::io::{AsyncRead, AsyncWrite, BufWriter};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::watch;

/// The maximum number of frames in one message.
const FRAGMENTS_MAX: usize = 4096;
/// The maximum payload of a control frame (RFC 6455, section 5.5). Control frames up to this size
/// are accepted even if the message size limit is lower.
const CONTROL_BYTES_MAX: usize = 125;
/// The maximum frame size, regardless of the message size limit. fastwebsockets allocates a frame's
/// memory as soon as it has read the header.
const FRAME_BYTES_MAX: usize = 1 << 30;

/// Wraps an upgraded connection in a reader and a writer. The reader rejects messages larger than
/// `message_bytes_max`.
pub(super) fn reader_and_writer<R: AsyncRead + Unpin, W: AsyncWrite + Unpin>(
    read: R,
    write: W,
    message_bytes_max: usize,
) -> (Reader<R>, Writer<W>) {
    let (mut frames, writer) = after_handshake_split(read, BufWriter::new(write), Role::Client);
    frames.set_auto_pong(false);
    // The library's close handling would reject 1014, which is a registered code.
    frames.set_auto_close(false);
    let reader = Reader {
        frames,
        message_bytes_max,
        partial: None,
    };
    (reader, Writer(writer))
}

/// A message or control frame received from a node.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Received {
    Text(String),
    /// The caller must respond with a pong that has the same payload.
    Ping(Bytes),
    /// The final frame. The caller must respond with the same code.
    Close {
        code: Option<u16>,
        reason: String,
    },
}

/// A fatal error while reading from a connection.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReadError {
    #[error("closed without a Close frame")]
    Ended,
    #[error(transparent)]
    Io(std::io::Error),
    #[error("WebSocket protocol violation: message too large")]
    TooLarge,
    #[error("WebSocket protocol violation: servers must not mask frames")]
    Masked,
    #[error("WebSocket protocol violation: control frame over 125 bytes")]
    LongControl,
    #[error("WebSocket protocol violation: reserved opcode")]
    ReservedOpcode,
    #[error("WebSocket protocol violation: {0}")]
    Protocol(WebSocketError),
}

impl ReadError {
    /// Returns the close code to send if the error is a protocol violation.
    pub fn close_code(&self) -> Option<CloseCode> {
        match self {
            Self::Ended | Self::Io(_) => None,
            Self::TooLarge => Some(CloseCode::TooBig),
            Self::Protocol(WebSocketError::InvalidUTF8) => Some(CloseCode::InvalidUtf8),
            Self::Masked | Self::LongControl | Self::ReservedOpcode | Self::Protocol(_) => {
                Some(CloseCode::Protocol)
            }
        }
    }
}

impl From<WebSocketError> for ReadError {
    fn from(error: WebSocketError) -> Self {
        match error {
            WebSocketError::UnexpectedEOF => Self::Ended,
            WebSocketError::IoError(error) => Self::Io(error),
            WebSocketError::FrameTooLarge => Self::TooLarge,
            WebSocketError::InvalidValue => Self::ReservedOpcode,
            error => Self::Protocol(error),
        }
    }
}

/// Reads frames and reassembles them into messages.
pub(super) struct Reader<R> {
    frames: WebSocketRead<R>,
    message_bytes_max: usize,
    /// The partially received message, if any. Control frames may arrive between its fragments.
    partial: Option<Fragments>,
}

struct Fragments {
    is_text: bool,
    count: usize,
    bytes: Vec<u8>,
}

impl<R: AsyncRead + Unpin> Reader<R> {
    /// Returns the next text message, ping or Close frame. Skips pongs, as well as binary messages,
    /// which this subprotocol does not use.
    pub async fn next(&mut self) -> Result<Received, ReadError> {
        // Never called, because automatic replies are disabled. The caller responds to pings and
        // Close frames through the writer.
        let mut no_reply = |_| ready(Ok::<(), Infallible>(()));
        loop {
            let received_bytes = self
                .partial
                .as_ref()
                .map_or(0, |message| message.bytes.len());
            let bytes_max =
                (self.message_bytes_max - received_bytes).clamp(CONTROL_BYTES_MAX, FRAME_BYTES_MAX);
            // The library's limit is exclusive.
            self.frames.set_max_message_size(bytes_max + 1);
            let mut frame = self.frames.read_frame(&mut no_reply).await?;
            if is_masked(&mut frame) {
                return Err(ReadError::Masked);
            }
            let mut message = match (frame.opcode, &self.partial) {
                (OpCode::Ping, _) => {
                    return Ok(Received::Ping(Bytes::copy_from_slice(&frame.payload)));
                }
                (OpCode::Pong | OpCode::Close, _) if frame.payload.len() > CONTROL_BYTES_MAX => {
                    return Err(ReadError::LongControl);
                }
                (OpCode::Pong, _) => continue,
                (OpCode::Close, _) => return Ok(parse_close(&frame.payload)?),
                (OpCode::Continuation, _) => self
                    .partial
                    .take()
                    .ok_or(WebSocketError::InvalidContinuationFrame)?,
                (OpCode::Text | OpCode::Binary, Some(_)) => {
                    return Err(WebSocketError::InvalidFragment.into());
                }
                (OpCode::Text | OpCode::Binary, None) => Fragments {
                    is_text: frame.opcode == OpCode::Text,
                    count: 0,
                    bytes: Vec::new(),
                },
            };
            message.count += 1;
            let size = message.bytes.len() + frame.payload.len();
            if size > self.message_bytes_max || message.count > FRAGMENTS_MAX {
                return Err(ReadError::TooLarge);
            }
            message.bytes.extend_from_slice(&frame.payload);
            if !frame.fin {
                self.partial = Some(message);
            } else if message.is_text {
                let text = String::from_utf8(message.bytes);
                return Ok(Received::Text(
                    text.map_err(|_| WebSocketError::InvalidUTF8)?,
                ));
            }
        }
    }
}

/// Returns `true` if the frame has a masking key. The library accepts masked frames from a server,
/// and exposes the mask bit only through the formatted header.
fn is_masked(frame: &mut Frame<'_>) -> bool {
    let mut head = [0; 14];
    frame.fmt_head(&mut head);
    head[1] & 0x80 != 0
}

/// Parses and validates the payload of a Close frame.
fn parse_close(payload: &[u8]) -> Result<Received, WebSocketError> {
    let (code, reason) = match payload {
        [] => (None, payload),
        [_] => return Err(WebSocketError::InvalidCloseFrame),
        [high, low, reason @ ..] => (Some(u16::from_be_bytes([*high, *low])), reason),
    };
    if !code.is_none_or(close_code_is_valid) {
        return Err(WebSocketError::InvalidCloseCode);
    }
    let reason = String::from_utf8(reason.to_vec()).map_err(|_| WebSocketError::InvalidUTF8)?;
    Ok(Received::Close { code, reason })
}

/// Writes frames, batching those that are already queued into one system call.
pub(super) struct Writer<W>(WebSocketWrite<BufWriter<W>>);

impl<W: AsyncWrite + Unpin> Writer<W> {
    /// Writes text messages and pongs until either channel closes. Stops at a frame boundary, so
    /// that a Close frame can follow.
    pub async fn run(
        mut self,
        texts: &mut UnboundedReceiver<Bytes>,
        mut pings: watch::Receiver<Bytes>,
    ) -> Result<Self, WebSocketError> {
        loop {
            let first = tokio::select! {
                text = texts.recv() => text.map(text_frame),
                // If pings arrive faster than we can write, respond only to the latest.
                ping = pings.changed() => {
                    ping.ok().map(|()| Frame::pong(pings.borrow_and_update().to_vec().into()))
                }
            };
            let Some(first) = first else { return Ok(self) };
            self.0.write_frame(first).await?;
            // Limit the batch to messages that are already queued, so that a steady stream of them
            // cannot starve pongs.
            for _ in 0..texts.len() {
                let Ok(text) = texts.try_recv() else { break };
                self.0.write_frame(text_frame(text)).await?;
            }
            self.0.flush().await?;
        }
    }

    /// Sends a Close frame.
    pub async fn close(mut self, code: Option<u16>) -> Result<(), WebSocketError> {
        let empty = || Frame::close_raw(Vec::new().into());
        self.0
            .write_frame(code.map_or_else(empty, |code| Frame::close(code, b"")))
            .await?;
        self.0.flush().await
    }
}

fn text_frame(text: Bytes) -> Frame<'static> {
    Frame::text(Vec::from(text).into())
}

#[cfg(test)]
mod tests {
    use tokio::io::sink;
    use tokio::sync::mpsc::unbounded_channel;

    use super::*;

    /// Reads with a 4-byte message limit until the first error. Returns the messages and the
    /// error's close code.
    async fn read(bytes: &[u8]) -> (Vec<Received>, Option<CloseCode>) {
        let (mut reader, _) = reader_and_writer(bytes, sink(), 4);
        let mut all = Vec::new();
        loop {
            match reader.next().await {
                Ok(received) => all.push(received),
                Err(error) => return (all, error.close_code()),
            }
        }
    }

    #[tokio::test]
    async fn reassembles_fragments_around_control_frames() {
        // The text is fragmented mid-character, and the ping exceeds the message size limit.
        let bytes = b"\x01\x02a\xc3\x89\x05hello\x8a\x00\x80\x02\xa4b\x82\x01x\x88\x05\x03\xe9bye";
        let close = Received::Close {
            code: Some(1001),
            reason: "bye".into(),
        };
        let expected = vec![
            Received::Ping("hello".into()),
            Received::Text("aäb".into()),
            close,
        ];
        assert_eq!(read(bytes).await, (expected, None));
    }

    #[tokio::test]
    async fn accepts_any_registered_close_code_or_none() {
        for (bytes, code) in [(&b"\x88\x02\x03\xf6"[..], Some(1014)), (b"\x88\x00", None)] {
            let reason = String::new();
            assert_eq!(read(bytes).await.0, [Received::Close { code, reason }]);
        }
    }

    #[tokio::test]
    async fn rejects_control_frames_over_125_bytes() {
        for first in [0x88, 0x89, 0x8a] {
            let bytes = [&[first, 126, 0, 126, 0x03, 0xe8][..], &[b'a'; 124]].concat();
            let (mut reader, _) = reader_and_writer(&bytes[..], sink(), 1000);
            let error = reader.next().await.unwrap_err();
            assert_eq!(error.close_code(), Some(CloseCode::Protocol), "{first}");
        }
    }

    #[tokio::test]
    async fn maps_protocol_violations_to_close_codes() {
        let endless = [&b"\x01\x00"[..], &[0; 2 * FRAGMENTS_MAX]].concat();
        for (bytes, code) in [
            (&b"\x81\x0512345"[..], CloseCode::TooBig),
            (b"\x81\x7e\xff\xff", CloseCode::TooBig),
            (b"\x01\x03123\x80\x0245", CloseCode::TooBig),
            (&endless, CloseCode::TooBig),
            (b"\x81\x01\xff", CloseCode::InvalidUtf8),
            (b"\x01\x01a\x80\x01\xc3", CloseCode::InvalidUtf8),
            (b"\x80\x01a", CloseCode::Protocol),
            (b"\x01\x01a\x81\x01b", CloseCode::Protocol),
            (b"\x81\x81\0\0\0\0a", CloseCode::Protocol),
            (b"\x88\x01\x03", CloseCode::Protocol),
            (b"\x88\x03\x03\xe8\xff", CloseCode::InvalidUtf8),
            (b"\xc1\x01a", CloseCode::Protocol),
            (b"\x88\x02\x03\xed", CloseCode::Protocol),
        ] {
            assert_eq!(read(bytes).await, (Vec::new(), Some(code)), "{bytes:?}");
        }
    }

    #[tokio::test]
    async fn writes_queued_messages_masked_before_the_close_frame() {
        let mut written = Vec::new();
        let (_, writer) = reader_and_writer(&b""[..], &mut written, 4);
        let (queue, mut texts) = unbounded_channel();
        let (_ping_tx, ping_rx) = watch::channel(Bytes::new());
        for text in ["a", "bc"] {
            queue.send(Bytes::from(text)).unwrap();
        }
        drop(queue);
        let writer = writer.run(&mut texts, ping_rx).await.unwrap();
        writer.close(Some(1000)).await.unwrap();

        let mut rest = &mut written[..];
        for (first, payload) in [(0x81, &b"a"[..]), (0x81, b"bc"), (0x88, b"\x03\xe8")] {
            let frame = rest.split_off_mut(..6 + payload.len()).unwrap();
            let (head, masked) = frame.split_at_mut(6);
            fastwebsockets::unmask(masked, head[2..].try_into().unwrap());
            assert_eq!(
                (head[0], usize::from(head[1] ^ 0x80), &*masked),
                (first, payload.len(), payload)
            );
        }
        assert!(rest.is_empty());
    }
}

//! The reader and the writer of a client's WebSocket, built on fastwebsockets.
//!
//! The library parses, checks, masks and writes frames. Fragments are joined here, because its collector has no limit for
//! the size of a message. Neither half is cancel-safe: after a call was dropped, the start of the next frame is lost.

use std::convert::Infallible;
use std::future::ready;

use bytes::Bytes;
use fastwebsockets::{
    Frame, OpCode, Role, WebSocketError, WebSocketRead, WebSocketWrite, after_handshake_split,
};
use ringpost_base::error::{CloseCode, close_code_is_valid};
use tokio::io::{AsyncRead, AsyncWrite, BufWriter};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::watch;

/// Maximum number of frames in a message.
const FRAGMENTS_MAX: usize = 4096;
/// Longest payload of a control frame (RFC 6455, 5.5). Such a frame is accepted even if the limit for messages is lower.
const CONTROL_BYTES_MAX: usize = 125;
/// Longest frame, even if the limit for messages is higher: fastwebsockets reserves the memory as soon as it has read the header.
const FRAME_BYTES_MAX: usize = 1 << 30;

/// Returns the reader and the writer of a WebSocket whose handshake is done. A
/// received message may have `message_bytes_max` bytes.
pub(super) fn reader_and_writer<R: AsyncRead + Unpin, W: AsyncWrite + Unpin>(
    read: R,
    write: W,
    message_bytes_max: usize,
) -> (Reader<R>, Writer<W>) {
    let (mut frames, writer) = after_handshake_split(read, BufWriter::new(write), Role::Client);
    frames.set_auto_pong(false);
    // The library would refuse the registered code 1014.
    frames.set_auto_close(false);
    let reader = Reader {
        frames,
        message_bytes_max,
        unfinished: None,
    };
    (reader, Writer(writer))
}

/// What a node has sent.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Received {
    Text(String),
    /// To be answered by a pong with the same payload.
    Ping(Bytes),
    /// The last frame. It is to be answered with the same code.
    Close {
        code: Option<u16>,
        reason: String,
    },
}

/// Why nothing more can be read from a connection.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReadError {
    #[error("it ended without a Close")]
    Ended,
    #[error(transparent)]
    Io(std::io::Error),
    #[error("it broke the WebSocket protocol: message too large")]
    TooLarge,
    #[error("it broke the WebSocket protocol: servers must not mask frames")]
    Masked,
    #[error("it broke the WebSocket protocol: control frame over 125 bytes")]
    LongControl,
    #[error("it broke the WebSocket protocol: reserved opcode")]
    ReservedOpcode,
    #[error("it broke the WebSocket protocol: {0}")]
    Protocol(WebSocketError),
}

impl ReadError {
    /// Returns the close code to send if the node has broken the protocol.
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

/// Reads whole messages.
pub(super) struct Reader<R> {
    frames: WebSocketRead<R>,
    message_bytes_max: usize,
    /// The fragments of the message that is being received. Control frames may arrive between them.
    unfinished: Option<Fragments>,
}

struct Fragments {
    is_text: bool,
    count: usize,
    bytes: Vec<u8>,
}

impl<R: AsyncRead + Unpin> Reader<R> {
    /// Returns the next text, ping or Close. Skips pongs, and binary messages, which this subprotocol does not have.
    pub async fn next(&mut self) -> Result<Received, ReadError> {
        // Never called: only the writer may write, so the caller answers pings and the Close.
        let mut no_answer = |_| ready(Ok::<(), Infallible>(()));
        loop {
            let so_far = self
                .unfinished
                .as_ref()
                .map_or(0, |message| message.bytes.len());
            let bytes_max =
                (self.message_bytes_max - so_far).clamp(CONTROL_BYTES_MAX, FRAME_BYTES_MAX);
            // The library refuses a frame of exactly this size, too.
            self.frames.set_max_message_size(bytes_max + 1);
            let mut frame = self.frames.read_frame(&mut no_answer).await?;
            if is_masked(&mut frame) {
                return Err(ReadError::Masked);
            }
            let mut message = match (frame.opcode, &self.unfinished) {
                (OpCode::Ping, _) => {
                    return Ok(Received::Ping(Bytes::copy_from_slice(&frame.payload)));
                }
                (OpCode::Pong | OpCode::Close, _) if frame.payload.len() > CONTROL_BYTES_MAX => {
                    return Err(ReadError::LongControl);
                }
                (OpCode::Pong, _) => continue,
                (OpCode::Close, _) => return Ok(close(&frame.payload)?),
                (OpCode::Continuation, _) => self
                    .unfinished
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
                self.unfinished = Some(message);
            } else if message.is_text {
                let text = String::from_utf8(message.bytes);
                return Ok(Received::Text(
                    text.map_err(|_| WebSocketError::InvalidUTF8)?,
                ));
            }
        }
    }
}

/// Returns whether a frame has a masking key. The library accepts one from a server, and shows it only in the header.
fn is_masked(frame: &mut Frame<'_>) -> bool {
    let mut head = [0; 14];
    frame.fmt_head(&mut head);
    head[1] & 0x80 != 0
}

/// Checks and reads the payload of a Close.
fn close(payload: &[u8]) -> Result<Received, WebSocketError> {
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

/// Writes frames. Frames that are queued at the same time share one system call.
pub(super) struct Writer<W>(WebSocketWrite<BufWriter<W>>);

impl<W: AsyncWrite + Unpin> Writer<W> {
    /// Writes texts and answers pings, until either channel is closed. Ends between two frames, so that a Close can follow.
    pub async fn run(
        mut self,
        texts: &mut UnboundedReceiver<Bytes>,
        mut pings: watch::Receiver<Bytes>,
    ) -> Result<Self, WebSocketError> {
        loop {
            let first = tokio::select! {
                text = texts.recv() => text.map(text_frame),
                // A node that pings faster than it reads gets one answer to many pings.
                ping = pings.changed() => ping.ok().map(|()| Frame::pong(pings.borrow_and_update().to_vec().into())),
            };
            let Some(first) = first else { return Ok(self) };
            self.0.write_frame(first).await?;
            // Write only the texts that are queued now, so that a steady stream of texts does not hold up a pong.
            for _ in 0..texts.len() {
                let Ok(text) = texts.try_recv() else { break };
                self.0.write_frame(text_frame(text)).await?;
            }
            self.0.flush().await?;
        }
    }

    /// Writes the last frame.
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

    /// Reads until the first error, with a limit of 4 bytes. Returns the close code of that error, too.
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
    async fn fragments_are_joined_around_control_frames() {
        // The text is cut inside a character. The ping is longer than the limit of messages.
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
    async fn a_close_may_have_any_registered_code_or_none() {
        for (bytes, code) in [(&b"\x88\x02\x03\xf6"[..], Some(1014)), (b"\x88\x00", None)] {
            let reason = String::new();
            assert_eq!(read(bytes).await.0, [Received::Close { code, reason }]);
        }
    }

    #[tokio::test]
    async fn a_control_frame_over_125_bytes_breaks_the_protocol() {
        for first in [0x88, 0x89, 0x8a] {
            let bytes = [&[first, 126, 0, 126, 0x03, 0xe8][..], &[b'a'; 124]].concat();
            let (mut reader, _) = reader_and_writer(&bytes[..], sink(), 1000);
            let error = reader.next().await.unwrap_err();
            assert_eq!(error.close_code(), Some(CloseCode::Protocol), "{first}");
        }
    }

    #[tokio::test]
    async fn each_fault_of_a_node_has_its_close_code() {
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
    async fn texts_that_wait_are_written_with_a_mask_before_the_close() {
        let mut written = Vec::new();
        let (_, writer) = reader_and_writer(&b""[..], &mut written, 4);
        let ((queue, mut texts), (_pings, pinged)) =
            (unbounded_channel(), watch::channel(Bytes::new()));
        for text in ["a", "bc"] {
            queue.send(Bytes::from(text)).unwrap();
        }
        drop(queue);
        let writer = writer.run(&mut texts, pinged).await.unwrap();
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

//! Relays an event stream once its head has been sent.
//!
//! A stream is idle for most of its life, and hyper would keep 40 KiB of buffers for its two
//! connections. So like a [tunnel](crate::tunnel), it takes both sockets over, and reads into a
//! buffer on the stack. The client's connection ends with the stream.

use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead as _, AsyncWrite as _, AsyncWriteExt as _, ReadBuf};

use crate::rules::chunks::Decoder;
use crate::socket::Socket;
use crate::tunnel::Upgraded;

/// The size of a read, which bounds what a client that reads nothing can make us keep.
const READ_BYTES: usize = 16 * 1024;

/// The side of the app, or of its node.
pub struct Source {
    pub server: Upgraded,
    pub decoder: Decoder,
}

/// The side of the client, or of the entry node.
pub struct Sink {
    pub socket: Socket,
    /// False for HTTP/1.0.
    is_chunked: bool,
    /// Bytes that the socket has not taken yet. They end at the end of a chunk.
    unsent: Bytes,
}

/// Which side has broken off a stream.
pub enum Broken {
    Client,
    Server(io::Error),
}

impl Source {
    /// Returns the next data, which may be none, or `None` at the end of the body.
    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Option<Vec<u8>>>> {
        if self.decoder == Decoder::Done {
            return Poll::Ready(Ok(None));
        }
        let already_read = std::mem::take(&mut self.server.already_read);
        let mut storage = [MaybeUninit::uninit(); READ_BYTES];
        let mut buffer = ReadBuf::uninit(&mut storage);
        let mut input = &*already_read;
        if input.is_empty() {
            ready!(Pin::new(&mut self.server.socket).poll_read(cx, &mut buffer))?;
            input = buffer.filled();
        }
        if input.is_empty() {
            let is_whole = self.decoder == Decoder::UntilClose;
            return Poll::Ready(
                is_whole
                    .then_some(None)
                    .ok_or(ErrorKind::UnexpectedEof.into()),
            );
        }
        let mut data = Vec::with_capacity(input.len());
        self.decoder
            .decode(input, &mut data)
            .map_err(io::Error::other)?;
        Poll::Ready(Ok(Some(data)))
    }
}

impl Sink {
    pub fn new(socket: Socket, is_chunked: bool) -> Self {
        let unsent = Bytes::new();
        Self {
            socket,
            is_chunked,
            unsent,
        }
    }

    /// Relays until the body ends. If this is canceled, [`Self::finish`] still ends it properly.
    pub async fn relay(&mut self, source: &mut Source) -> Result<(), Broken> {
        poll_fn(|cx| {
            if self.poll_hang_up(cx).is_ready() {
                return Poll::Ready(Err(Broken::Client));
            }
            loop {
                ready!(self.poll_flush(cx)).map_err(|_| Broken::Client)?;
                self.unsent = match ready!(source.poll_data(cx)).map_err(Broken::Server)? {
                    None => return Poll::Ready(Ok(())),
                    Some(data) if data.is_empty() || !self.is_chunked => data.into(),
                    Some(data) => {
                        let size = format!("{:X}\r\n", data.len());
                        [size.as_bytes(), &data, b"\r\n"].concat().into()
                    }
                };
            }
        })
        .await
    }

    /// Ends the body. A client discards an incomplete event, so that can happen anywhere.
    pub async fn finish(&mut self) -> io::Result<()> {
        let last: &[u8] = if self.is_chunked { b"0\r\n\r\n" } else { b"" };
        self.socket
            .write_all(&[&self.unsent, last].concat())
            .await?;
        self.socket.flush().await
    }

    /// Discards what the client sends. Ready once it has gone.
    fn poll_hang_up(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut storage = [MaybeUninit::uninit(); 1024];
        loop {
            let mut buffer = ReadBuf::uninit(&mut storage);
            let result = ready!(Pin::new(&mut self.socket).poll_read(cx, &mut buffer));
            if result.is_err() || buffer.filled().is_empty() {
                return Poll::Ready(());
            }
        }
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.socket).poll_write(cx, &self.unsent))? {
                0 => return Poll::Ready(Err(ErrorKind::WriteZero.into())),
                written => self.unsent.advance(written),
            }
        }
        self.unsent = Bytes::new();
        Pin::new(&mut self.socket).poll_flush(cx)
    }
}

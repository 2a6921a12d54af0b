//! An echo server for the WebSocket conformance suites: `check` in this directory, and
//! `tests/serve/serve_nodes/protocol/ws_conformance`.
//!
//! It uses a node's handshake, socket, frame and compression code, without the sessions on top. It
//! accepts any path.

use std::future::{poll_fn, ready};
use std::io;
use std::net::SocketAddr;
use std::sync::OnceLock;

use clap::Parser;
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use ringpost_frontend::{Transport as _, WebSocket};
use ringpost_protocol::websocket::frame::{self, Compressor, Deflate, Event, FrameLimits};
use ringpost_protocol::websocket::handshake::{self, HandshakeError, set_headers};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};

/// A WebSocket echo server.
#[derive(Parser)]
struct Args {
    /// Address to accept clients on. Port 0 selects a free port.
    #[arg(long, default_value = "127.0.0.1:0")]
    listen: SocketAddr,
    /// Maximum message size, in bytes.
    #[arg(long, default_value_t = 16 * 1024 * 1024)]
    max_message_bytes: usize,
}

#[tokio::main]
async fn main() -> io::Result<()> {
    let args = Args::parse();
    let limits = FrameLimits::for_message_size(args.max_message_bytes);
    let listener = TcpListener::bind(args.listen).await?;
    let address = listener.local_addr()?;
    println!(r#"{{"ready":true,"url":"ws://{address}"}}"#);
    loop {
        let (stream, _) = listener.accept().await?;
        // An error ends only its own connection, which the suite then reports.
        tokio::spawn(serve(stream, limits));
    }
}

async fn serve(stream: TcpStream, limits: FrameLimits) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let accepted = OnceLock::new();
    let service = service_fn(|request: Request<Incoming>| {
        let (head, _) = request.into_parts();
        ready(accept(&head).map(|(response, deflate)| {
            let _ = accepted.set(deflate);
            response
        }))
    });
    let connection = http1::Builder::new()
        .serve_connection(TokioIo::new(stream), service)
        .without_shutdown();
    let parts = connection.await.map_err(io::Error::other)?;
    let Some(&deflate) = accepted.get() else {
        return Ok(());
    };
    let socket = WebSocket::new(parts.io.into_inner(), parts.read_buf, deflate);
    echo(socket, deflate, limits).await
}

/// Returns the response to a handshake, and the compression that it agrees to.
fn accept(head: &Parts) -> Result<(Response<String>, Option<Deflate>), HandshakeError> {
    let upgrade = handshake::check_upgrade(head, &[])?;
    let (deflate, extensions) = handshake::negotiate_compression(&head.headers).unzip();
    let mut headers = vec![("upgrade", "websocket"), ("connection", "Upgrade")];
    if let Some(names) = extensions.as_deref() {
        headers.push(("sec-websocket-extensions", names));
    }
    let mut response = Response::new(String::new());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    set_headers(&mut response, &headers);
    response
        .headers_mut()
        .insert("sec-websocket-accept", upgrade.accept());
    Ok((response, deflate))
}

/// Echoes messages until the client sends a Close frame or violates the protocol.
async fn echo(
    mut socket: WebSocket<TcpStream>,
    deflate: Option<Deflate>,
    limits: FrameLimits,
) -> io::Result<()> {
    let compressor = Compressor::default();
    loop {
        let events = poll_fn(|cx| socket.poll_receive(cx, &limits)).await?;
        for mut event in events {
            if let Ok(Event::Deflated(message)) = &event {
                event = message.inflate(limits.message_bytes_max, || false);
            }
            let is_last = matches!(event, Ok(Event::Close(_)) | Err(_));
            let mut reply = match event {
                Ok(Event::Text(text)) => frame::text(&text),
                Ok(Event::Binary(bytes)) => frame::binary(&bytes),
                Ok(Event::Deflated(_)) => unreachable!("the message was inflated"),
                Ok(Event::Ping(payload)) => frame::pong(&payload),
                Ok(Event::Pong(_)) => continue,
                Ok(Event::Close(reason)) => frame::close(reason.map(|(code, _)| code), ""),
                Err(violation) => frame::close(Some(violation.code.number()), violation.reason),
            };
            if deflate.is_some_and(|deflate| deflate.allows(&reply)) {
                reply = compressor.compress(&reply, false).unwrap_or(reply);
            }
            socket.output().write_all(&reply).await?;
            if is_last {
                socket.end(true, &limits).await;
                return Ok(());
            }
        }
    }
}

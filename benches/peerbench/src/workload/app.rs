//! The app behind the proxies. It echoes WebSocket messages, and answers any other request with its
//! `Id` header and the size of its body. It only works with this benchmark's clients.

use std::net::SocketAddrV4;

use fastwebsockets::{OpCode, Role, WebSocket};
use serde_json::json;
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::net::{TcpSocket, TcpStream};

use crate::error::Error;
use crate::http::Message;
use crate::stage;

/// The response to the `Sec-WebSocket-Key` that all clients send.
const ACCEPT: &str = "gvINWKaZOy7RT+ApIv256m/08gY=";
const BACKLOG: u32 = 4096;

/// Reports the `listening` stage, and serves until the process is killed.
pub async fn serve(address: SocketAddrV4) -> Result<(), Error> {
    if !address.ip().is_loopback() {
        return Err(Error::NotLoopback(address));
    }
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(address.into())?;
    let listener = socket.listen(BACKLOG)?;
    stage::report("listening", &json!({}));
    loop {
        let (stream, _) = listener.accept().await?;
        // Ignore errors. Clients count broken connections, and health checks just disconnect.
        tokio::task::spawn_local(respond(stream, address));
    }
}

async fn respond(stream: TcpStream, address: SocketAddrV4) -> Result<(), Error> {
    stream.set_nodelay(true)?;
    let (mut stream, mut request) = (BufReader::new(stream), Message::default());
    loop {
        request.read(&mut stream).await?;
        if request.header("upgrade").is_some() {
            return echo(stream.into_inner(), address).await;
        }
        let id = request.header("id").unwrap_or_default();
        let body = format!("{id} {}", request.body.len());
        let length = body.len();
        let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{body}");
        stream.write_all(response.as_bytes()).await?;
    }
}

async fn echo(mut stream: TcpStream, address: SocketAddrV4) -> Result<(), Error> {
    // The `App` header tells the harness where a key was routed.
    let response = format!(
        "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Accept: {ACCEPT}\r\nApp: {address}\r\n\r\n"
    );
    stream.write_all(response.as_bytes()).await?;
    let mut socket = WebSocket::after_handshake(stream, Role::Server);
    loop {
        let frame = socket.read_frame().await?;
        if frame.opcode == OpCode::Close {
            return Ok(());
        }
        socket.write_frame(frame).await?;
    }
}

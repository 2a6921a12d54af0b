//! A scriptable WebSocket server, built on raw sockets.

use base64::Engine as _;
use ringpost::client::{Client, Options};
use serde_json::{Value, json};
use sha1::{Digest, Sha1};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::with_timeout;

pub const TEXT: u8 = 1;
pub const CLOSE: u8 = 8;
pub const PING: u8 = 9;
pub const PONG: u8 = 10;

pub struct Server {
    listener: TcpListener,
    /// The listening address, as `host:port`.
    pub address: String,
}

/// The server side of a client connection.
pub struct Connection {
    stream: TcpStream,
    /// The request line and headers of the handshake.
    pub head: String,
}

impl Server {
    pub async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        Self { listener, address }
    }

    pub fn url(&self) -> String {
        format!("ws://{}", self.address)
    }

    /// Accepts the next connection and reads its handshake request.
    pub async fn accept(&self) -> Connection {
        with_timeout("a request", async {
            let (mut stream, _) = self.listener.accept().await.unwrap();
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(stream.read_u8().await.unwrap());
            }
            let head = String::from_utf8(head).unwrap();
            Connection { stream, head }
        })
        .await
    }

    /// Accepts and upgrades the next connection, and sends a `welcome` with the given extra fields.
    pub async fn welcome(&self, fields: Value) -> Connection {
        let mut connection = self.accept().await;
        connection.upgrade().await;
        connection.welcome(fields).await;
        connection
    }

    /// Connects and welcomes a client. Returns both sides of the connection.
    pub async fn client(&self, mut options: Options, fields: Value) -> (Client, Connection) {
        // Scripts do not respond to catch-up requests.
        options.catch_up = false;
        let url = self.url();
        let (client, connection) =
            tokio::join!(Client::connect(&url, options), self.welcome(fields));
        (client.unwrap(), connection)
    }
}

impl Connection {
    /// Returns the handshake's path, including the query string.
    pub fn path(&self) -> &str {
        self.head.split(' ').nth(1).unwrap()
    }

    /// Returns the value of a handshake header.
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut fields = self.head.lines().filter_map(|line| line.split_once(": "));
        fields.find_map(|(key, value)| key.eq_ignore_ascii_case(name).then_some(value))
    }

    /// Responds to the handshake with the given status and header line, and an empty body.
    pub async fn respond(mut self, status: &str, field: &str) {
        let text = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\n{field}\r\n\r\n");
        self.stream.write_all(text.as_bytes()).await.unwrap();
    }

    pub async fn upgrade(&mut self) {
        let mut hash = Sha1::new();
        hash.update(self.header("sec-websocket-key").unwrap());
        hash.update("258EAFA5-E914-47DA-95CA-C5AB0DC85B11");
        let accept = base64::engine::general_purpose::STANDARD.encode(hash.finalize());
        let text = format!(
            "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
             Sec-WebSocket-Accept: {accept}\r\n\r\n"
        );
        self.stream.write_all(text.as_bytes()).await.unwrap();
    }

    pub async fn welcome(&mut self, fields: Value) {
        let mut welcome = json!({"type": "welcome", "user": "alice", "session": "1", "node": "n1"});
        let fields = fields.as_object().unwrap().clone();
        welcome.as_object_mut().unwrap().extend(fields);
        self.send_json(&welcome).await;
    }

    pub async fn send_json(&mut self, message: &Value) {
        self.frame(TEXT, message.to_string().as_bytes()).await;
    }

    /// Sends a message from `bob`. It is a stored message in epoch `e` if `offset` is set, and
    /// transient otherwise.
    pub async fn message(&mut self, id: &str, offset: Option<u64>) {
        self.send_json(&message(id, offset)).await;
    }

    /// Sends a frame with an arbitrary opcode.
    pub async fn frame(&mut self, opcode: u8, payload: &[u8]) {
        self.stream
            .write_all(&frame(opcode, payload))
            .await
            .unwrap();
    }

    pub async fn bytes(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        self.stream.write_all(bytes).await
    }

    pub async fn close(&mut self, code: u16) {
        self.frame(CLOSE, &code.to_be_bytes()).await;
    }

    /// Returns the opcode and unmasked payload of the client's next frame.
    pub async fn read_frame(&mut self) -> (u8, Vec<u8>) {
        with_timeout("a frame", self.next_frame()).await.unwrap()
    }

    async fn next_frame(&mut self) -> std::io::Result<(u8, Vec<u8>)> {
        let first = self.stream.read_u8().await?;
        let second = self.stream.read_u8().await?;
        assert!(
            first & 0xf0 == 0x80 && second & 0x80 != 0,
            "{first} {second}"
        );
        let length = match second & 0x7f {
            126 => usize::from(self.stream.read_u16().await?),
            127 => usize::try_from(self.stream.read_u64().await?).unwrap(),
            short => usize::from(short),
        };
        let mut mask = [0; 4];
        self.stream.read_exact(&mut mask).await?;
        let mut payload = vec![0; length];
        self.stream.read_exact(&mut payload).await?;
        for (byte, key) in payload.iter_mut().zip(mask.iter().cycle()) {
            *byte ^= key;
        }
        Ok((first & 0x0f, payload))
    }

    /// Reads the client's next text message as JSON.
    pub async fn json(&mut self) -> Value {
        let (mut opcode, mut payload) = self.read_frame().await;
        // Skip the unsolicited pongs that a client sends while receiving a lot of data.
        while opcode == PONG {
            (opcode, payload) = self.read_frame().await;
        }
        assert_eq!(opcode, TEXT, "{payload:?}");
        serde_json::from_slice(&payload).unwrap()
    }

    /// Expects a Close frame from the client, and returns its code.
    pub async fn closed(&mut self) -> u16 {
        let (opcode, payload) = self.read_frame().await;
        assert_eq!(opcode, CLOSE, "{}", String::from_utf8_lossy(&payload));
        u16::from_be_bytes(payload[..2].try_into().unwrap())
    }

    /// Waits for the client to close the socket, and asserts that it sends nothing else first.
    pub async fn ended(&mut self) {
        let mut rest = Vec::new();
        let read = self.stream.read_to_end(&mut rest);
        let _ = with_timeout("the end of the connection", read).await;
        assert_eq!(rest, b"");
    }
}

pub fn frame(opcode: u8, payload: &[u8]) -> Vec<u8> {
    let mut bytes = vec![0x80 | opcode];
    match payload.len() {
        length @ 0..126 => bytes.push(u8::try_from(length).unwrap()),
        length @ 126..65536 => {
            bytes.push(126);
            bytes.extend(u16::try_from(length).unwrap().to_be_bytes());
        }
        length => {
            bytes.push(127);
            bytes.extend((length as u64).to_be_bytes());
        }
    }
    bytes.extend(payload);
    bytes
}

pub fn message(id: &str, offset: Option<u64>) -> Value {
    let mut message = json!({"type": "message", "stream": "inbox", "id": id, "from": "bob",
        "to": {"user": "alice"}, "body": id, "ts": 1});
    if let Some(offset) = offset {
        message["epoch"] = "e".into();
        message["offset"] = offset.into();
    }
    message
}

pub fn accepted(id: &str) -> Value {
    json!({"type": "receipt", "id": id, "status": "accepted", "replicas": 2})
}

pub fn failed(id: &str, code: &str) -> Value {
    json!({"type": "receipt", "id": id, "status": "failed",
        "error": {"code": code, "message": "x", "retry": true}})
}

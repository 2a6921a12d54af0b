//! A TLS client, and a CA that issues test certificates.

use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::Arc;

use base64::Engine as _;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use ringpost_base::tls::crypto_provider;
use ringpost_testkit::client::{KEY, is_timeout};
use ringpost_testkit::frames::{self, CLOSE, TEXT};
use ringpost_testkit::{Response, TIMEOUT};
use rustls::pki_types::ServerName;
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned, SupportedProtocolVersion,
};
use serde_json::{Value, json};

/// A certificate authority (CA).
pub struct Authority(CertifiedIssuer<'static, KeyPair>);

pub struct Issued {
    pub cert_pem: String,
    pub cert_der: Vec<u8>,
    pub key_pem: String,
}

impl Authority {
    pub fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        Self(CertifiedIssuer::self_signed(params, key).unwrap())
    }

    /// Returns the CA's own certificate.
    pub fn pem(&self) -> String {
        pem("CERTIFICATE", self.0.der())
    }

    /// Issues a server certificate for `ip`.
    pub fn issue(&self, ip: IpAddr) -> Issued {
        self.issue_with(&CertificateParams::new(vec![ip.to_string()]).unwrap())
    }

    /// Issues a certificate with the given parameters.
    pub fn issue_with(&self, params: &CertificateParams) -> Issued {
        let key = KeyPair::generate().unwrap();
        let cert = params.signed_by(&key, &self.0).unwrap();
        Issued {
            cert_pem: pem("CERTIFICATE", cert.der()),
            cert_der: cert.der().to_vec(),
            key_pem: pem("PRIVATE KEY", &key.serialize_der()),
        }
    }

    /// Returns a client configuration that trusts this CA.
    pub fn client(&self, versions: &[&'static SupportedProtocolVersion]) -> Arc<ClientConfig> {
        let mut roots = RootCertStore::empty();
        roots.add(self.0.der().clone()).unwrap();
        let mut config = ClientConfig::builder_with_provider(crypto_provider())
            .with_protocol_versions(versions)
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        config.into()
    }
}

/// Encodes DER as PEM (RFC 7468).
fn pem(label: &str, der: &[u8]) -> String {
    let text = base64::engine::general_purpose::STANDARD.encode(der);
    let lines: Vec<_> = text
        .as_bytes()
        .chunks(64)
        .map(String::from_utf8_lossy)
        .collect();
    let text = lines.join("\n");
    format!("-----BEGIN {label}-----\n{text}\n-----END {label}-----\n")
}

/// A TLS connection that speaks HTTP until [`Self::upgrade`] turns it into a WebSocket.
pub struct TlsClient {
    stream: StreamOwned<ClientConnection, TcpStream>,
    address: SocketAddr,
    inbound: Vec<u8>,
    /// The payload received so far for a fragmented message.
    fragments: Vec<u8>,
}

impl TlsClient {
    /// Connects and performs the TLS handshake.
    ///
    /// # Errors
    /// Returns an error if the connection or the handshake fails.
    pub fn connect(address: SocketAddr, config: &Arc<ClientConfig>) -> io::Result<Self> {
        Self::over(TcpStream::connect(address)?, config)
    }

    /// Performs the TLS handshake on an existing connection.
    ///
    /// # Errors
    /// Returns an error if the handshake fails.
    pub fn over(mut tcp: TcpStream, config: &Arc<ClientConfig>) -> io::Result<Self> {
        let address = tcp.peer_addr()?;
        tcp.set_read_timeout(Some(TIMEOUT))?;
        tcp.set_nodelay(true)?;
        let name = ServerName::from(address.ip());
        let mut tls = ClientConnection::new(Arc::clone(config), name).map_err(io::Error::other)?;
        while tls.is_handshaking() {
            tls.complete_io(&mut tcp)?;
        }
        Ok(Self {
            stream: StreamOwned::new(tls, tcp),
            address,
            inbound: Vec::new(),
            fragments: Vec::new(),
        })
    }

    pub fn tls(&self) -> &ClientConnection {
        &self.stream.conn
    }

    /// Returns the server's certificate.
    pub fn certificate(&self) -> Vec<u8> {
        let chain = self.stream.conn.peer_certificates();
        chain.expect("the server has sent a certificate")[0].to_vec()
    }

    /// Sends a `GET` request and returns the response.
    pub fn get(&mut self, path: &str) -> Response {
        let address = self.address;
        self.head(&format!(
            "GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n"
        ));
        let _ = self.stream.read_to_end(&mut self.inbound);
        let text = String::from_utf8_lossy(&self.inbound).into_owned();
        let (head, body) = text.split_once("\r\n\r\n").expect("a response");
        Response {
            status: head[9..12].parse().unwrap(),
            headers: Vec::new(),
            body: body.as_bytes().to_vec(),
        }
    }

    /// Upgrades the connection to a WebSocket and returns its first message.
    pub fn upgrade(&mut self, path: &str) -> Value {
        let address = self.address;
        self.head(&format!(
            "GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: Upgrade\r\n\
             Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {KEY}\r\n\r\n"
        ));
        loop {
            let end = self.inbound.windows(4).position(|w| w == b"\r\n\r\n");
            if let Some(end) = end {
                let head: Vec<_> = self.inbound.drain(..end + 4).collect();
                assert!(head.starts_with(b"HTTP/1.1 101"), "{head:?}");
                return self.message().expect("a message");
            }
            assert!(self.receive() > 0, "the connection ended");
        }
    }

    fn head(&mut self, head: &str) {
        self.stream.write_all(head.as_bytes()).unwrap();
    }

    fn receive(&mut self) -> usize {
        let mut buffer = [0; 16 * 1024];
        match self.stream.read(&mut buffer) {
            Ok(count) => {
                self.inbound.extend_from_slice(&buffer[..count]);
                count
            }
            Err(error) if is_timeout(&error) => panic!("timed out waiting for data"),
            Err(_) => 0,
        }
    }

    fn frame(&mut self) -> Option<frames::Frame> {
        loop {
            if let Some(frame) = frames::decode(&mut self.inbound) {
                return Some(frame);
            }
            if self.receive() == 0 {
                return None;
            }
        }
    }

    /// Returns the next message, or `None` after a Close frame or EOF.
    fn message(&mut self) -> Option<Value> {
        loop {
            let frame = self.frame()?;
            match frame.opcode {
                TEXT | frames::CONTINUATION => {
                    self.fragments.extend(frame.payload);
                    if frame.fin {
                        let text = std::mem::take(&mut self.fragments);
                        return Some(serde_json::from_slice(&text).unwrap());
                    }
                }
                CLOSE => return None,
                _ => {}
            }
        }
    }

    pub fn expect(&mut self, kind: &str) -> Value {
        let message = self.message().expect("a message");
        assert_eq!(message["type"], kind, "{message}");
        message
    }

    pub fn send(&mut self, message: &Value) {
        let frame = frames::encode(true, TEXT, message.to_string().as_bytes());
        self.stream.write_all(&frame).unwrap();
        self.stream.flush().unwrap();
    }

    pub fn assert_alive(&mut self) {
        self.send(&json!({"type": "ping", "id": "alive?"}));
        assert_eq!(self.expect("pong")["id"], "alive?");
    }

    /// Returns whether the server closes the connection without sending any data.
    pub fn is_closed_by_server(&mut self) -> bool {
        self.receive() == 0
    }

    /// Reads until the Close frame and returns its code.
    pub fn read_to_close(&mut self) -> Option<u16> {
        while let Some(frame) = self.frame() {
            if frame.opcode == CLOSE {
                return frame
                    .payload
                    .first_chunk()
                    .map(|code| u16::from_be_bytes(*code));
            }
        }
        None
    }

    /// Performs the WebSocket closing handshake, and asserts that the server then sends a TLS
    /// `close_notify`.
    pub fn close(mut self) {
        let close = frames::encode(true, CLOSE, &1000_u16.to_be_bytes());
        self.stream.write_all(&close).unwrap();
        assert_eq!(self.read_to_close(), Some(1000));
        let end = self.stream.read(&mut [0; 16]);
        assert_eq!(end.expect("the server sends close_notify"), 0);
    }
}

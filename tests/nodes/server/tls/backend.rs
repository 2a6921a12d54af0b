//! A backend at an `https://` URL. It accepts every event and allows everything.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

use rustls::crypto::ring;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::client::Issued;

/// Listens until the test process ends.
pub struct Backend {
    pub address: SocketAddr,
    shared: Arc<Mutex<Shared>>,
}

struct Shared {
    tls: Arc<ServerConfig>,
    connections: usize,
    /// The body of each answer.
    answer: String,
    /// First line and body of each request.
    requests: Vec<(String, String)>,
}

impl Backend {
    pub fn start(ip: IpAddr, certificate: &Issued) -> Self {
        let listener = TcpListener::bind((ip, 0)).expect("a free port");
        let address = listener.local_addr().expect("the listener is bound");
        let shared = Arc::new(Mutex::new(Shared {
            tls: server_config(certificate),
            connections: 0,
            answer: r#"{"allow":true}"#.to_owned(),
            requests: Vec::new(),
        }));
        let ours = Arc::clone(&shared);
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let ours = Arc::clone(&ours);
                thread::spawn(move || serve(&ours, stream));
            }
        });
        Self { address, shared }
    }

    /// Uses this certificate for new connections.
    pub fn renew(&self, certificate: &Issued) {
        self.shared.lock().unwrap().tls = server_config(certificate);
    }

    /// Gives this body to all requests from now on.
    pub fn answer(&self, body: String) {
        self.shared.lock().unwrap().answer = body;
    }

    /// Returns the number of connections with a completed TLS handshake.
    pub fn connections(&self) -> usize {
        self.shared.lock().unwrap().connections
    }

    /// Returns the first line and the body of each request so far.
    pub fn requests(&self) -> Vec<(String, String)> {
        self.shared.lock().unwrap().requests.clone()
    }
}

fn server_config(certificate: &Issued) -> Arc<ServerConfig> {
    let key = PrivateKeyDer::from_pem_slice(certificate.key_pem.as_bytes()).unwrap();
    let chain = vec![certificate.cert_der.clone().into()];
    let config = ServerConfig::builder_with_provider(ring::default_provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth();
    config.with_single_cert(chain, key).unwrap().into()
}

/// Answers requests until the connection ends.
fn serve(shared: &Mutex<Shared>, mut stream: TcpStream) -> Option<()> {
    let config = Arc::clone(&shared.lock().unwrap().tls);
    let mut tls = ServerConnection::new(config).unwrap();
    while tls.is_handshaking() {
        tls.complete_io(&mut stream).ok()?;
    }
    shared.lock().unwrap().connections += 1;
    let mut stream = BufReader::new(StreamOwned::new(tls, stream));
    loop {
        let (mut first, mut length) = (String::new(), 0);
        loop {
            let mut line = String::new();
            if stream.read_line(&mut line).ok()? == 0 {
                return None;
            }
            match line.trim_end() {
                "" => break,
                line if first.is_empty() => line.clone_into(&mut first),
                line => {
                    if let Some(value) = line.strip_prefix("content-length: ") {
                        length = value.parse().unwrap();
                    }
                }
            }
        }
        let mut body = vec![0; length];
        stream.read_exact(&mut body).ok()?;
        let body = String::from_utf8(body).unwrap();
        shared.lock().unwrap().requests.push((first, body));
        let body = shared.lock().unwrap().answer.clone();
        let answer = format!(
            "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.get_mut().write_all(answer.as_bytes()).ok()?;
    }
}

//! A mock HTTPS backend that accepts every event and allows every action.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

use ringpost_base::tls::crypto_provider;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::client::Issued;

/// A mock backend that runs until the test process exits.
pub struct Backend {
    pub address: SocketAddr,
    shared: Arc<Mutex<Shared>>,
}

struct Shared {
    tls: Arc<ServerConfig>,
    connections: usize,
    /// The body of every response.
    response: String,
    /// The request line and body of each request.
    requests: Vec<(String, String)>,
}

impl Backend {
    pub fn start(ip: IpAddr, certificate: &Issued) -> Self {
        let listener = TcpListener::bind((ip, 0)).expect("a free port");
        let address = listener.local_addr().expect("the listener is bound");
        let shared = Arc::new(Mutex::new(Shared {
            tls: server_config(certificate),
            connections: 0,
            response: r#"{"allow":true}"#.to_owned(),
            requests: Vec::new(),
        }));
        let state = Arc::clone(&shared);
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let state = Arc::clone(&state);
                thread::spawn(move || serve(&state, stream));
            }
        });
        Self { address, shared }
    }

    /// Serves `certificate` on new connections.
    pub fn renew(&self, certificate: &Issued) {
        self.shared.lock().unwrap().tls = server_config(certificate);
    }

    /// Sets the response body for all future requests.
    pub fn respond_with(&self, body: String) {
        self.shared.lock().unwrap().response = body;
    }

    /// Returns the number of completed TLS handshakes.
    pub fn connections(&self) -> usize {
        self.shared.lock().unwrap().connections
    }

    /// Returns the request line and body of each request so far.
    pub fn requests(&self) -> Vec<(String, String)> {
        self.shared.lock().unwrap().requests.clone()
    }
}

fn server_config(certificate: &Issued) -> Arc<ServerConfig> {
    let key = PrivateKeyDer::from_pem_slice(certificate.key_pem.as_bytes()).unwrap();
    let chain = vec![certificate.cert_der.clone().into()];
    let config = ServerConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth();
    config.with_single_cert(chain, key).unwrap().into()
}

/// Handles requests until the connection closes.
fn serve(shared: &Mutex<Shared>, mut stream: TcpStream) -> Option<()> {
    let config = Arc::clone(&shared.lock().unwrap().tls);
    let mut tls = ServerConnection::new(config).unwrap();
    while tls.is_handshaking() {
        tls.complete_io(&mut stream).ok()?;
    }
    shared.lock().unwrap().connections += 1;
    let mut stream = BufReader::new(StreamOwned::new(tls, stream));
    loop {
        let mut request_line = String::new();
        let mut length = 0;
        loop {
            let mut line = String::new();
            if stream.read_line(&mut line).ok()? == 0 {
                return None;
            }
            match line.trim_end() {
                "" => break,
                line if request_line.is_empty() => line.clone_into(&mut request_line),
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
        shared.lock().unwrap().requests.push((request_line, body));
        let body = shared.lock().unwrap().response.clone();
        let response = format!(
            "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.get_mut().write_all(response.as_bytes()).ok()?;
    }
}

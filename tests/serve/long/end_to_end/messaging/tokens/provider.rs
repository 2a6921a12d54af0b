//! A mock identity provider on loopback, with responses scripted by the test.

use std::collections::HashMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

use ringpost_testkit::issuer::Issuer;
use serde_json::json;

/// A mock identity provider that runs until the test process exits.
pub struct Provider {
    address: SocketAddr,
    shared: Arc<Mutex<Shared>>,
}

#[derive(Default)]
struct Shared {
    /// Raw HTTP responses by path. An empty response makes the request hang.
    responses: HashMap<String, String>,
    requests: usize,
}

impl Provider {
    pub fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("the listener is bound");
        let shared = Arc::<Mutex<Shared>>::default();
        let state = Arc::clone(&shared);
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let state = Arc::clone(&state);
                thread::spawn(move || serve(&state, &stream));
            }
        });
        Self { address, shared }
    }

    pub fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }

    /// Sets the response for `path`. `status` may be followed by additional header lines.
    pub fn respond(&self, path: &str, status: &str, body: &str) {
        let length = body.len();
        self.set(
            path,
            format!("HTTP/1.1 {status}\r\nContent-Length: {length}\r\n\r\n{body}"),
        );
    }

    /// Publishes the issuers' keys at `/keys`.
    pub fn publish(&self, issuers: &[&Issuer], max_age: u32) {
        let keys: Vec<_> = issuers.iter().map(|issuer| issuer.jwk()).collect();
        let status = format!("200 OK\r\nCache-Control: public, max-age={max_age}");
        self.respond("/keys", &status, &json!({"keys": keys}).to_string());
    }

    /// Makes requests for `/keys` hang.
    pub fn hang(&self) {
        self.set("/keys", String::new());
    }

    pub fn requests(&self) -> usize {
        self.shared.lock().expect("no thread has panicked").requests
    }

    fn set(&self, path: &str, response: String) {
        self.shared
            .lock()
            .expect("no thread has panicked")
            .responses
            .insert(path.to_owned(), response);
    }
}

fn serve(shared: &Mutex<Shared>, mut stream: &TcpStream) -> Option<()> {
    let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
    let request_line = lines.next()?;
    lines.find(String::is_empty)?;
    let path = request_line.split([' ', '?']).nth(1)?;
    let response = {
        let mut shared = shared.lock().expect("no thread has panicked");
        shared.requests += 1;
        shared.responses.get(path).cloned()
    };
    let response =
        response.unwrap_or_else(|| "HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n".into());
    stream.write_all(response.as_bytes()).ok()?;
    // Wait for the node to close the connection.
    lines.next().map(drop)
}

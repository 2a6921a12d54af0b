//! An identity provider on loopback, whose answers a test sets.

use std::collections::HashMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

use ringpost_testkit::issuer::Issuer;
use serde_json::json;

/// Listens until the test process ends.
pub struct Provider {
    address: SocketAddr,
    shared: Arc<Mutex<Shared>>,
}

#[derive(Default)]
struct Shared {
    /// Whole answers by their paths. A request for an empty one is never answered.
    answers: HashMap<String, String>,
    requests: usize,
}

impl Provider {
    pub fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("the listener is bound");
        let shared = Arc::<Mutex<Shared>>::default();
        let ours = Arc::clone(&shared);
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let ours = Arc::clone(&ours);
                thread::spawn(move || serve(&ours, &stream));
            }
        });
        Self { address, shared }
    }

    pub fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }

    /// Answers with a status, which further lines of the head may follow.
    pub fn answer(&self, path: &str, status: &str, body: &str) {
        let length = body.len();
        self.set(
            path,
            format!("HTTP/1.1 {status}\r\nContent-Length: {length}\r\n\r\n{body}"),
        );
    }

    /// Publishes these keys at `/keys`.
    pub fn publish(&self, issuers: &[&Issuer], max_age: u32) {
        let keys: Vec<_> = issuers.iter().map(|issuer| issuer.jwk()).collect();
        let status = format!("200 OK\r\nCache-Control: public, max-age={max_age}");
        self.answer("/keys", &status, &json!({"keys": keys}).to_string());
    }

    /// Takes requests for `/keys`, and never answers them.
    pub fn hang(&self) {
        self.set("/keys", String::new());
    }

    pub fn requests(&self) -> usize {
        self.shared.lock().expect("no thread has panicked").requests
    }

    fn set(&self, path: &str, answer: String) {
        self.shared
            .lock()
            .expect("no thread has panicked")
            .answers
            .insert(path.to_owned(), answer);
    }
}

fn serve(shared: &Mutex<Shared>, mut stream: &TcpStream) -> Option<()> {
    let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
    let first = lines.next()?;
    lines.find(String::is_empty)?;
    let path = first.split([' ', '?']).nth(1)?;
    let answer = {
        let mut shared = shared.lock().expect("no thread has panicked");
        shared.requests += 1;
        shared.answers.get(path).cloned()
    };
    let answer =
        answer.unwrap_or_else(|| "HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n".into());
    stream.write_all(answer.as_bytes()).ok()?;
    // The node closes the connection.
    lines.next().map(drop)
}

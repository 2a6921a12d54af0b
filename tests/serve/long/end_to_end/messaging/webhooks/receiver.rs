//! A mock webhook receiver that records requests and responds with a status chosen by the test.

use std::collections::HashSet;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ringpost_testkit::schema::assert_matches_webhook_schema;
use ringpost_testkit::wait::{wait_closed, wait_until};
use serde_json::Value;

use super::{DELIVERY_TIMEOUT, SECRET};

/// A pseudo-status that makes the receiver never respond.
pub const NO_RESPONSE: u16 = 0;
/// A success status that makes the receiver send a response body that never ends.
pub const ENDLESS_BODY: u16 = 299;

/// A recorded webhook request.
#[derive(Debug, Clone)]
pub struct Request {
    /// The request line: method, target and HTTP version.
    pub line: String,
    /// Header names are lowercased.
    pub headers: Vec<(String, String)>,
    pub body: String,
    /// The status that the receiver responded with.
    pub status: u16,
}

impl Request {
    /// Returns a header's value. Panics if the header is missing.
    #[track_caller]
    pub fn header(&self, name: &str) -> &str {
        let mut headers = self.headers.iter().filter(|(known, _)| known == name);
        let value = headers.next().map(|(_, value)| value.as_str());
        value.unwrap_or_else(|| panic!("no {name} in {self:?}"))
    }

    /// Parses the events in the body, and validates them against the webhook schema.
    #[track_caller]
    pub fn events(&self) -> Vec<Value> {
        let body: Value = serde_json::from_str(&self.body).expect("the body is JSON");
        assert_matches_webhook_schema(&body);
        let events = body["events"].as_array().expect("a list of events");
        assert!(!events.is_empty(), "an empty request");
        events.clone()
    }

    /// Verifies the signature using the documented procedure, and returns the signed timestamp.
    #[track_caller]
    pub fn verified(&self, secret: &str) -> u64 {
        let time = self.header("webhook-timestamp");
        let signature = self.header("webhook-signature").strip_prefix("v1,");
        let decode = |text| STANDARD.decode(text).expect("base64");
        let key = hmac::Key::new(hmac::HMAC_SHA256, &decode(secret));
        let signed = format!("{}.{time}.{}", self.header("webhook-id"), self.body);
        let verification = hmac::verify(&key, signed.as_bytes(), &decode(signature.expect("v1")));
        assert!(verification.is_ok(), "{self:?}");
        time.parse().expect("seconds")
    }
}

type Responder = dyn Fn(&Request) -> u16 + Send + Sync;

struct Shared {
    respond: Box<Responder>,
    requests: Mutex<Vec<Request>>,
    connections: Mutex<Vec<TcpStream>>,
    is_stopped: AtomicBool,
}

/// A running receiver. Dropping it closes the listener and all connections.
pub struct Receiver {
    pub address: SocketAddr,
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Receiver {
    pub fn start(
        address: SocketAddr,
        respond: impl Fn(&Request) -> u16 + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind(address).expect("the address is free");
        let address = listener.local_addr().expect("the listener is bound");
        let shared = Arc::new(Shared {
            respond: Box::new(respond),
            requests: Mutex::default(),
            connections: Mutex::default(),
            is_stopped: AtomicBool::new(false),
        });
        let state = Arc::clone(&shared);
        let thread = thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                if state.is_stopped.load(Ordering::SeqCst) {
                    return;
                }
                let clone = stream.try_clone().expect("the socket can be cloned");
                lock(&state.connections).push(clone);
                let state = Arc::clone(&state);
                thread::spawn(move || serve(&state, &stream));
            }
        });
        Self {
            address,
            shared,
            thread: Some(thread),
        }
    }

    /// Returns all requests so far, regardless of their response status.
    pub fn requests(&self) -> Vec<Request> {
        lock(&self.shared.requests).clone()
    }

    /// Stops the receiver, and returns every event that a node may have seen acknowledged.
    #[cfg(feature = "postgres")]
    pub fn end(self) -> Vec<Value> {
        let shared = Arc::clone(&self.shared);
        drop(self);
        lock(&shared.requests)
            .iter()
            .flat_map(Request::events)
            .collect()
    }

    /// Returns the number of connections accepted so far.
    pub fn connections(&self) -> usize {
        lock(&self.shared.connections).len()
    }

    /// Returns the events that were accepted with a 2xx status, in arrival order.
    pub fn events(&self) -> Vec<Value> {
        let requests = self.requests();
        let accepted = requests.iter().filter(|r| (200..300).contains(&r.status));
        accepted.flat_map(Request::events).collect()
    }

    /// Returns the accepted events for one user or stream, without duplicates.
    pub fn events_of(&self, name: &str) -> Vec<Value> {
        let all = self.events().into_iter();
        let mut seen = HashSet::new();
        let matching = all.filter(|event| event["user"] == name || event["stream"] == name);
        matching
            .filter(|event| seen.insert(event["id"].to_string()))
            .collect()
    }

    /// Waits for `count` accepted events for a user or stream, and returns them. Panics if there
    /// are more.
    #[track_caller]
    pub fn wait_for(&self, user: &str, count: usize) -> Vec<Value> {
        let what = format!("{count} events arrive for {user}");
        wait_until(DELIVERY_TIMEOUT, &what, || {
            self.events_of(user).len() >= count
        });
        let events = self.events_of(user);
        assert_eq!(events.len(), count, "{events:#?}");
        events
    }

    /// Verifies the signature of every request so far.
    #[track_caller]
    pub fn verify(&self) {
        for request in self.requests() {
            request.verified(SECRET);
        }
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::SeqCst);
        // Unblock the accept loop.
        let _ = TcpStream::connect(self.address);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
        wait_closed(self.address);
        for connection in lock(&self.shared.connections).iter() {
            let _ = connection.shutdown(Shutdown::Both);
        }
    }
}

fn serve(shared: &Shared, stream: &TcpStream) {
    let mut reader = BufReader::new(stream);
    while let Ok(Some(mut request)) = read(&mut reader) {
        request.status = (shared.respond)(&request);
        let status = request.status;
        lock(&shared.requests).push(request);
        if status == NO_RESPONSE {
            continue;
        }
        let response = match status {
            204 => "HTTP/1.1 204 Mock\r\n\r\n".to_owned(),
            ENDLESS_BODY => {
                let head = format!("HTTP/1.1 {status} Mock\r\nTransfer-Encoding: chunked");
                format!("{head}\r\n\r\n2\r\nok\r\n")
            }
            _ => format!("HTTP/1.1 {status} Mock\r\nContent-Length: 2\r\n\r\nok"),
        };
        let mut writer = stream;
        if writer.write_all(response.as_bytes()).is_err() {
            return;
        }
    }
}

/// Returns the next request, or `None` at the end of the connection.
fn read(reader: &mut BufReader<&TcpStream>) -> io::Result<Option<Request>> {
    let mut lines = Vec::new();
    loop {
        let mut line = String::new();
        if reader.read_line(&mut line)? == 0 {
            return Ok(None);
        }
        let line = line.trim_end();
        if line.is_empty() {
            break;
        }
        lines.push(line.to_owned());
    }
    let headers: Vec<_> = lines[1..]
        .iter()
        .filter_map(|line| line.split_once(':'))
        .map(|(name, value)| (name.to_ascii_lowercase(), value.trim().to_owned()))
        .collect();
    let mut request = Request {
        line: lines.remove(0),
        headers,
        body: String::new(),
        status: NO_RESPONSE,
    };
    let length = request.header("content-length").parse();
    let mut body = vec![0; length.expect("a number")];
    reader.read_exact(&mut body)?;
    request.body = String::from_utf8(body).expect("the body is UTF-8");
    Ok(Some(request))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

//! A small HTTP server that records webhook requests and answers with the status that the test selects.

use std::collections::HashSet;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;
use ringpost_testkit::schema::assert_post_is_described;
use ringpost_testkit::wait_until;
use serde_json::Value;

use super::{DELIVERY, SECRET};

/// Stands for no answer at all.
pub const SILENCE: u16 = 0;
/// A successful status, whose response body does not end.
pub const ENDLESS: u16 = 299;

/// A received request.
#[derive(Debug, Clone)]
pub struct Request {
    /// Method, target and version.
    pub line: String,
    /// Names in lower case.
    pub headers: Vec<(String, String)>,
    pub body: String,
    /// Status of the answer.
    pub status: u16,
}

impl Request {
    /// Returns the value of a required header.
    #[track_caller]
    pub fn header(&self, name: &str) -> &str {
        let mut headers = self.headers.iter().filter(|(known, _)| known == name);
        let value = headers.next().map(|(_, value)| value.as_str());
        value.unwrap_or_else(|| panic!("no {name} in {self:?}"))
    }

    /// Returns the events in the body.
    #[track_caller]
    pub fn events(&self) -> Vec<Value> {
        let body: Value = serde_json::from_str(&self.body).expect("the body is JSON");
        assert_post_is_described(&body);
        let events = body["events"].as_array().expect("a list of events");
        assert!(!events.is_empty(), "an empty request");
        events.clone()
    }

    /// Verifies the signature as the documentation describes. Returns the time in the signature.
    #[track_caller]
    pub fn verified(&self, secret: &str) -> u64 {
        let time = self.header("webhook-timestamp");
        let signature = self.header("webhook-signature").strip_prefix("v1,");
        let decode = |text| STANDARD.decode(text).expect("base64");
        let key = hmac::Key::new(hmac::HMAC_SHA256, &decode(secret));
        let signed = format!("{}.{time}.{}", self.header("webhook-id"), self.body);
        let genuine = hmac::verify(&key, signed.as_bytes(), &decode(signature.expect("v1")));
        assert!(genuine.is_ok(), "{self:?}");
        time.parse().expect("seconds")
    }
}

type Answer = dyn Fn(&Request) -> u16 + Send + Sync;

struct Shared {
    answer: Box<Answer>,
    requests: Mutex<Vec<Request>>,
    connections: Mutex<Vec<TcpStream>>,
    ended: AtomicBool,
}

/// Listens until dropped. The drop also ends all connections.
pub struct Receiver {
    pub address: SocketAddr,
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Receiver {
    pub fn start(
        address: SocketAddr,
        answer: impl Fn(&Request) -> u16 + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind(address).expect("the address is free");
        let address = listener.local_addr().expect("the listener is bound");
        let shared = Arc::new(Shared {
            answer: Box::new(answer),
            requests: Mutex::default(),
            connections: Mutex::default(),
            ended: AtomicBool::new(false),
        });
        let ours = Arc::clone(&shared);
        let thread = thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                if ours.ended.load(Ordering::SeqCst) {
                    return;
                }
                let clone = stream.try_clone().expect("the socket can be cloned");
                lock(&ours.connections).push(clone);
                let ours = Arc::clone(&ours);
                thread::spawn(move || serve(&ours, &stream));
            }
        });
        Self {
            address,
            shared,
            thread: Some(thread),
        }
    }

    /// Returns all requests so far, with any status.
    pub fn requests(&self) -> Vec<Request> {
        lock(&self.shared.requests).clone()
    }

    /// Stops, and returns the events of all requests whose answer may have reached a node.
    #[cfg(feature = "postgres")]
    pub fn end(self) -> Vec<Value> {
        let shared = Arc::clone(&self.shared);
        drop(self);
        lock(&shared.requests)
            .iter()
            .flat_map(Request::events)
            .collect()
    }

    /// Returns the number of connections so far.
    pub fn connections(&self) -> usize {
        lock(&self.shared.connections).len()
    }

    /// Returns the accepted events (answered with 2xx), in the order of their arrival.
    pub fn events(&self) -> Vec<Value> {
        let requests = self.requests();
        let taken = requests.iter().filter(|r| (200..300).contains(&r.status));
        taken.flat_map(Request::events).collect()
    }

    /// Returns the accepted events of one user or stream, without repeats.
    pub fn events_of(&self, name: &str) -> Vec<Value> {
        let (all, mut seen) = (self.events().into_iter(), HashSet::new());
        let own = all.filter(|event| event["user"] == name || event["stream"] == name);
        own.filter(|event| seen.insert(event["id"].to_string()))
            .collect()
    }

    /// Waits until this many events of a user are accepted, and returns them. More events are a failure.
    #[track_caller]
    pub fn wait_for(&self, user: &str, count: usize) -> Vec<Value> {
        let what = format!("{count} events of {user} have come");
        wait_until(DELIVERY, &what, || self.events_of(user).len() >= count);
        let events = self.events_of(user);
        assert_eq!(events.len(), count, "{events:#?}");
        events
    }

    /// Checks the signature of every request so far.
    #[track_caller]
    pub fn verify(&self) {
        for request in self.requests() {
            request.verified(SECRET);
        }
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.shared.ended.store(true, Ordering::SeqCst);
        // Wake up the thread, which waits for a connection.
        let _ = TcpStream::connect(self.address);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
        for connection in lock(&self.shared.connections).iter() {
            let _ = connection.shutdown(Shutdown::Both);
        }
    }
}

fn serve(shared: &Shared, stream: &TcpStream) {
    let mut reader = BufReader::new(stream);
    while let Ok(Some(mut request)) = read(&mut reader) {
        request.status = (shared.answer)(&request);
        let status = request.status;
        lock(&shared.requests).push(request);
        if status == SILENCE {
            continue;
        }
        let answer = format!("HTTP/1.1 {status} Said\r\nContent-Length: 2\r\n\r\nok");
        let answer = match status {
            204 => "HTTP/1.1 204 Said\r\n\r\n".to_owned(),
            ENDLESS => {
                let head = format!("HTTP/1.1 {status} Said\r\nTransfer-Encoding: chunked");
                format!("{head}\r\n\r\n2\r\nok\r\n")
            }
            _ => answer,
        };
        let mut writer = stream;
        if writer.write_all(answer.as_bytes()).is_err() {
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
        status: SILENCE,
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

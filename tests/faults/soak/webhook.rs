//! The receiver of the webhook. It hands each message and each change to the ledger that knows its stream.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, thread};

use ringpost::client::MessageState;
use ringpost_testkit::Cluster;
use serde::Deserialize;

use crate::conversations::Office;
use crate::ledger::{SharedLedger, Sink};
use crate::load::{BODY_BYTES, is_user};

/// Time that the receiver takes for a request, like a backend with a database. The nodes collect the next events meanwhile.
const ANSWER_TIME: Duration = Duration::from_millis(100);

#[derive(Deserialize)]
struct Request {
    events: Vec<Event>,
}

/// An event of the feed, as `docs/reference/webhooks.md` describes it.
#[derive(Debug, Deserialize)]
pub struct Event {
    #[serde(rename = "type")]
    kind: String,
    pub id: String,
    pub stream: Option<String>,
    from: Option<String>,
    pub message_id: Option<String>,
    /// All bodies of the soak are texts.
    pub body: Option<String>,
    pub state: Option<MessageState>,
    pub version: Option<u64>,
}

/// A receiver that has its address, and does not answer yet.
pub struct Webhook(TcpListener);

impl Webhook {
    /// Makes the nodes send their feed to a new receiver.
    pub fn of(cluster: Cluster) -> (Cluster, Self) {
        let listener = TcpListener::bind((cluster.ip, 0)).expect("a port is free");
        let url = format!("http://{}/", listener.local_addr().expect("it is bound"));
        let secret = cluster.directory.join("webhook-secret");
        fs::write(&secret, "whsec_SecretOfTheTestedBackend").expect("the file can be written");
        let cluster = cluster
            .with(&["--webhook-url", &url])
            .with(&["--webhook-secret-file", &secret.display().to_string()])
            .with(&["--webhook-events", "message,changed,unread"]);
        (cluster, Self(listener))
    }

    /// Answers until the process ends, with a thread for each connection. A node has at most 32.
    pub fn serve(self, ledger: &SharedLedger, office: Arc<Office>) {
        let ledger = ledger.clone();
        thread::spawn(move || {
            for connection in self.0.incoming().flatten() {
                let (ledger, office) = (ledger.clone(), Arc::clone(&office));
                // An error means that the node has ended or has given up the request, which then comes again.
                thread::spawn(move || answer(&connection, &ledger, &office));
            }
        });
    }
}

fn answer(mut connection: &TcpStream, ledger: &SharedLedger, office: &Office) -> io::Result<()> {
    let mut input = BufReader::new(connection);
    while let Some(length) = read_head(&mut input)? {
        let mut body = vec![0; length];
        input.read_exact(&mut body)?;
        match serde_json::from_slice(&body) {
            Ok(Request { events }) => {
                for event in events {
                    record(event, ledger, office);
                }
            }
            Err(error) => {
                let findings = &mut ledger.lock().findings;
                findings
                    .not_at_webhook
                    .add(format!("an invalid request: {error}"));
            }
        }
        thread::sleep(ANSWER_TIME);
        connection.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")?;
    }
    Ok(())
}

/// Reads the head of a request, and returns the length of its body. Returns `None` at the end of the connection.
fn read_head(input: &mut BufReader<&TcpStream>) -> io::Result<Option<usize>> {
    let mut length = None;
    for line in input.lines() {
        let line = line?.to_ascii_lowercase();
        if line.is_empty() {
            return Ok(length);
        }
        if let Some(value) = line.strip_prefix("content-length:") {
            length = value.trim().parse().ok();
        }
    }
    Ok(None)
}

fn record(event: Event, ledger: &SharedLedger, office: &Office) {
    let is_of_load = event.from.as_deref().is_some_and(is_user);
    match event.kind.as_str() {
        "message" if is_of_load => {
            let number = event.message_id.and_then(|id| id.parse().ok());
            let has_body = event.body.is_some_and(|text| text.len() == BODY_BYTES - 2);
            ledger
                .lock()
                .reach(number.expect("the id is a number"), Sink::Webhook, has_body);
        }
        "message" | "changed" => office.take_event(event),
        "gap" => {
            let findings = &mut ledger.lock().findings;
            findings.not_at_webhook.add(format!("{event:?}"));
        }
        _ => {}
    }
}

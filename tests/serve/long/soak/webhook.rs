//! The webhook receiver. It reports the steady load's events to the ledger, and each conversation's
//! events to its mirror.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, thread};

use ringpost_testkit::ledger::Sink;
use ringpost_testkit::{Cluster, violations};
use serde::Deserialize;

use crate::conversations::Context;
use crate::load::{BODY_BYTES, is_user};

/// Simulated processing time per request, as for a backend with a database. The nodes batch further
/// events in the meantime.
const PROCESSING_TIME: Duration = Duration::from_millis(100);

#[derive(Deserialize)]
struct Request {
    events: Vec<Event>,
}

/// A feed event, as documented in `docs/reference/webhooks.md`.
#[derive(Debug, Deserialize)]
pub struct Event {
    #[serde(rename = "type")]
    kind: String,
    pub id: String,
    pub stream: Option<String>,
    from: Option<String>,
    pub message_id: Option<String>,
    /// Every message body in the soak is a string.
    pub body: Option<String>,
    pub state: Option<String>,
    pub version: Option<u64>,
}

/// A receiver that is bound but not yet serving.
pub struct Webhook(TcpListener);

impl Webhook {
    /// Binds a receiver and configures the nodes to post to it.
    pub fn attach(cluster: Cluster) -> (Cluster, Self) {
        let listener = TcpListener::bind((cluster.ip, 0)).expect("a port is free");
        let url = format!(
            "http://{}/",
            listener.local_addr().expect("the listener is bound")
        );
        let secret = cluster.directory.join("webhook-secret");
        fs::write(&secret, "whsec_SecretOfTheTestedBackend").expect("the file can be written");
        let cluster = cluster
            .with(&["--webhook-url", &url])
            .with(&["--webhook-secret-file", &secret.display().to_string()])
            .with(&["--webhook-events", "message,changed,unread"]);
        (cluster, Self(listener))
    }

    /// Serves until the process exits, with one thread per connection. Each node opens at most 32.
    pub fn serve(self, context: Arc<Context>) {
        thread::spawn(move || {
            for connection in self.0.incoming().flatten() {
                let context = Arc::clone(&context);
                // An error means that the node exited or timed out, in which case the events are
                // resent.
                thread::spawn(move || serve_connection(&connection, &context));
            }
        });
    }
}

fn serve_connection(mut connection: &TcpStream, context: &Context) -> io::Result<()> {
    let mut input = BufReader::new(connection);
    while let Some(length) = read_head(&mut input)? {
        let mut body = vec![0; length];
        input.read_exact(&mut body)?;
        match serde_json::from_slice(&body) {
            Ok(Request { events }) => {
                for event in events {
                    record(event, context);
                }
            }
            Err(error) => {
                let example = format!("invalid request: {error}");
                context.ledger.lock().report(violations::WEBHOOK, example);
            }
        }
        thread::sleep(PROCESSING_TIME);
        connection.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")?;
    }
    Ok(())
}

/// Reads a request head and returns the content length, or `None` at EOF.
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

fn record(event: Event, context: &Context) {
    let is_from_load = event.from.as_deref().is_some_and(is_user);
    match event.kind.as_str() {
        "message" if is_from_load => {
            let number = event.message_id.and_then(|id| id.parse().ok());
            let number = number.expect("the ID is a number");
            let has_body = event.body.is_some_and(|text| text.len() == BODY_BYTES - 2);
            context
                .ledger
                .lock()
                .deliver_to_sink(number, Sink::Webhook, has_body);
        }
        "message" | "changed" => context.on_webhook_event(event),
        "gap" => context
            .ledger
            .lock()
            .report(violations::WEBHOOK, format_args!("{event:?}")),
        _ => {}
    }
}

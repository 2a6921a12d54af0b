//! A scriptable handler: it treats message bodies as commands, and reports its calls to the test.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};

use ringpost::error::ErrorCode;
use ringpost::handler::{Recipient, Rejection, SessionError};
use ringpost::id::{RoomName, UserId};
use ringpost::{Body, Handler, Incoming, Session, Verdict};
use ringpost_testkit::TIMEOUT;
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use super::ring::Ring;

#[derive(Clone)]
pub struct Script {
    calls: Sender<String>,
    /// Each permit unblocks one waiting handler call.
    pub gate: Arc<Semaphore>,
    /// The most recently opened session.
    pub last: Arc<Mutex<Option<Session>>>,
}

/// The calls reported by the handlers on all nodes, in order.
pub struct Calls(Receiver<String>);

impl Calls {
    #[track_caller]
    pub fn next(&self) -> String {
        // The node waits several seconds before it closes a client that has stopped reading.
        self.0.recv_timeout(2 * TIMEOUT).expect("a call")
    }

    /// Asserts that the next calls are `calls`, in order.
    #[track_caller]
    pub fn expect(&self, calls: &[&str]) {
        for call in calls {
            assert_eq!(self.next(), *call);
        }
    }
}

pub fn user(name: &str) -> UserId {
    UserId::new(name).unwrap()
}

pub fn room(name: &str) -> RoomName {
    RoomName::new(name).unwrap()
}

/// Builds a `send` request with a string body.
pub fn text_message(to: &Value, id: &str, text: &str) -> Value {
    json!({"type": "send", "id": id, "to": to, "body": text})
}

impl Script {
    pub fn start(nodes: usize) -> (Ring, Self, Calls) {
        let (calls, receiver) = channel();
        let script = Self {
            calls,
            gate: Arc::new(Semaphore::new(0)),
            last: Arc::default(),
        };
        let ring = Ring::start(nodes, || script.clone());
        (ring, script, Calls(receiver))
    }

    fn report(&self, session: &Session, what: &str) {
        let _ = self.calls.send(format!("{what} {}", session.user()));
    }
}

/// Number of messages that a session has sent so far.
struct Count(AtomicU64);

#[ringpost::async_trait]
impl Handler for Script {
    async fn on_open(&self, session: &Session) {
        session.insert(Count(AtomicU64::new(0)));
        *self.last.lock().unwrap() = Some(session.clone());
        self.report(session, "open");
        assert!(!session.user().as_str().starts_with("unlucky"), "unlucky");
    }

    async fn on_message(&self, session: &Session, message: Incoming) -> Verdict {
        let count = session.get::<Count>().unwrap();
        let count = count.0.fetch_add(1, Ordering::Relaxed) + 1;
        let host = user("host");
        let text = message.body.text().unwrap_or_default();
        let (command, rest) = text.split_once(' ').unwrap_or((&text, ""));
        match command {
            "reject" => return Verdict::reject("not that"),
            "limit" => return Verdict::Reject(ErrorCode::RateLimited.into()),
            "to" => return Verdict::rewrite(&user(rest), "for you"),
            "all" => {
                let body = Body::json(&json!({"from": session.user().as_str()})).unwrap();
                return Verdict::rewrite(Recipient::Everyone, body);
            }
            "count" => session.send(&host, count.to_string()),
            "where" => session.send(&host, session.remote_addr().to_string()),
            "claims" => session.send(&host, format!("{:?}", session.claims())),
            "join" => {
                let joined = session.join(&room(rest)).await;
                session.send(&host, format!("{joined:?}"))
            }
            "leave" => session.send(&host, session.leave(&room(rest)).to_string()),
            "long" => {
                return Verdict::rewrite(&user("bob"), "x".repeat(rest.parse().unwrap()));
            }
            "close" => session.close_with(rest.parse().unwrap(), "closed by the handler"),
            "panic" => panic!("{rest}"),
            "wait" => {
                self.report(session, "waits");
                self.gate.acquire().await.unwrap().forget();
                return Verdict::Pass;
            }
            _ => return Verdict::Pass,
        };
        Verdict::Handled
    }

    async fn on_join(&self, session: &Session, room: &RoomName) -> Result<(), Rejection> {
        if room.as_str().starts_with("staff") && session.user().as_str() != "boss" {
            return Err(Rejection::new(ErrorCode::NotAllowed, "for staff"));
        }
        Ok(())
    }

    async fn on_call(
        &self,
        session: &Session,
        method: &str,
        argument: &Body,
    ) -> Option<Result<Body, Rejection>> {
        match method {
            "greet" => Some(Ok(format!("{} {argument}", session.user()).into())),
            "reject" => Some(Err(Rejection::new(ErrorCode::NotAllowed, "not that"))),
            _ => None,
        }
    }

    async fn on_error(&self, session: &Session, error: SessionError) {
        self.report(session, &format!("{error:?}"));
    }

    async fn on_close(&self, session: &Session) {
        if session.user().as_str().starts_with("endless") {
            self.report(session, "waits");
            self.gate.acquire().await.unwrap().forget();
        }
        self.report(session, "close");
    }
}

//! Drives the Rust client's state machine with simulated connections and time, in place of its
//! Tokio tasks.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt as _;
use rand::seq::SliceRandom as _;
use ringpost::client::machine::{
    Attempt, Caller, ConnectionId, Input, Machine, RequestKind, RequestResult,
};
use ringpost::client::{Error, Options, Position, SendError, Target};
use ringpost_net::runtime::clock::Clock as _;
use serde_json::Value;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::{Semaphore, oneshot};

use super::client::{Call, Library};
use super::socket::{Received, handshake};
use super::world::{Event, World};

/// The Rust client's state, which lasts until the app stops.
pub struct RustClient {
    pub machine: Machine,
    links: Vec<Link>,
    /// The app's pending requests, oldest first.
    calls: Vec<(Call, oneshot::Receiver<RequestResult>)>,
    permits: Arc<Semaphore>,
    /// When the next [`Event::Timer`] fires.
    timer_at: u64,
}

/// A connection opened at the state machine's request.
struct Link {
    id: ConnectionId,
    /// Index into `World::connections`.
    connection: usize,
    node: Target,
    texts: UnboundedReceiver<Bytes>,
}

impl RustClient {
    /// Returns whether this request from the app is still pending.
    pub fn awaits(&self, call: Call) -> bool {
        self.calls.iter().any(|(open, _)| *open == call)
    }

    fn take_outcomes(&mut self) -> Vec<(Call, RequestResult)> {
        let mut outcomes = Vec::new();
        self.calls.retain_mut(|(call, reply)| {
            let outcome = reply.try_recv().ok();
            let is_open = outcome.is_none();
            outcomes.extend(outcome.map(|outcome| (*call, outcome)));
            is_open
        });
        outcomes
    }
}

impl World {
    /// Creates a Rust client that is configured with every machine's URL and resumes its inbox from
    /// `resume`.
    pub fn new_rust_client(&mut self, client: usize, resume: Option<Position>) -> RustClient {
        let behavior = self.clients[client].behavior;
        let mut options = Options::default();
        options.resume = resume;
        options.keep_trying = true;
        options.follow_redirects = behavior.follows_redirects;
        options.auto_ack = behavior.auto_ack;
        options.wait_out_overload = !self.is_greedy(client);
        // With the default timeouts, a client could still be waiting when the run ends.
        options.connect_timeout = Duration::from_secs(8);
        options.backoff_max = Duration::from_secs(2);
        let urls = (0..self.machines.len()).map(|machine| format!("ws://m{machine}:2"));
        let mut nodes: Vec<Target> = urls.map(|url| url.parse().expect("a URL")).collect();
        nodes.shuffle(&mut self.rng);
        RustClient {
            machine: Machine::new(self.clock.now(), nodes, options, self.rng.random()),
            links: Vec::new(),
            calls: Vec::new(),
            permits: Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)),
            timer_at: 0,
        }
    }

    /// Returns an app's Rust client, or `None` if the app is stopped or uses a Centrifugo SDK.
    pub fn rust_client(&mut self, client: usize) -> Option<&mut RustClient> {
        match &mut self.clients[client].library {
            Some(Library::Rust(library)) => Some(library),
            Some(Library::Centrifugo(_)) | None => None,
        }
    }

    /// Submits an app's request to the state machine. [`Self::run_rust_client`] writes it to the
    /// connection.
    pub fn request(&mut self, client: usize, call: Call, kind: RequestKind, request: &Value) {
        let id = request["id"].as_str().expect("a request has an ID");
        let text = request.to_string();
        let now = self.clock.now();
        self.call(client, call, |machine, caller| {
            machine.request(now, id, text, kind, caller)
        });
    }

    /// Like [`Self::request`], but lets `submit` pass the request to the state machine.
    pub fn call(
        &mut self,
        client: usize,
        call: Call,
        submit: impl FnOnce(&mut Machine, Caller) -> Result<(), SendError>,
    ) {
        let library = self
            .rust_client(client)
            .expect("only a running Rust client makes calls");
        let permit = Arc::clone(&library.permits).try_acquire_owned();
        let (outcome, reply) = oneshot::channel();
        library.calls.push((call, reply));
        let result = submit(
            &mut library.machine,
            (outcome, permit.expect("there is no limit")),
        );
        if let Err(error) = result {
            self.ledger
                .fail(format!("client {client} cannot make {call:?}: {error}"));
        }
    }

    /// Passes input from a connection to the state machine.
    pub fn rust_client_receives(&mut self, connection: usize, received: Received) {
        self.observe_received(connection, &received);
        let client = self.connections[connection].client;
        let now = self.clock.now();
        let Some(library) = self.rust_client(client) else {
            return;
        };
        let mut links = library.links.iter();
        let Some(link) = links.find(|link| link.connection == connection) else {
            return;
        };
        let node = link.node.clone();
        let reason = String::new();
        let input = match received {
            Received::Upgrade | Received::Ping => Input::Activity,
            Received::Text(text) => Input::text(text),
            Received::Redirect(url) => Input::redirect(url),
            Received::Rejection {
                status,
                retry_after,
            } => Input::Ended(Error::Rejected {
                node,
                status,
                response: reason,
                retry_after,
            }),
            Received::Close(code) => Input::Ended(Error::Closed { node, code, reason }),
            Received::End => Input::Ended(Error::Broken { node, reason }),
        };
        library.machine.handle(now, link.id, input);
        self.run_rust_client(client);
    }

    /// Runs the state machine until it is idle, delivering its events and outcomes to the app.
    pub fn run_rust_client(&mut self, client: usize) {
        let now = self.clock.now();
        while let Some(library) = self.rust_client(client) {
            let events: Vec<_> = std::iter::from_fn(|| library.machine.take_event(now)).collect();
            let outcomes = library.take_outcomes();
            let attempt = library.machine.attempt.take();
            let is_due = library
                .machine
                .next_deadline()
                .is_some_and(|deadline| deadline <= now);
            if events.is_empty() && outcomes.is_empty() && attempt.is_none() {
                if !is_due {
                    self.write_links(client);
                    return self.set_timer(client);
                }
                library.machine.tick(now);
            }
            if let Some(attempt) = attempt {
                self.make_attempt(client, attempt);
            }
            // Deliver outcomes first, because the last event may stop the app.
            for (call, outcome) in outcomes {
                self.handle_outcome(client, call, outcome);
            }
            for event in events {
                self.handle_client_event(client, event);
            }
        }
    }

    fn make_attempt(&mut self, client: usize, attempt: Attempt) {
        let host = attempt.node.to_string();
        let machine = host[1..2]
            .parse()
            .expect("there are fewer than ten machines");
        // After a redirect, the client authenticates with the ticket in the path instead.
        let token = attempt.is_configured.then(|| self.issue_token(client));
        let head = handshake(&host, &attempt.path, token.as_deref());
        let connection = self.connect(client, machine, head);
        self.observe_handshake(connection, &attempt.path);
        if let Some(library) = self.rust_client(client) {
            library.links.push(Link {
                id: attempt.id,
                connection,
                node: attempt.node,
                texts: attempt.texts,
            });
        }
    }

    /// Writes the frames that the state machine has queued, and closes any connection whose queue
    /// it has dropped.
    fn write_links(&mut self, client: usize) {
        let Some(library) = self.rust_client(client) else {
            return;
        };
        let mut work = Vec::new();
        library.links.retain_mut(|link| {
            let texts: Vec<_> = std::iter::from_fn(|| link.texts.try_recv().ok()).collect();
            let is_dropped = link.texts.try_recv() == Err(TryRecvError::Disconnected);
            work.push((link.connection, texts, is_dropped));
            !is_dropped
        });
        for (connection, texts, is_dropped) in work {
            if !self.connections[connection].has_ended {
                for text in &texts {
                    self.observe_request(connection, text);
                }
                self.write_texts(connection, &texts);
            }
            if is_dropped {
                self.close(connection);
            }
        }
    }

    fn set_timer(&mut self, client: usize) {
        let instant = self.clock.now();
        let now = self.now;
        let Some(library) = self.rust_client(client) else {
            return;
        };
        let Some(deadline) = library.machine.next_deadline() else {
            return;
        };
        let wait = (deadline - instant).as_nanos().div_ceil(1000);
        let wait = u64::try_from(wait).expect("no wait is longer than a year");
        if library.timer_at <= now || now + wait < library.timer_at {
            library.timer_at = now + wait;
            self.after(wait, Event::Timer(client));
        }
    }
}

//! Runs the client's state machine against scripted connections.

mod connecting;
mod conversations;
mod moving;
mod overload;
mod random;
mod random_conversation;
mod rooms;
mod sending;

use std::sync::Arc;

use tokio::sync::Semaphore;
use tokio::sync::mpsc::error::TryRecvError;

use super::*;
use crate::messages::Changed;

const SECOND: Duration = Duration::from_secs(1);

/// An effect of the machine.
#[derive(Debug, PartialEq, Eq)]
enum Output {
    Connect {
        connection: ConnectionId,
        target: String,
        path: String,
        given: bool,
    },
    Write(ConnectionId, String),
    Settle(u64, RequestResult),
    Close(ConnectionId),
}

/// A machine, the time, and the outputs that the test has not taken yet.
struct Script {
    machine: Machine,
    now: Instant,
    outputs: Vec<Output>,
    /// The queues of open connections.
    queues: BTreeMap<ConnectionId, UnboundedReceiver<Bytes>>,
    permits: Arc<Semaphore>,
    /// Requests without an outcome, by their numbers.
    waiting: BTreeMap<u64, oneshot::Receiver<RequestResult>>,
    /// Number of the last request.
    asked: u64,
}

impl Script {
    /// Creates a client of these nodes, for the user alice.
    fn of(nodes: &[&str], change: impl FnOnce(&mut Options)) -> Self {
        let mut options = Options::for_user("alice");
        // Its requests would be in the outputs of every test.
        options.catch_up = false;
        change(&mut options);
        let nodes = nodes.iter().map(|node| node.parse().unwrap()).collect();
        let now = Instant::now();
        let mut script = Self {
            machine: Machine::new(now, nodes, options, 7),
            now,
            outputs: Vec::new(),
            queues: BTreeMap::new(),
            permits: Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)),
            waiting: BTreeMap::new(),
            asked: 0,
        };
        script.pass(Duration::ZERO);
        script
    }

    /// Creates a client that node `n1` at `a:1` has welcomed.
    fn welcomed(change: impl FnOnce(&mut Options)) -> (Self, ConnectionId) {
        let mut script = Self::of(&["a:1"], change);
        let connection = script.connects_to("a:1");
        script.welcome(connection, "n1");
        (script, connection)
    }

    fn pass(&mut self, time: Duration) {
        self.now += time;
        self.machine.tick(self.now);
        while self
            .machine
            .next_deadline()
            .is_some_and(|at| at <= self.now)
        {
            self.machine.tick(self.now);
        }
        self.collect();
    }

    /// Advances the time to the next deadline.
    fn pass_to_deadline(&mut self) {
        let deadline = self.machine.next_deadline().expect("a deadline");
        self.pass(deadline.saturating_duration_since(self.now));
    }

    fn collect(&mut self) {
        if let Some(attempt) = self.machine.attempt.take() {
            self.queues.insert(attempt.id, attempt.texts);
            self.outputs.push(Output::Connect {
                connection: attempt.id,
                target: attempt.node.to_string(),
                path: attempt.path,
                given: attempt.given,
            });
        }
        let mut closed = Vec::new();
        for (connection, queue) in &mut self.queues {
            let end = loop {
                match queue.try_recv() {
                    Ok(text) => {
                        let text = String::from_utf8(text.to_vec()).unwrap();
                        self.outputs.push(Output::Write(*connection, text));
                    }
                    Err(end) => break end,
                }
            };
            if end == TryRecvError::Disconnected {
                closed.push(*connection);
            }
        }
        let outputs = &mut self.outputs;
        self.waiting.retain(|number, reply| match reply.try_recv() {
            Ok(outcome) => {
                outputs.push(Output::Settle(*number, outcome));
                false
            }
            Err(_) => true,
        });
        self.queues.retain(|id, _| !closed.contains(id));
        self.outputs.extend(closed.into_iter().map(Output::Close));
    }

    fn input(&mut self, connection: ConnectionId, input: Input) {
        if matches!(input, Input::Ended(_)) {
            self.queues.remove(&connection);
        }
        self.machine.handle(self.now, connection, input);
        self.collect();
    }

    /// Answers the handshake of a connection with a redirect.
    fn redirected(&mut self, connection: ConnectionId, url: &str) {
        self.queues.remove(&connection);
        let redirect = Redirect {
            url: url.to_owned(),
            ..Redirect::default()
        };
        let redirect = Input::Text(Ok(ServerMessage::Redirect(redirect)), String::new());
        self.input(connection, redirect);
    }

    fn end(&self) -> Option<&Error> {
        self.machine.end.as_ref()
    }

    /// Makes a request and returns its number.
    fn ask(
        &mut self,
        make: impl FnOnce(&mut Machine, Caller) -> Result<(), SendError>,
    ) -> Result<u64, SendError> {
        let (reply, waiting) = oneshot::channel();
        let permit = Arc::clone(&self.permits).try_acquire_owned().unwrap();
        make(&mut self.machine, (reply, permit))?;
        self.asked += 1;
        self.waiting.insert(self.asked, waiting);
        self.collect();
        Ok(self.asked)
    }

    fn text(&mut self, connection: ConnectionId, text: &str) {
        self.input(connection, Input::Text(parse(text), text.to_owned()));
    }

    fn welcome(&mut self, connection: ConnectionId, node: &str) {
        let text = format!(r#"{{"type":"welcome","node":"{node}","heartbeat_ms":20000}}"#);
        self.text(connection, &text);
    }

    /// After a lost connection, waits for the next one and returns it before its welcome.
    fn connects_again(&mut self) -> ConnectionId {
        self.outputs();
        while !self
            .outputs
            .iter()
            .any(|output| matches!(output, Output::Connect { .. }))
        {
            self.pass_to_deadline();
        }
        self.connects_to("a:1")
    }

    fn welcome_at(&mut self, connection: ConnectionId, epoch: &str, offset: u64) {
        let text = format!(
            r#"{{"type":"welcome","node":"n","epoch":"{epoch}","offset":{offset},"recovered":true}}"#
        );
        self.text(connection, &text);
    }

    fn message(&mut self, connection: ConnectionId, id: &str, offset: Option<u64>) {
        let position = offset.map_or(String::new(), |offset| {
            format!(r#""epoch":"e","offset":{offset},"#)
        });
        let text = format!(
            r#"{{"type":"message","stream":"inbox",{position}"id":"{id}","from":"bob","to":{{"user":"alice"}},"body":1,"ts":1}}"#
        );
        self.text(connection, &text);
    }

    fn sent(&mut self, connection: ConnectionId, id: &str) {
        let text = format!(r#"{{"type":"receipt","id":"{id}","status":"sent"}}"#);
        self.text(connection, &text);
    }

    fn failed(&mut self, connection: ConnectionId, id: &str, code: &str) {
        let text = format!(
            r#"{{"type":"receipt","id":"{id}","status":"failed","error":{{"code":"{code}","message":"x","retry":true}}}}"#
        );
        self.text(connection, &text);
    }

    fn broken(&mut self, connection: ConnectionId) {
        let node = "a:1".parse().unwrap();
        let reason = "gone".to_owned();
        self.input(connection, Input::Ended(Error::Broken { node, reason }));
    }

    fn closed(&mut self, connection: ConnectionId, code: u16) {
        let node = "a:1".parse().unwrap();
        let reason = String::new();
        self.input(
            connection,
            Input::Ended(Error::Closed { node, code, reason }),
        );
    }

    fn request(&mut self, id: &str, repeatable: bool) -> u64 {
        let kind = if repeatable {
            RequestKind::Other
        } else {
            RequestKind::AtMostOnce
        };
        self.try_request(id, kind).unwrap()
    }

    /// Makes a request whose text is its id.
    fn try_request(&mut self, id: &str, kind: RequestKind) -> Result<u64, SendError> {
        let now = self.now;
        self.ask(|machine, caller| machine.request(now, id, id.to_owned(), kind, caller))
    }

    /// Takes the outcomes of requests. Drops other outputs.
    fn outcomes(&mut self) -> Vec<(u64, RequestResult)> {
        let settled = |output| match output {
            Output::Settle(number, outcome) => Some((number, outcome)),
            _ => None,
        };
        self.outputs().into_iter().filter_map(settled).collect()
    }

    fn outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.outputs)
    }

    /// Takes the written texts with their connections. Drops other outputs.
    fn writes(&mut self) -> Vec<(ConnectionId, String)> {
        let written = |output| match output {
            Output::Write(connection, text) => Some((connection, text)),
            _ => None,
        };
        self.outputs().into_iter().filter_map(written).collect()
    }

    /// Takes the only connection attempt, with its node and path.
    fn connects(&mut self) -> (ConnectionId, String, String, bool) {
        let mut found = Vec::new();
        for output in self.outputs() {
            if let Output::Connect {
                connection,
                target,
                path,
                given,
            } = output
            {
                found.push((connection, target, path, given));
            }
        }
        assert_eq!(found.len(), 1, "{found:?}");
        found.remove(0)
    }

    fn connects_to(&mut self, node: &str) -> ConnectionId {
        let (connection, target, ..) = self.connects();
        assert_eq!(target, node);
        connection
    }

    fn event(&mut self) -> Option<Event> {
        let event = self.machine.take_event(self.now);
        self.collect();
        event
    }

    fn events(&mut self) -> Vec<Event> {
        std::iter::from_fn(|| self.event()).collect()
    }

    /// Takes the ids of the queued messages.
    fn messages(&mut self) -> Vec<String> {
        let id = |event| match event {
            Event::Message(Message { id, .. }) => Some(id),
            _ => None,
        };
        self.events().into_iter().filter_map(id).collect()
    }
}

fn connect_error() -> Error {
    Error::Connect {
        os_error: None,
        node: "a:1".parse().unwrap(),
        reason: "refused".to_owned(),
    }
}

fn rejection(status: u16) -> Error {
    Error::Rejected {
        node: "a:1".parse().unwrap(),
        status,
        answer: status.to_string(),
        retry_after: None,
    }
}

#[test]
fn after_a_silence_the_client_pings_and_then_reconnects() {
    let (mut script, first) = Script::welcomed(|_| {});
    script.pass(30 * SECOND);
    let ping = r#"{"type":"ping"}"#.to_owned();
    assert_eq!(script.writes(), [(first, ping.clone())]);
    script.input(first, Input::Heard);
    script.pass(10 * SECOND);
    assert_eq!(script.outputs(), []);
    script.pass(20 * SECOND);
    assert_eq!(script.writes(), [(first, ping)]);
    script.pass(10 * SECOND);
    assert_eq!(script.outputs(), [Output::Close(first)]);
    script.pass_to_deadline();
    script.connects_to("a:1");
}

#[test]
fn a_program_that_takes_no_events_stops_reads_but_not_pings() {
    let (mut script, first) = Script::welcomed(|options| options.events_ahead = 2);
    script.event();
    script.message(first, "1", None);
    assert!(script.machine.has_room_for_events());
    script.message(first, "2", None);
    assert!(!script.machine.has_room_for_events());
    script.outputs();
    for _ in 0..5 {
        script.pass(5 * SECOND);
        assert_eq!(script.writes(), [(first, r#"{"type":"ping"}"#.to_owned())]);
    }
    script.event();
    assert!(script.machine.has_room_for_events());
    script.pass(20 * SECOND);
    assert_eq!(script.outputs(), []);
}

#[test]
fn taken_messages_are_acked_together_and_close_acks_the_rest() {
    let (mut script, first) = Script::welcomed(|_| {});
    script.outputs();
    for (id, offset) in [("1", 1), ("2", 2), ("3", 3)] {
        script.message(first, id, Some(offset));
    }
    script.pass(SECOND);
    assert_eq!(script.outputs(), [], "no message was taken");
    for _ in 0..3 {
        script.event();
    }
    script.pass(Duration::from_millis(100));
    let ack =
        |offset| format!(r#"{{"type":"ack","stream":"inbox","epoch":"e","offset":{offset}}}"#);
    assert_eq!(script.writes(), [(first, ack(2))]);
    assert_eq!(script.messages(), ["3"]);
    script.machine.close(script.now);
    script.collect();
    let expected = Output::Write(first, ack(3));
    assert_eq!(script.outputs(), [expected, Output::Close(first)]);
}

#[test]
fn without_auto_ack_only_the_program_acks() {
    let (mut script, first) = Script::welcomed(|options| options.auto_ack = false);
    script.message(first, "1", Some(1));
    assert_eq!(script.messages(), ["1"]);
    script.outputs();
    script.pass(SECOND);
    assert_eq!(script.outputs(), []);
    let position = Position::new("e", 1);
    script.machine.acks.want(script.now, position);
    script.pass(SECOND);
    assert_eq!(script.writes().len(), 1);
}

#[test]
fn the_last_ack_is_repeated_after_a_reconnect() {
    let (mut script, first) = Script::welcomed(|_| {});
    script.message(first, "1", Some(1));
    script.messages();
    script.pass(SECOND);
    assert_eq!(script.writes().len(), 1);
    script.broken(first);
    script.pass_to_deadline();
    let second = script.connects_to("a:1");
    script.welcome(second, "n1");
    let ack = r#"{"type":"ack","stream":"inbox","epoch":"e","offset":1}"#;
    assert_eq!(script.writes(), [(second, ack.to_owned())]);
}

#[test]
fn errors_and_unknown_messages_become_events() {
    let (mut script, first) = Script::welcomed(|_| {});
    script.events();
    script.text(
        first,
        r#"{"type":"error","code":"bad_request","message":"x"}"#,
    );
    script.text(first, r#"{"type":"news"}"#);
    script.text(first, "what?");
    let events = script.events();
    assert!(
        matches!(&events[..], [Event::Error { code, .. }, Event::Other(news), Event::Error { .. }]
            if code == "bad_request" && news.contains("news")),
        "{events:?}"
    );
    script.message(first, "1", None);
    assert_eq!(script.messages(), ["1"]);
}

#[test]
fn very_long_times_do_not_overflow() {
    let (mut script, first) = Script::welcomed(|options| {
        options.connect_timeout = Duration::MAX;
        options.close_timeout = Duration::MAX;
        options.backoff_first = Duration::MAX;
    });
    let later = format!(
        r#"{{"type":"redirect","url":"/ws","reason":"moved","after_ms":{0}}}"#,
        u64::MAX
    );
    script.text(first, &later);
    script.request("1", true);
    script.machine.close(script.now);
    script.broken(first);
    assert!(script.machine.next_deadline().is_some());

    let (mut script, first) = Script::welcomed(|options| {
        options.backoff_min = Duration::MAX;
        options.backoff_first = Duration::MAX;
        options.backoff_max = Duration::MAX;
    });
    script.broken(first);
    script.pass_to_deadline();
    script.connects_to("a:1");

    let next = format!(
        r#"{{"type":"welcome","node":"n","heartbeat_ms":{}}}"#,
        u64::MAX
    );
    let mut script = Script::of(&["a:1"], |_| {});
    let connection = script.connects_to("a:1");
    script.text(connection, &next);
    assert!(script.machine.next_deadline().is_some());
}

#[test]
fn a_full_queue_drops_notices_but_not_the_last_event() {
    let (mut script, first) = Script::welcomed(|options| options.events_ahead = 1);
    for _ in 0..100 {
        script.text(first, r#"{"type":"news"}"#);
    }
    script.closed(first, 4510);
    let events = script.events();
    assert_eq!(events.len(), 1 + NOTICES_AHEAD + 1);
    assert!(matches!(events.last(), Some(Event::Ended(_))));
}

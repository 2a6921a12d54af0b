//! Drives the client's state machine with scripted connections and a simulated clock.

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

/// An observable effect of the machine.
#[derive(Debug, PartialEq, Eq)]
enum Output {
    Connect {
        connection: ConnectionId,
        target: String,
        path: String,
        is_configured: bool,
    },
    Write(ConnectionId, String),
    Settle(u64, RequestResult),
    Close(ConnectionId),
}

/// The test harness: a machine, a simulated clock, and the outputs that the test has yet to
/// inspect.
struct Script {
    machine: Machine,
    now: Instant,
    outputs: Vec<Output>,
    /// The outgoing queue of each open connection.
    queues: BTreeMap<ConnectionId, UnboundedReceiver<Bytes>>,
    permits: Arc<Semaphore>,
    /// Result channels of the pending requests, keyed by request number.
    pending: BTreeMap<u64, oneshot::Receiver<RequestResult>>,
    /// The number of the last request submitted.
    last_request: u64,
}

impl Script {
    /// Creates a client for the user `alice`, configured with the given nodes.
    fn new(nodes: &[&str], configure: impl FnOnce(&mut Options)) -> Self {
        let mut options = Options::for_user("alice");
        // Catch-up requests would otherwise appear in every test's outputs.
        options.catch_up = false;
        configure(&mut options);
        let nodes = nodes.iter().map(|node| node.parse().unwrap()).collect();
        let now = Instant::now();
        let mut script = Self {
            machine: Machine::new(now, nodes, options, 7),
            now,
            outputs: Vec::new(),
            queues: BTreeMap::new(),
            permits: Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)),
            pending: BTreeMap::new(),
            last_request: 0,
        };
        script.advance(Duration::ZERO);
        script
    }

    /// Creates a client that is connected to node `n1` at `a:1`.
    fn welcomed(configure: impl FnOnce(&mut Options)) -> (Self, ConnectionId) {
        let mut script = Self::new(&["a:1"], configure);
        let connection = script.expect_attempt_at("a:1");
        script.welcome(connection, "n1");
        (script, connection)
    }

    /// Advances the clock by `time` and fires every timer that becomes due.
    fn advance(&mut self, time: Duration) {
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

    /// Advances the clock to the machine's next deadline.
    fn advance_to_deadline(&mut self) {
        let deadline = self.machine.next_deadline().expect("a deadline");
        self.advance(deadline.saturating_duration_since(self.now));
    }

    /// Records the machine's connection attempts, writes, results and closes in `outputs`.
    fn collect(&mut self) {
        if let Some(attempt) = self.machine.attempt.take() {
            self.queues.insert(attempt.id, attempt.texts);
            self.outputs.push(Output::Connect {
                connection: attempt.id,
                target: attempt.node.to_string(),
                path: attempt.path,
                is_configured: attempt.is_configured,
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
        self.pending.retain(|number, reply| match reply.try_recv() {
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

    /// Responds to a connection's handshake with a redirect.
    fn receive_redirect(&mut self, connection: ConnectionId, url: &str) {
        self.queues.remove(&connection);
        let redirect = Redirect {
            url: url.to_owned(),
            ..Redirect::default()
        };
        let redirect = Input::Text(Ok(ServerMessage::Redirect(redirect)), String::new());
        self.input(connection, redirect);
    }

    /// Returns the error that stopped the client, if it has stopped.
    fn end(&self) -> Option<&Error> {
        self.machine.end.as_ref()
    }

    /// Submits a request and returns its number.
    fn submit(
        &mut self,
        make: impl FnOnce(&mut Machine, Caller) -> Result<(), SendError>,
    ) -> Result<u64, SendError> {
        let (reply, pending) = oneshot::channel();
        let permit = Arc::clone(&self.permits).try_acquire_owned().unwrap();
        make(&mut self.machine, (reply, permit))?;
        self.last_request += 1;
        self.pending.insert(self.last_request, pending);
        self.collect();
        Ok(self.last_request)
    }

    /// Delivers `text` to the client as a WebSocket text frame.
    fn receive_text(&mut self, connection: ConnectionId, text: &str) {
        self.input(connection, Input::Text(parse(text), text.to_owned()));
    }

    /// Completes the handshake with a `welcome` from `node` that sets a 20 s heartbeat.
    fn welcome(&mut self, connection: ConnectionId, node: &str) {
        let text = format!(r#"{{"type":"welcome","node":"{node}","heartbeat_ms":20000}}"#);
        self.receive_text(connection, &text);
    }

    /// Advances the clock until the client reconnects, and returns the new connection before its
    /// `welcome`.
    fn await_reconnect(&mut self) -> ConnectionId {
        self.take_outputs();
        while !self
            .outputs
            .iter()
            .any(|output| matches!(output, Output::Connect { .. }))
        {
            self.advance_to_deadline();
        }
        self.expect_attempt_at("a:1")
    }

    /// Completes the handshake with a `welcome` that resumes the inbox at `epoch` and `offset`.
    fn welcome_at(&mut self, connection: ConnectionId, epoch: &str, offset: u64) {
        let text = format!(
            r#"{{"type":"welcome","node":"n","epoch":"{epoch}","offset":{offset},"recovered":true}}"#
        );
        self.receive_text(connection, &text);
    }

    /// Delivers the inbox message `id`. It is stored at `offset`, or transient if that is `None`.
    fn receive_message(&mut self, connection: ConnectionId, id: &str, offset: Option<u64>) {
        let position = offset.map_or(String::new(), |offset| {
            format!(r#""epoch":"e","offset":{offset},"#)
        });
        let text = format!(
            r#"{{"type":"message","stream":"inbox",{position}"id":"{id}","from":"bob","to":{{"user":"alice"}},"body":1,"ts":1}}"#
        );
        self.receive_text(connection, &text);
    }

    /// Delivers a `sent` receipt for the request `id`.
    fn receive_sent_receipt(&mut self, connection: ConnectionId, id: &str) {
        let text = format!(r#"{{"type":"receipt","id":"{id}","status":"sent"}}"#);
        self.receive_text(connection, &text);
    }

    /// Delivers a `failed` receipt for the request `id`, with the retryable error `code`.
    fn receive_failed_receipt(&mut self, connection: ConnectionId, id: &str, code: &str) {
        let text = format!(
            r#"{{"type":"receipt","id":"{id}","status":"failed","error":{{"code":"{code}","message":"x","retry":true}}}}"#
        );
        self.receive_text(connection, &text);
    }

    /// Breaks the connection without a close frame.
    fn disconnect(&mut self, connection: ConnectionId) {
        let node = "a:1".parse().unwrap();
        let reason = "gone".to_owned();
        self.input(connection, Input::Ended(Error::Broken { node, reason }));
    }

    /// Closes the connection from the node's side with the close code `code`.
    fn receive_close(&mut self, connection: ConnectionId, code: u16) {
        let node = "a:1".parse().unwrap();
        let reason = String::new();
        self.input(
            connection,
            Input::Ended(Error::Closed { node, code, reason }),
        );
    }

    /// Submits the request `id` and returns its number. A `retryable` request is resent after a
    /// reconnect. Otherwise it is sent at most once, like a transient message.
    fn submit_request(&mut self, id: &str, retryable: bool) -> u64 {
        let kind = if retryable {
            RequestKind::Other
        } else {
            RequestKind::AtMostOnce
        };
        self.try_submit_request(id, kind).unwrap()
    }

    /// Submits a request that uses its ID as its text.
    fn try_submit_request(&mut self, id: &str, kind: RequestKind) -> Result<u64, SendError> {
        let now = self.now;
        self.submit(|machine, caller| machine.request(now, id, id.to_owned(), kind, caller))
    }

    /// Drains the outputs and returns the request results.
    fn take_outcomes(&mut self) -> Vec<(u64, RequestResult)> {
        let settled = |output| match output {
            Output::Settle(number, outcome) => Some((number, outcome)),
            _ => None,
        };
        self.take_outputs()
            .into_iter()
            .filter_map(settled)
            .collect()
    }

    /// Drains the outputs. Tests ignore the result to discard the outputs of their setup.
    fn take_outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.outputs)
    }

    /// Drains the outputs and returns the sent messages, each with its connection.
    fn take_writes(&mut self) -> Vec<(ConnectionId, String)> {
        let written = |output| match output {
            Output::Write(connection, text) => Some((connection, text)),
            _ => None,
        };
        self.take_outputs()
            .into_iter()
            .filter_map(written)
            .collect()
    }

    /// Drains the outputs, which must include exactly one connection attempt. Returns its ID, its
    /// node, its path and whether the node is a configured one.
    fn expect_attempt(&mut self) -> (ConnectionId, String, String, bool) {
        let mut found = Vec::new();
        for output in self.take_outputs() {
            if let Output::Connect {
                connection,
                target,
                path,
                is_configured,
            } = output
            {
                found.push((connection, target, path, is_configured));
            }
        }
        assert_eq!(found.len(), 1, "{found:?}");
        found.remove(0)
    }

    fn expect_attempt_at(&mut self, node: &str) -> ConnectionId {
        let (connection, target, ..) = self.expect_attempt();
        assert_eq!(target, node);
        connection
    }

    /// Consumes the next event, as the application would.
    fn take_event(&mut self) -> Option<Event> {
        let event = self.machine.take_event(self.now);
        self.collect();
        event
    }

    fn take_events(&mut self) -> Vec<Event> {
        std::iter::from_fn(|| self.take_event()).collect()
    }

    /// Drains the events and returns the message IDs.
    fn take_message_ids(&mut self) -> Vec<String> {
        let id = |event| match event {
            Event::Message(Message { id, .. }) => Some(id),
            _ => None,
        };
        self.take_events().into_iter().filter_map(id).collect()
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
        response: status.to_string(),
        retry_after: None,
    }
}

#[test]
fn pings_a_silent_node_and_then_reconnects() {
    let (mut script, first) = Script::welcomed(|_| {});
    // The node is silent for 1.5 heartbeats, so the client pings it.
    script.advance(30 * SECOND);
    let ping = r#"{"type":"ping"}"#.to_owned();
    assert_eq!(script.take_writes(), [(first, ping.clone())]);
    // Any activity counts as a response, so the 10 s ping timeout does not fire.
    script.input(first, Input::Activity);
    script.advance(10 * SECOND);
    assert_eq!(script.take_outputs(), []);
    // After another 30 s of silence, the second ping goes unanswered and times out.
    script.advance(20 * SECOND);
    assert_eq!(script.take_writes(), [(first, ping)]);
    script.advance(10 * SECOND);
    assert_eq!(script.take_outputs(), [Output::Close(first)]);
    script.advance_to_deadline();
    script.expect_attempt_at("a:1");
}

#[test]
fn full_event_queue_pauses_reads_but_not_pings() {
    let (mut script, first) = Script::welcomed(|options| options.queued_events_max = 2);
    script.take_event();
    script.receive_message(first, "1", None);
    assert!(script.machine.has_event_capacity());
    script.receive_message(first, "2", None);
    assert!(!script.machine.has_event_capacity());
    script.take_outputs();
    for _ in 0..5 {
        script.advance(5 * SECOND);
        assert_eq!(
            script.take_writes(),
            [(first, r#"{"type":"ping"}"#.to_owned())]
        );
    }
    script.take_event();
    assert!(script.machine.has_event_capacity());
    script.advance(20 * SECOND);
    assert_eq!(script.take_outputs(), []);
}

#[test]
fn batches_acks_and_flushes_them_on_close() {
    let (mut script, first) = Script::welcomed(|_| {});
    script.take_outputs();
    for (id, offset) in [("1", 1), ("2", 2), ("3", 3)] {
        script.receive_message(first, id, Some(offset));
    }
    script.advance(SECOND);
    assert_eq!(script.take_outputs(), [], "no message has been consumed");
    // Consume the `Connected` event and the first two messages. One ack covers both.
    for _ in 0..3 {
        script.take_event();
    }
    script.advance(Duration::from_millis(100));
    let ack =
        |offset| format!(r#"{{"type":"ack","stream":"inbox","epoch":"e","offset":{offset}}}"#);
    assert_eq!(script.take_writes(), [(first, ack(2))]);
    assert_eq!(script.take_message_ids(), ["3"]);
    // Closing sends the last ack without waiting for the ack delay.
    script.machine.close(script.now);
    script.collect();
    let expected = Output::Write(first, ack(3));
    assert_eq!(script.take_outputs(), [expected, Output::Close(first)]);
}

#[test]
fn sends_only_explicit_acks_without_auto_ack() {
    let (mut script, first) = Script::welcomed(|options| options.auto_ack = false);
    script.receive_message(first, "1", Some(1));
    assert_eq!(script.take_message_ids(), ["1"]);
    script.take_outputs();
    script.advance(SECOND);
    assert_eq!(script.take_outputs(), []);
    let position = Position::new("e", 1);
    script.machine.acks.schedule(script.now, position);
    script.advance(SECOND);
    assert_eq!(script.take_writes().len(), 1);
}

#[test]
fn resends_the_last_ack_after_a_reconnect() {
    let (mut script, first) = Script::welcomed(|_| {});
    script.receive_message(first, "1", Some(1));
    script.take_message_ids();
    script.advance(SECOND);
    assert_eq!(script.take_writes().len(), 1);
    script.disconnect(first);
    script.advance_to_deadline();
    let second = script.expect_attempt_at("a:1");
    script.welcome(second, "n1");
    let ack = r#"{"type":"ack","stream":"inbox","epoch":"e","offset":1}"#;
    assert_eq!(script.take_writes(), [(second, ack.to_owned())]);
}

#[test]
fn errors_and_unknown_messages_become_events() {
    let (mut script, first) = Script::welcomed(|_| {});
    script.take_events();
    script.receive_text(
        first,
        r#"{"type":"error","code":"bad_request","message":"x"}"#,
    );
    script.receive_text(first, r#"{"type":"news"}"#);
    script.receive_text(first, "what?");
    let events = script.take_events();
    assert!(
        matches!(&events[..], [Event::Error { code, .. }, Event::Other(json), Event::Error { .. }]
            if code == "bad_request" && json.contains("news")),
        "{events:?}"
    );
    script.receive_message(first, "1", None);
    assert_eq!(script.take_message_ids(), ["1"]);
}

#[test]
fn huge_durations_do_not_overflow() {
    let (mut script, first) = Script::welcomed(|options| {
        options.connect_timeout = Duration::MAX;
        options.close_timeout = Duration::MAX;
        options.backoff_first = Duration::MAX;
    });
    let redirect = format!(
        r#"{{"type":"redirect","url":"/ws","reason":"moved","after_ms":{0}}}"#,
        u64::MAX
    );
    script.receive_text(first, &redirect);
    script.submit_request("1", true);
    script.machine.close(script.now);
    script.disconnect(first);
    assert!(script.machine.next_deadline().is_some());

    let (mut script, first) = Script::welcomed(|options| {
        options.backoff_min = Duration::MAX;
        options.backoff_first = Duration::MAX;
        options.backoff_max = Duration::MAX;
    });
    script.disconnect(first);
    script.advance_to_deadline();
    script.expect_attempt_at("a:1");

    let welcome = format!(
        r#"{{"type":"welcome","node":"n","heartbeat_ms":{}}}"#,
        u64::MAX
    );
    let mut script = Script::new(&["a:1"], |_| {});
    let connection = script.expect_attempt_at("a:1");
    script.receive_text(connection, &welcome);
    assert!(script.machine.next_deadline().is_some());
}

#[test]
fn full_event_queue_drops_notices_but_not_the_final_event() {
    let (mut script, first) = Script::welcomed(|options| options.queued_events_max = 1);
    for _ in 0..100 {
        script.receive_text(first, r#"{"type":"news"}"#);
    }
    script.receive_close(first, 4510);
    let events = script.take_events();
    // The queue's capacity, the headroom for notices, and the final event.
    assert_eq!(events.len(), 1 + NOTICE_HEADROOM + 1);
    assert!(matches!(events.last(), Some(Event::Ended(_))));
}

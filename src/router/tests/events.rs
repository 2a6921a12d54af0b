//! The events about messages that wait for the operator's webhook.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::{Value, json};

use super::counting::message;
use super::session;
use super::two_nodes::Pair;
use crate::config::WebhookEvent;
use crate::events::{Erased, Event, EventQueue, Next, Payload, QueueConfig, body};
use crate::id::{Generation, UserId};
use crate::link::Remove;
use crate::protocol::{Qos, SendKind};
use crate::router::{EventSink, Hooks, Router};
use crate::runtime::clock::{Clock as _, SystemClock};
use crate::store::{Key, Version};
use crate::util::lock::locked;

/// Simulated time in which the nodes finish what they were given.
const PATIENCE: Duration = Duration::from_secs(3);

/// A queue whose receiver is down.
#[derive(Debug)]
struct Waiting(Mutex<EventQueue>);

impl Waiting {
    fn new() -> Arc<Self> {
        Arc::new(Self(Mutex::new(EventQueue::new(QueueConfig {
            bytes_max: 1 << 20,
            retry_for: Duration::from_secs(600),
        }))))
    }

    /// Returns two nodes whose events wait here.
    fn pair(self: &Arc<Self>) -> Pair {
        let mut pair = Pair::of(1 << 20, |node| {
            node.with_hooks(Hooks {
                events: Some(Arc::<Self>::clone(self)),
                ..Hooks::default()
            })
        });
        pair.run(PATIENCE);
        pair.run_until_settled();
        pair
    }

    /// Returns the id, the body and the state of each message that the receiver would get.
    fn shown(&self, router: &Router) -> Value {
        let Next::Send(events) = locked(&self.0).next(SystemClock.now()) else {
            panic!("no event waits");
        };
        let sent: Value =
            serde_json::from_slice(&body(router.me(), Generation(1), &events)).unwrap();
        let events = sent["events"].as_array().unwrap().iter();
        let shown = events.map(|it| json!([it["message_id"], it["body"], it["state"]]));
        shown.collect()
    }
}

impl EventSink for Waiting {
    fn wants(&self, kind: WebhookEvent) -> bool {
        kind == WebhookEvent::OfflineMessage
    }

    fn emit(&self, user: &UserId, payload: Payload) {
        let event = Event {
            number: 0,
            ts_ms: 0,
            user: user.clone(),
            payload,
        };
        locked(&self.0).push(SystemClock.now(), event);
    }

    fn erase(&self, erased: &Erased<'_>) {
        locked(&self.0).erase(erased);
    }
}

#[test]
fn a_waiting_event_loses_the_text_of_a_deleted_or_removed_message() {
    let waiting = Waiting::new();
    let mut pair = waiting.pair();
    let router = Arc::clone(&pair.nodes[0]);
    let [bob, cy] = [0, 1].map(|place| pair.users[place].clone());
    let user = |name| UserId::new(name).unwrap();
    let [ann, spammer] = ["ann", "spammer"].map(|name| session(&router, &user(name)));
    let target = "deleted".into();
    for (from, to, id, kind) in [
        (&ann, &bob, "open", SendKind::Open),
        (&ann, &bob, "kept", SendKind::Message),
        (&ann, &bob, "deleted", SendKind::Message),
        (&ann, &bob, "delete", SendKind::Delete { target }),
        (&ann, &cy, "cleared", SendKind::Message),
        (&spammer, &bob, "spam", SendKind::Message),
    ] {
        let mut send = message(id, to.into(), Qos::AtLeastOnce);
        (send.meta.kind, send.body) = (kind, r#""text""#.into());
        router.send(from, &send);
    }
    pair.run(PATIENCE);
    let (stream, key) = ((&cy).into(), Key::Messages);
    router.remove_and_wait(Remove::Mark { stream, key });
    let mark = router.sent_mark(user("spammer"), Version::at_ms(router.unix_ms()));
    router.remove_and_wait(Remove::Search { mark, from: 0 });
    pair.run(PATIENCE);

    let expected = json!([
        ["open", "text", "open"],
        ["kept", "text", null],
        ["deleted", null, "deleted"],
        ["cleared", null, "deleted"],
        ["spam", null, "deleted"],
    ]);
    assert_eq!(waiting.shown(&router), expected);
}

#[test]
fn the_event_of_a_message_that_is_removed_before_it_has_its_copy_has_no_text() {
    for is_search in [false, true] {
        let waiting = Waiting::new();
        let mut pair = waiting.pair();
        let (owner, to) = (Arc::clone(&pair.nodes[0]), pair.users[0].clone());
        owner.send(&pair.sender, &message("m", (&to).into(), Qos::AtLeastOnce));
        assert_eq!(locked(&waiting.0).len(), 0);
        owner.remove_and_wait(if is_search {
            let now = Version::at_ms(owner.unix_ms());
            let mark = owner.sent_mark(pair.sender.user().clone(), now);
            Remove::Search { mark, from: 0 }
        } else {
            let (stream, key) = ((&to).into(), Key::Messages);
            Remove::Mark { stream, key }
        });
        pair.run(PATIENCE);
        assert_eq!(waiting.shown(&owner), json!([["m", null, "deleted"]]));
    }
}

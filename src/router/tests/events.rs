//! The events about messages that wait for the operator's webhook.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::{Value, json};

use super::counting::message;
use super::{later, session, starting_with};
use crate::config::WebhookEvent;
use crate::events::{Erased, Event, EventQueue, Next, Payload, QueueConfig, body};
use crate::id::{Generation, UserId};
use crate::link::Remove;
use crate::protocol::{Qos, SendKind};
use crate::router::{EventSink, Hooks};
use crate::runtime::clock::{Clock as _, SystemClock};
use crate::store::{Key, Version};
use crate::util::lock::locked;

/// A queue whose receiver is down.
#[derive(Debug)]
struct Waiting(Mutex<EventQueue>);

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
    let waiting = Arc::new(Waiting(Mutex::new(EventQueue::new(QueueConfig {
        bytes_max: 1 << 20,
        retry_for: Duration::from_secs(600),
    }))));
    let (router, clock) = starting_with(1 << 20);
    let router = router.with_hooks(Hooks {
        events: Some(Arc::<Waiting>::clone(&waiting)),
        ..Hooks::default()
    });
    later(&router, &clock, Duration::from_secs(10));
    let user = |name| UserId::new(name).unwrap();
    let [ann, spammer] = ["ann", "spammer"].map(|name| session(&router, &user(name)));
    let target = "deleted".into();
    for (from, to, id, kind) in [
        (&ann, "bob", "kept", SendKind::Message),
        (&ann, "bob", "open", SendKind::Open),
        (&ann, "bob", "deleted", SendKind::Message),
        (&ann, "bob", "delete", SendKind::Delete { target }),
        (&ann, "cy", "cleared", SendKind::Message),
        (&spammer, "bob", "spam", SendKind::Message),
    ] {
        let mut send = message(id, (&user(to)).into(), Qos::AtLeastOnce);
        (send.meta.kind, send.body) = (kind, r#""text""#.into());
        router.send(from, &send);
    }
    let (stream, key) = ((&user("cy")).into(), Key::Messages);
    router.remove_and_wait(Remove::Mark { stream, key });
    let mark = router.sent_mark(user("spammer"), Version::at_ms(router.unix_ms()));
    router.remove_and_wait(Remove::Search { mark, from: 0 });

    let Next::Send(events) = locked(&waiting.0).next(SystemClock.now()) else {
        panic!("no event waits");
    };
    let sent: Value = serde_json::from_slice(&body(router.me(), Generation(1), &events)).unwrap();
    let events = sent["events"].as_array().unwrap().iter();
    let shown = events.map(|it| json!([it["message_id"], it["body"], it["state"]]));
    let expected = json!([
        ["kept", "text", null],
        ["open", "text", "open"],
        ["deleted", null, "deleted"],
        ["cleared", null, "deleted"],
        ["spam", null, "deleted"],
    ]);
    assert_eq!(shown.collect::<Value>(), expected);
}

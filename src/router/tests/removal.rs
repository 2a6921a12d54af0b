//! The removal of stored messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use super::{session, starting_with};
use crate::error::Outcome;
use crate::id::{StreamKey, UserId};
use crate::link::{Answer, Remove};
use crate::protocol::api::user::Removal;
use crate::protocol::{Qos, Recipient, SendRequest};
use crate::router::state::removal::RemovalPart;
use crate::router::state::replies::ReplyTo;
use crate::runtime::clock::NodeClock;
use crate::runtime::clock::{Clock, SystemClock};
use crate::service::BackendService;
use crate::store::Version;

/// A clock that advances by a millisecond with each call.
#[derive(Debug)]
struct Looked(Instant, AtomicU64);

impl Clock for Looked {
    fn now(&self) -> Instant {
        self.0 + Duration::from_millis(self.1.fetch_add(1, Ordering::Relaxed))
    }

    fn unix_ms(&self) -> u64 {
        1_732_350_000_000
    }
}

const INBOXES: u64 = 100;

#[tokio::test]
async fn the_messages_of_one_sender_are_removed_in_small_steps() {
    let (mut router, _) = starting_with(1 << 20);
    router.join();
    let spammer = UserId::new("spammer").unwrap();
    let sender = session(&router, &spammer);
    for number in 0..INBOXES {
        let to = StreamKey::Inbox(UserId::new(&format!("u{number}")).unwrap());
        let send = SendRequest {
            id: number.to_string().into(),
            to: Recipient::Stream(to),
            body: "1".into(),
            qos: Qos::AtLeastOnce,
            notify: false,
            echo: true,
        };
        router.send(&sender, &send);
    }
    router.clock = NodeClock::start(Arc::new(Looked(SystemClock.now(), AtomicU64::new(0))));
    let mark = router.sent_mark(spammer.clone(), Version(1));
    let removal = Removal::SentBy(spammer);
    let (reply_to, first) = oneshot::channel();
    router.remove_here(Remove::Search { mark, from: 0 }, ReplyTo::Task(reply_to));
    let Ok((Outcome::Done, Answer::Removed { messages, next, .. })) = first.await else {
        panic!("the first step has failed");
    };
    assert!(messages < INBOXES && next > 0);
    let service = BackendService::new(Arc::new(router));
    assert_eq!(service.remove(&removal).await, Ok(INBOXES - messages));
    assert_eq!(service.remove(&removal).await, Ok(0));
}

#[test]
fn a_removal_with_an_unfinished_part_fails() {
    let (reply_to, mut answer) = oneshot::channel();
    let first = RemovalPart::first(ReplyTo::Task(reply_to));
    first.another(3, Version(2)).settle(Outcome::Done);
    drop(first.another(5, Version(1)));
    first.settle(Outcome::Done);
    let (messages, next, version) = (8, 0, Version(2));
    let answer = answer.try_recv();
    assert_eq!(
        answer,
        Ok((
            Outcome::Unknown,
            Answer::Removed {
                messages,
                next,
                version
            }
        ))
    );
}

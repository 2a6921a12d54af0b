//! Message counters and histograms.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path as File;
use std::sync::Arc;
use std::time::Duration;

use ringpost_base::metrics::histogram::{BOUNDS, Histogram};
use ringpost_cluster::ring::view::Member;
use ringpost_cluster::ring::view::MemberState::{Alive, Down, Suspect};
use ringpost_common::error::Outcome;
use ringpost_common::id::{StreamKey, UserId};
use ringpost_common::metrics::counters::Counters;
use ringpost_protocol::client::{Qos, Recipient, SendMeta, SendRequest};
use ringpost_protocol::client::{Shared, TransientMessages};
use ringpost_protocol::link::Contents;
use ringpost_protocol::link::{Envelope, Reply, ReplyBody, Request};

use super::{local_user, run_for, with_silent_peer_queue};
use crate::router::testing::{ManualClock, session, view, with_silent_peer};
use crate::router::{PeerLink, Router};

/// Returns a user that the peer owns.
pub(super) fn remote_user(router: &Router) -> UserId {
    let users = (0..100).map(|n| UserId::new(&format!("u{n}")).unwrap());
    let mut remote = users.filter(|user| !router.topology().is_mine(user.as_str()));
    remote.next().unwrap()
}

/// Builds a send request with a 5-byte body.
pub(super) fn message(id: &str, to: Recipient, qos: Qos) -> SendRequest<'_> {
    SendRequest {
        id: id.into(),
        to,
        body: "12345".into(),
        qos,
        notify: false,
        echo: true,
        meta: SendMeta::default(),
    }
}

/// Returns the link to the node's first peer.
pub(super) fn link(router: &Router) -> Arc<PeerLink> {
    let topology = router.topology();
    Arc::clone(topology.links().next().unwrap())
}

/// Returns a node with a connected link whose queue holds only one message.
fn with_tiny_queue() -> (Router, Arc<ManualClock>, Arc<PeerLink>) {
    let (router, clock) = with_silent_peer_queue(1);
    let link = link(&router);
    // Like `link_connected`, but without registering guests.
    link.lock().connected();
    (router, clock, link)
}

/// Returns the counters for forwarded messages, forwarded bytes, and requests rejected by a full
/// queue.
fn forward_counts(router: &Router) -> (u64, u64, u64) {
    let counters = router.counters();
    (
        counters.forwarded.get(),
        counters.forwarded_bytes.get(),
        counters.peer_queue_full.get(),
    )
}

#[test]
fn a_stored_message_is_forwarded_once_but_each_rejection_is_counted() {
    let (router, clock, _link) = with_tiny_queue();
    let sender = session(&router, &local_user(&router));
    let to = StreamKey::from(&remote_user(&router));
    for id in ["m1", "m2"] {
        let send = message(id, Recipient::Stream(to.clone()), Qos::AtLeastOnce);
        router.send(&sender, &send);
    }
    // The first message (5 bytes) fills the queue, which rejects the second.
    assert_eq!(forward_counts(&router), (1, 5, 1));
    for _ in 0..10 {
        run_for(&router, &clock, Duration::from_millis(100));
    }
    // Each retry of the second message was rejected and counted again.
    let (messages, bytes, full) = forward_counts(&router);
    assert_eq!((messages, bytes), (1, 5));
    assert!(full > 5, "{full}");
}

#[test]
fn a_qos_0_message_rejected_by_a_full_queue_does_not_count_as_forwarded() {
    let (router, _, _link) = with_tiny_queue();
    let sender = session(&router, &local_user(&router));
    let to = StreamKey::from(&remote_user(&router));
    for id in ["m1", "m2", "m3"] {
        let send = message(id, Recipient::Stream(to.clone()), Qos::AtMostOnce);
        router.send(&sender, &send);
    }
    // Only the first message (5 bytes) fits. The other two are rejected.
    assert_eq!(forward_counts(&router), (1, 5, 2));
}

#[test]
fn a_message_to_everyone_is_not_queued_for_a_disconnected_node() {
    let (router, _) = with_silent_peer();
    let sender = session(&router, &local_user(&router));
    router.send(
        &sender,
        &message("m1", Recipient::Everyone, Qos::AtMostOnce),
    );
    assert_eq!(forward_counts(&router), (0, 0, 0));
    link(&router).lock().connected();
    router.send(
        &sender,
        &message("m2", Recipient::Everyone, Qos::AtMostOnce),
    );
    assert_eq!(forward_counts(&router), (1, 5, 0));
}

#[test]
fn a_delivery_notice_does_not_count_as_a_message() {
    let (router, _) = with_silent_peer();
    link(&router).lock().connected();
    let local = local_user(&router);
    let remote = remote_user(&router);
    let local_session = session(&router, &local);
    local_session.outbox().open(None);
    // Routes a message of `body_bytes` bytes, or a delivery notice if that is 0.
    let route = |to: &UserId, body_bytes| {
        let payload = if body_bytes == 0 {
            Contents::Delivered {
                id: "m".into(),
                user: local.clone(),
            }
        } else {
            let mut messages = TransientMessages::new(local.clone(), to.into(), 0);
            messages.push("m", &"1".repeat(body_bytes));
            Contents::Messages(Shared::new(messages))
        };
        let envelope = Envelope::new(to.into(), payload);
        router.route(envelope, None, None);
    };
    let counted = || {
        let out = router.counters().messages_out.get();
        (out, router.counters().forwarded.get())
    };
    route(&local, 0);
    route(&remote, 0);
    assert_eq!(counted(), (0, 0));
    route(&local, 1);
    route(&remote, 1);
    assert_eq!(counted(), (1, 1));
}

#[test]
fn full_window_is_counted_once_until_the_next_reply() {
    let (router, _) = with_silent_peer();
    let link = link(&router);
    link.lock().connected();
    let sender = session(&router, &local_user(&router));
    let to = StreamKey::from(&remote_user(&router));
    let full = || router.counters().peer_window_full.get();
    for n in 0..10 {
        let id = format!("m{n}");
        let send = message(&id, Recipient::Stream(to.clone()), Qos::AtMostOnce);
        router.send(&sender, &send);
    }
    // The window allows ten messages in flight.
    assert_eq!(link.take_batch(100, 1 << 20).len(), 10);
    assert_eq!(full(), 0);
    for id in ["over1", "over2"] {
        let send = message(id, Recipient::Stream(to.clone()), Qos::AtMostOnce);
        router.send(&sender, &send);
        assert!(link.take_batch(100, 1 << 20).is_empty());
        assert_eq!(full(), 1);
    }
    let reply = |seq| Reply {
        cpu_us: 0,
        seq,
        outcome: Outcome::Done,
        body: ReplyBody::None,
    };
    // One reply frees one slot in the window.
    router.link_reply(&link, reply(1));
    assert_eq!(link.take_batch(100, 1 << 20).len(), 1);
    assert_eq!(full(), 2, "the second message is blocked again");
}

#[test]
// The durations are whole seconds.
#[allow(clippy::float_cmp)]
fn histograms_record_durations_by_path() {
    let (router, clock) = with_silent_peer();
    let link = link(&router);
    link.lock().connected();
    let local = local_user(&router);
    let sender = session(&router, &local);
    sender.outbox().open(None);
    let to = StreamKey::from(&remote_user(&router));
    for (id, qos) in [("kept", Qos::AtLeastOnce), ("passing", Qos::AtMostOnce)] {
        router.send(&sender, &message(id, Recipient::Stream(to.clone()), qos));
    }
    let batch = link.take_batch(10, 1 << 20);
    let kinds = batch.iter().map(|(seq, request)| match request {
        Request::Append(_) => (
            *seq,
            Duration::from_secs(2),
            ReplyBody::Appended {
                replicas: 2,
                positions: Vec::new(),
                outcomes: vec![Outcome::Done],
            },
        ),
        Request::Envelope(_) => (*seq, Duration::from_secs(1), ReplyBody::None),
        other => panic!("{other:?}"),
    });
    for (seq, latency, body) in kinds {
        clock.advance(latency);
        let outcome = Outcome::Done;
        router.link_reply(
            &link,
            Reply {
                cpu_us: 0,
                seq,
                outcome,
                body,
            },
        );
    }
    // A message to a local user has no latency.
    router.send(
        &sender,
        &message(
            "home",
            Recipient::Stream(StreamKey::from(&local)),
            Qos::AtMostOnce,
        ),
    );
    let timings = &router.timings;
    let summary = |histogram: &Histogram| {
        let durations = histogram.get();
        let count = durations.buckets.iter().sum::<u64>();
        (count, durations.sum.as_secs_f64())
    };
    // The stored message took two seconds, and the transient one three.
    assert_eq!(summary(&timings.hop), (2, 5.0));
    assert_eq!(summary(&timings.local), (1, 0.0));
    assert_eq!(summary(&timings.guest), (0, 0.0));
    assert_eq!(summary(&timings.receipts[1]), (1, 2.0));
    assert_eq!(summary(&timings.receipts[0]), (2, 3.0));
    assert_eq!(summary(&timings.replication), (0, 0.0));
    let bucket_index = |seconds: f64| BOUNDS.partition_point(|bound| *bound < seconds);
    let hops = timings.hop.get().buckets;
    assert_eq!((hops[bucket_index(2.0)], hops[bucket_index(3.0)]), (1, 1));
}

#[test]
fn suspicion_is_counted_again_only_after_the_member_recovers() {
    let (router, _) = with_silent_peer();
    // Applies a view with `n2` in `state`, and returns the number of suspicions so far.
    let publish = |state| {
        let known = view(&["n1", "n2", "n3"]);
        let members = known.members.iter().map(|member| Member {
            state: if member.id.as_str() == "n2" {
                state
            } else {
                Alive
            },
            ..member.clone()
        });
        let next = known.with_members(members.collect());
        router.apply_view(Arc::new(next));
        router.counters().suspicions.get()
    };
    let states = [Alive, Suspect, Suspect, Alive, Suspect, Down];
    assert_eq!(states.map(publish), [0, 1, 1, 1, 2, 2]);
}

/// Appends every Rust file under `folder` to `all`, with whitespace removed.
fn append_sources(folder: &File, all: &mut String) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            append_sources(&path, all);
        } else if path.extension().is_some_and(|kind| kind == "rs") {
            let text = fs::read_to_string(&path).unwrap();
            all.extend(text.chars().filter(|c| !c.is_whitespace()));
        }
    }
}

#[test]
fn every_counter_is_used() {
    let mut all = String::new();
    append_sources(&File::new(env!("CARGO_MANIFEST_DIR")).join(".."), &mut all);
    // A counter is either incremented directly or selected from among several.
    let is_counted = |name: &str| {
        let suffixes = [".inc(", ".inc_by(", ")", ",", ";"];
        suffixes
            .iter()
            .any(|suffix| all.contains(&format!("counters.{name}{suffix}")))
            || all.contains(&format!("counters().{name};"))
            || all.contains(&format!("counters().{name}.inc"))
            || all.contains(&format!("self.{name}.inc"))
    };
    let counters = Counters::default();
    let names = counters.all().map(|(name, _, _)| name);
    let unused: BTreeSet<&str> = names.filter(|name| !is_counted(name)).collect();
    assert!(unused.is_empty(), "{unused:?}");
}

use std::sync::Arc;

use ringpost_common::error::Outcome;
use ringpost_common::id::{StreamKey, UserId};
use ringpost_protocol::client;
use ringpost_protocol::client::{Qos, Recipient, SendMeta, SendRequest};
use ringpost_protocol::link::{Contents, Envelope};
use ringpost_protocol::link::{Reply, ReplyBody, Request};

use super::counting::{link, message, remote_user};
use super::{local_user, take_output};
use crate::router::testing::{session, with_silent_peer};
use crate::router::{Batches, PeerLink, Router, Session};

/// Returns a node, its connected link, a user owned by the peer, and a session for a local user.
fn node_with_connected_peer() -> (Router, Arc<PeerLink>, UserId, Arc<Session>) {
    let (router, _) = with_silent_peer();
    let link = link(&router);
    link.lock().connected();
    let remote = remote_user(&router);
    let sender = session(&router, &local_user(&router));
    (router, link, remote, sender)
}

/// Sends messages with the given IDs in one batch, alternating between the two recipients.
fn send_all(router: &Router, from: &Arc<Session>, to: [&UserId; 2], ids: &[&str]) {
    let mut batches = Batches::default();
    for id in ids {
        for to in to {
            let send = message(id, Recipient::from(to), Qos::AtMostOnce);
            router.enqueue(from, &send, &mut batches);
        }
    }
    router.flush(from, &mut batches);
}

/// Returns the messages in an envelope.
fn messages(envelope: &Envelope) -> Vec<client::Message<'_>> {
    match &envelope.payload {
        Contents::Messages(messages) => messages.messages().collect(),
        Contents::Delivered { .. } | Contents::Clients(_) => Vec::new(),
    }
}

#[test]
fn batched_messages_travel_together_in_order() {
    let (router, _) = with_silent_peer();
    let link = link(&router);
    link.lock().connected();
    let local = local_user(&router);
    let remote = remote_user(&router);
    let sender = session(&router, &local);
    sender.outbox().open(None);
    send_all(&router, &sender, [&local, &remote], &["a", "b", "c"]);
    let batch = link.take_batch(10, 1 << 20);
    // The remote user's three messages share one envelope.
    let [(seq, Request::Envelope(envelope))] = &batch[..] else {
        panic!("{batch:?}");
    };
    let ids: Vec<_> = messages(envelope)
        .iter()
        .map(|message| message.id)
        .collect();
    assert_eq!(ids, ["a", "b", "c"]);
    assert_eq!((envelope.messages(), envelope.body_bytes()), (3, 15));
    // Six messages came in: three were delivered locally, and three were forwarded.
    let counters = router.counters();
    assert_eq!(counters.messages_in.get(), 6);
    assert_eq!(counters.messages_out.get(), 3);
    assert_eq!(counters.forwarded.get(), 3);
    // Every message has a receipt.
    let here = take_output(&sender);
    assert_eq!(here.matches(r#""status":"sent""#).count(), 3, "{here}");
    // The peer reports its user as offline. That one reply fails all three forwarded messages.
    let outcome = Outcome::Offline;
    let body = ReplyBody::None;
    router.link_reply(
        &link,
        Reply {
            cpu_us: 0,
            seq: *seq,
            outcome,
            body,
        },
    );
    let failed = take_output(&sender);
    assert_eq!(failed.matches(r#""code":"offline""#).count(), 3, "{failed}");
    assert_eq!(counters.offline.get(), 3);
}

#[test]
fn generated_ids_are_distinct() {
    let (router, link, remote, sender) = node_with_connected_peer();
    let mut batches = Batches::default();
    for body in ["1", "2"] {
        let send = SendRequest {
            body: body.into(),
            ..message("", Recipient::from(&remote), Qos::AtMostOnce)
        };
        router.enqueue(&sender, &send, &mut batches);
    }
    router.flush(&sender, &mut batches);
    let batch = link.take_batch(10, 1 << 20);
    let [(0, Request::Envelope(envelope))] = &batch[..] else {
        panic!("{batch:?}");
    };
    let messages = messages(envelope);
    assert_ne!(messages[0].id, messages[1].id);
    for (message, body) in messages.iter().zip(["1", "2"]) {
        assert_eq!((message.from, message.body), (sender.user().as_str(), body));
        assert_eq!(message.to, Some(&StreamKey::from(&remote)));
    }
    assert_eq!(router.counters().messages_in.get(), 2);
}

#[test]
fn messages_without_an_id_need_no_reply_but_failures_are_counted() {
    let (router, link, remote, sender) = node_with_connected_peer();
    send_all(&router, &sender, [&remote, &remote], &["", ""]);
    let batch = link.take_batch(10, 1 << 20);
    // Two IDs times two recipients make four messages. Sequence number 0 requests no reply.
    assert!(matches!(&batch[..], [(0, Request::Envelope(envelope))] if envelope.messages() == 4));
    // With the link down and its queue full, every message fails.
    drop(link.lock().disconnected());
    let before = router.counters().unreachable.get();
    let large = "x".repeat(1 << 20);
    let mut send = message("", Recipient::from(&remote), Qos::AtMostOnce);
    send.body = large.into();
    router.send(&sender, &send);
    send_all(&router, &sender, [&remote, &remote], &["", ""]);
    assert_eq!(router.counters().unreachable.get() - before, 4);
}

#[test]
fn messages_to_one_recipient_stay_in_order() {
    let (router, link, remote, sender) = node_with_connected_peer();
    let mut batches = Batches::default();
    let to = || Recipient::from(&remote);
    for (id, qos, echo) in [
        ("", Qos::AtMostOnce, true),
        ("named", Qos::AtMostOnce, true),
        ("without echo", Qos::AtMostOnce, false),
        ("named", Qos::AtMostOnce, true),
        ("kept", Qos::AtLeastOnce, true),
        ("kept too", Qos::AtLeastOnce, true),
        ("named", Qos::AtMostOnce, true),
    ] {
        let send = SendRequest {
            echo,
            meta: SendMeta::default(),
            ..message(id, to(), qos)
        };
        router.enqueue(&sender, &send, &mut batches);
    }
    router.flush(&sender, &mut batches);
    let batch = link.take_batch(10, 1 << 20);
    // Only adjacent messages of the same kind are merged, so the seven become six requests.
    let kinds = batch.iter().map(|(seq, request)| match request {
        Request::Envelope(_) if *seq == 0 => "unnamed",
        Request::Envelope(it) if it.except.is_some() => "without echo",
        Request::Envelope(_) => "named",
        Request::Append(it) if it.messages.len() == 2 => "kept",
        other => panic!("{other:?}"),
    });
    assert_eq!(
        kinds.collect::<Vec<_>>(),
        ["unnamed", "named", "without echo", "named", "kept", "named"]
    );
}

#[test]
fn large_batches_are_split() {
    let (router, link, remote, sender) = node_with_connected_peer();
    // 1,000 messages for one recipient must be split across requests of bounded size.
    send_all(&router, &sender, [&remote, &remote], &[""; 500]);
    let batch = link.take_batch(100, 1 << 20);
    let sizes = batch.iter().map(|(_, request)| request.size());
    assert!(batch.len() > 1 && sizes.max().unwrap() < 20_000);
}

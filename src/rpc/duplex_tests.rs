use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use proptest::prelude::*;
use tokio::io::duplex;
use tokio::sync::mpsc;
use tonic::Code;

use super::*;

const PATIENCE: Duration = Duration::from_secs(30);

/// An item with a number and any bytes.
type Item = (u64, Box<[u8]>);

fn method() -> Uri {
    Uri::from_static("http://peer/Service/Method")
}

/// Returns both ends of a call, the caller's first.
async fn open() -> (Duplex, Duplex) {
    let (near, far) = duplex(64 * 1024);
    let calling = Duplex::call(near, method(), MetadataMap::new());
    let mut calling = tokio::spawn(calling);
    let answering = Duplex::answer(far, |_, _| Ok((MetadataMap::new(), ())));
    let (mut answered, ()) = answering.await.unwrap();
    let called = poll_fn(|cx| {
        // Writes the answer.
        let _ = (answered.connection)(cx);
        calling.poll_unpin(cx)
    });
    (called.await.unwrap().unwrap().0, answered)
}

fn nothing(_: &Context<'_>) -> Poll<Vec<Item>> {
    Poll::Pending
}

fn ignore(_: Batch<Item>) {}

fn prefixed(message: &[u8]) -> Vec<u8> {
    let size = length(message.len()).unwrap().to_be_bytes();
    [&[0][..], &size, message].concat()
}

proptest! {
    #[test]
    fn messages_are_found_however_their_bytes_are_divided(
        messages in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..20), 0..8),
        sizes in prop::collection::vec(0..30_usize, 0..30),
    ) {
        let bytes: Vec<u8> = messages.iter().flat_map(|it| prefixed(it)).collect();
        let (mut rest, mut incomplete, mut found) = (&bytes[..], Vec::new(), Vec::new());
        for size in sizes.into_iter().chain([bytes.len()]) {
            let data = rest.split_off(..size.min(rest.len())).unwrap();
            let take = |message: &[u8]| {
                found.push(message.to_vec());
                Ok(())
            };
            split(&mut incomplete, data, take).unwrap();
        }
        prop_assert_eq!((found, incomplete.capacity()), (messages, 0));
    }
}

#[test]
fn compressed_and_too_large_messages_are_refused_at_their_prefix() {
    let code = |prefix: &[u8]| {
        split(&mut Vec::new(), prefix, |_| Ok(()))
            .unwrap_err()
            .code()
    };
    assert_eq!(code(&[1, 0, 0, 0, 9]), Code::Unimplemented);
    assert_eq!(code(&[0, 0x10, 0, 0, 1]), Code::OutOfRange);
}

#[tokio::test]
async fn the_caller_gets_the_refusal() {
    let (near, far) = duplex(1024);
    let refuse = |path: &str, _| Err::<(_, ()), _>(Status::permission_denied(format!("no {path}")));
    let calling = Duplex::call(near, method(), MetadataMap::new());
    let (called, answered) = tokio::join!(calling, Duplex::answer(far, refuse));
    let refusal = called.err().unwrap();
    assert_eq!(refusal.code(), Code::PermissionDenied);
    assert_eq!(refusal.message(), "no /Service/Method");
    assert!(answered.is_err());
}

#[tokio::test]
async fn batches_of_any_size_arrive_in_order_in_both_directions() {
    let sizes = [0, 10, 3 * STREAM_WINDOW as usize, 300, 70_000, 1];
    let item = |(number, size)| (number, vec![7; size].into());
    let items: Vec<Item> = (1..).zip(sizes.repeat(8)).map(item).collect();
    let (caller, peer) = open().await;
    let receivers = [caller, peer].map(|end| {
        let (mut left, (arrive, arrived)) = (items.clone().into_iter(), mpsc::unbounded_channel());
        let next = move |_: &Context<'_>| left.next().map_or(Poll::Pending, |it| vec![it].into());
        tokio::spawn(end.run(
            next,
            move |it: Batch<Item>| arrive.send(it.items).unwrap(),
            || false,
        ));
        arrived
    });
    for mut arrived in receivers {
        for item in &items {
            let batch = timeout(PATIENCE, arrived.recv()).await.unwrap().unwrap();
            assert!(batch == std::slice::from_ref(item), "item {}", item.0);
        }
    }
}

#[tokio::test]
async fn a_silent_peer_is_sent_a_bounded_amount_and_the_call_ends() {
    const BYTES: usize = 10_000;
    // Nothing drives the other end.
    let (caller, _peer) = open().await;
    let taken = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&taken);
    let next = move |_: &Context<'_>| {
        count.fetch_add(BYTES, Ordering::Relaxed);
        Poll::<Vec<Item>>::Ready(vec![(1, vec![0; BYTES].into())])
    };
    let reason = timeout(PATIENCE, caller.run(next, ignore, || false))
        .await
        .unwrap();
    assert_eq!(reason.message(), "the peer does not answer a ping");
    let taken = taken.load(Ordering::Relaxed);
    assert!(
        (1..STREAM_WINDOW as usize + BYTES).contains(&taken),
        "{taken}"
    );
}

#[tokio::test]
async fn an_idle_call_lasts_until_one_end_is_dropped() {
    let (caller, peer) = open().await;
    let caller = tokio::spawn(caller.run(nothing, ignore, || false));
    let idle = KEEPALIVE_INTERVAL + KEEPALIVE_TIMEOUT + KEEPALIVE_INTERVAL / 2;
    let ended = timeout(idle, peer.run(nothing, ignore, || false)).await;
    assert!(ended.is_err(), "{ended:?}");
    let reason = timeout(PATIENCE, caller).await.unwrap().unwrap();
    assert_eq!(reason.message(), closed().message());
}

/// Otherwise a link would send one batch while each of thousands of sessions has its turn.
#[tokio::test]
async fn full_batches_are_sent_without_waiting_for_other_tasks() {
    let (caller, _peer) = open().await;
    let rounds = Arc::new(AtomicUsize::new(0));
    let (round, (send, mut seen)) = (Arc::clone(&rounds), mpsc::unbounded_channel());
    tokio::spawn(poll_fn(move |cx| {
        rounds.fetch_add(1, Ordering::Relaxed);
        cx.waker().wake_by_ref();
        Poll::<()>::Pending
    }));
    // The smallest items that there are.
    let next = move |_: &Context<'_>| {
        send.send(round.load(Ordering::Relaxed)).unwrap();
        Poll::Ready(vec![(0_u64, 0_u64); 256])
    };
    tokio::spawn(caller.run(next, ignore, || false));
    let first = seen.recv().await;
    for _ in 0..50 {
        assert_eq!(seen.recv().await, first);
    }
}

#[tokio::test]
async fn an_end_that_is_full_receives_nothing_until_it_has_sent_its_own_batches() {
    let (caller, peer) = open().await;
    let mut one = Some(vec![(1_u64, 1_u64)]);
    let next = move |_: &Context<'_>| one.take().map_or(Poll::Pending, Poll::Ready);
    tokio::spawn(caller.run(next, ignore, || false));
    // Several windows, so the other end's batch arrives long before the last one is sent.
    let (left, (send, mut seen)) = (Arc::new(AtomicUsize::new(50)), mpsc::unbounded_channel());
    let [sending, taking] = [Arc::clone(&left), Arc::clone(&left)];
    let next = move |_: &Context<'_>| -> Poll<Vec<Item>> {
        let one_less = |left: usize| left.checked_sub(1);
        match sending.fetch_update(Ordering::Relaxed, Ordering::Relaxed, one_less) {
            Ok(_) => Poll::Ready(vec![(1, vec![0; 100_000].into())]),
            Err(_) => Poll::Pending,
        }
    };
    let take = move |_: Batch<Item>| send.send(taking.load(Ordering::Relaxed)).unwrap();
    tokio::spawn(peer.run(next, take, move || left.load(Ordering::Relaxed) > 0));
    assert_eq!(timeout(PATIENCE, seen.recv()).await, Ok(Some(0)));
}

//! Checks that a node spreads out its disconnects, to avoid a thundering herd of reconnects.

use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

use super::client::Client;

/// Waits for the server to close every client. Returns the elapsed time and close code of each,
/// earliest first.
///
/// # Panics
/// If a client is still open after `within`.
pub fn closes(clients: Vec<Client>, within: Duration) -> Vec<(Duration, Option<u16>)> {
    let start = Instant::now();
    let mut closes: Vec<_> = thread::scope(|scope| {
        let clients = clients.into_iter().map(|mut client| {
            scope.spawn(move || {
                let (_, code) = client.read_to_close(within);
                (start.elapsed(), code)
            })
        });
        let clients: Vec<_> = clients.collect();
        let closed = clients.into_iter().map(ScopedJoinHandle::join);
        closed
            .map(|joined| joined.expect("the client is closed"))
            .collect()
    });
    closes.sort_unstable();
    closes
}

/// Asserts that all clients were closed with code 1012 over roughly `time`, and that fewer than a
/// third were closed within any 200 ms.
#[track_caller]
pub fn assert_no_herd(closes: &[(Duration, Option<u16>)], time: Duration) {
    let first = closes[0].0;
    let last = closes[closes.len() - 1].0;
    println!(
        "{} clients were closed from {first:?} to {last:?}",
        closes.len()
    );
    assert!(
        closes.iter().all(|(_, code)| *code == Some(1012)),
        "{closes:?}"
    );
    let took = last.saturating_sub(first);
    assert!(
        took > time / 2 && took < time * 3 / 2,
        "{took:?}: {closes:?}"
    );
    let mut thirds = closes.windows(closes.len() / 3);
    let herd =
        thirds.find(|third| third[third.len() - 1].0 < third[0].0 + Duration::from_millis(200));
    assert_eq!(
        herd, None,
        "a third of the clients were closed within 200 ms"
    );
}

//! Integration tests for the Rust client, against both scripted servers and real clusters.
#![allow(clippy::unwrap_used)]

mod against_cluster;
mod against_script;
mod catch_up;
mod cluster;
mod conversations;
mod load;
mod proxy;
mod rooms;
mod script;
mod stored;

use std::time::Duration;

use ringpost::client::{Client, Event, Message, Options};

/// The timeout for anything that a test expects to happen.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Awaits a future, and panics if it takes longer than [`TIMEOUT`].
async fn with_timeout<T>(what: &str, future: impl Future<Output = T>) -> T {
    let result = tokio::time::timeout(TIMEOUT, future).await;
    result.unwrap_or_else(|_| panic!("timed out after {TIMEOUT:?}, expected: {what}"))
}

/// Polls a condition until it holds, and panics if that takes longer than [`TIMEOUT`].
async fn wait_until(what: &str, condition: impl AsyncFn() -> bool) {
    with_timeout(what, async {
        while !condition().await {
            // Sleep instead of using an interval, which would poll a slow node back to back.
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

/// Returns options with a short reconnect backoff.
fn fast_options(user: &str) -> Options {
    let mut options = Options::for_user(user);
    options.backoff_min = Duration::from_millis(1);
    options.backoff_first = Duration::from_millis(20);
    options.backoff_max = Duration::from_millis(200);
    options
}

/// Discards events until `filter` returns `Some`.
async fn event<T>(client: &Client, what: &str, filter: impl Fn(Event) -> Option<T>) -> T {
    with_timeout(what, async {
        loop {
            let event = client.next().await;
            let event =
                event.unwrap_or_else(|| panic!("the client stopped while waiting for {what}"));
            if let Some(value) = filter(event) {
                return value;
            }
        }
    })
    .await
}

async fn message(client: &Client) -> Message {
    event(client, "a message", |event| match event {
        Event::Message(message) => Some(message),
        _ => None,
    })
    .await
}

/// Waits for the next `Connected` event and returns the node ID.
async fn connected(client: &Client) -> String {
    event(client, "a welcome", |event| match event {
        Event::Connected { node, .. } => Some(node),
        _ => None,
    })
    .await
}

//! The Rust client, with scripted servers and with clusters of real nodes.
#![allow(clippy::unwrap_used)]

mod against_cluster;
mod against_script;
mod cluster;
mod conversations;
mod load;
mod proxy;
mod rooms;
mod script;
mod stored;

use std::time::Duration;

use ringpost::client::{Client, Event, Message, Options};

/// Deadline for everything that must happen.
const PATIENCE: Duration = Duration::from_secs(30);

/// Waits for a future, up to [`PATIENCE`].
async fn soon<T>(what: &str, happens: impl Future<Output = T>) -> T {
    let happened = tokio::time::timeout(PATIENCE, happens).await;
    happened.unwrap_or_else(|_| panic!("timed out after {PATIENCE:?}, expected: {what}"))
}

/// Waits until a condition holds, up to [`PATIENCE`].
async fn soon_true(what: &str, condition: impl AsyncFn() -> bool) {
    soon(what, async {
        while !condition().await {
            // An interval would leave no pause to a node that answers slowly.
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

/// Returns options with short waits before reconnects.
fn hasty(user: &str) -> Options {
    let mut options = Options::for_user(user);
    options.backoff_min = Duration::from_millis(1);
    options.backoff_first = Duration::from_millis(20);
    options.backoff_max = Duration::from_millis(200);
    options
}

/// Returns the next event that fits. Drops the others.
async fn event<T>(client: &Client, what: &str, fits: impl Fn(Event) -> Option<T>) -> T {
    soon(what, async {
        loop {
            let event = client.next().await;
            let event = event.unwrap_or_else(|| panic!("the client has ended before {what}"));
            if let Some(fitting) = fits(event) {
                return fitting;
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

/// Waits for the next `welcome`, and returns the id of its node.
async fn connected(client: &Client) -> String {
    event(client, "a welcome", |event| match event {
        Event::Connected { node, .. } => Some(node),
        _ => None,
    })
    .await
}

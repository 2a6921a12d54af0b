//! Catching up on a thousand rooms under default limits. With `--nocapture`, these tests print how
//! long it takes the nodes in `RINGPOST_BIN`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use ringpost::client::{Client, Event, Options};
use ringpost_testkit::issuer::{now, sign_with_secret};
use ringpost_testkit::{Cluster, backend, scaled, wait_until};
use serde_json::json;

use super::proxy::Proxy;
use super::{TIMEOUT, connected, event, message, with_timeout};

const ROOMS: usize = 1000;
const SECRET: &str = "a secret of at least thirty-two bytes";

/// Disconnects a client, which misses a message in each room and stays away until `away` returns.
async fn catch_up(flags: &[&str], away: impl FnOnce(&Cluster)) -> Duration {
    let cluster = Cluster::reserve(3).with_disks("auto");
    let [secret, archive] = ["secret", "archive"].map(|it| cluster.directory.join(it));
    std::fs::write(&secret, SECRET).unwrap();
    let secret = format!("--jwt-secret-file={}", secret.display());
    let archive = format!("--sqlite-file={}", archive.display());
    let cluster = cluster.with(&["--archive", &secret, &archive]);
    let cluster = cluster.with(flags).started();
    let node = &cluster.nodes[0];
    let mut rooms: BTreeSet<_> = (0..ROOMS).map(|number| format!("r{number}")).collect();
    for room in &rooms {
        backend::add_members(node, room, &["ann".into()]);
    }

    let proxy = Proxy::start(&format!("ws://{}", node.listen)).await;
    let claims = json!({"sub": "ann", "exp": now() + 3600});
    let mut options = Options::default();
    options.token = Some(sign_with_secret(SECRET, &claims).into());
    options.follow_redirects = false;
    options.backoff_first = options.backoff_min;
    let ann = Client::connect(&proxy.url(), options).await.unwrap();
    // The client's own list is ahead of this one.
    let list = with_timeout("the rooms", ann.rooms(None, 1000)).await;
    assert_eq!(list.unwrap().rooms.len(), ROOMS);
    proxy.cut();
    event(&ann, "the disconnect", |event| {
        matches!(event, Event::Disconnected { .. }).then_some(())
    })
    .await;

    // These calls block the only thread, so the client cannot reconnect yet.
    let missed = |room: &String| backend::message("shop", room, room, "hello");
    backend::send(node, &rooms.iter().map(missed).collect::<Vec<_>>());
    away(&cluster);
    let started_at = Instant::now();
    connected(&ann).await;
    while !rooms.is_empty() {
        assert!(rooms.remove(&message(&ann).await.id), "a duplicate");
    }
    started_at.elapsed()
}

#[tokio::test]
async fn receives_what_it_missed_in_a_thousand_active_rooms() {
    // A user's CPU budget takes this long to refill.
    let elapsed = catch_up(&[], |_| std::thread::sleep(Duration::from_secs(2))).await;
    println!("active rooms: {elapsed:?}");
}

#[tokio::test]
async fn receives_what_it_missed_in_a_thousand_passive_rooms() {
    let elapsed = catch_up(&["--passivate-after=3s"], |cluster| {
        wait_until(scaled(TIMEOUT), "all rooms are passive", || {
            let mut nodes = cluster.running();
            nodes.all(|node| node.metric("ringpost_conversations_active") == 0)
        });
    });
    println!("passive rooms: {:?}", elapsed.await);
}

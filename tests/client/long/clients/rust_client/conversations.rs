//! Conversations and message changes, across dropped connections.

use std::time::Duration;

use ringpost::client::{Change, ChangeOptions, Changed, Client, Event, Message, MessageState};
use ringpost::client::{Permissions, Recipient, SendError, SendOptions, http};

use super::cluster::Cluster;
use super::proxy::Proxy;
use super::{connected, event, fast_options, message, with_timeout};

fn ticket() -> Recipient {
    Recipient::room("ticket")
}

async fn add_member(cluster: &Cluster, user: &str) {
    let admin = cluster.admin().parse().unwrap();
    let request = hyper::Request::put(format!("/v1/rooms/ticket/members/{user}"));
    let response = http::send(&admin, request, None, bytes::Bytes::new(), 1024);
    with_timeout("the new member", response).await.unwrap();
}

/// Connects a user through a proxy. The client waits at least 100 ms before reconnecting, so that
/// it misses some messages.
async fn connect_via(proxy: &Proxy, user: &str) -> Client {
    let mut options = fast_options(user);
    options.follow_redirects = false;
    options.backoff_min = Duration::from_millis(100);
    let client = Client::connect(&proxy.url(), options).await.unwrap();
    connected(&client).await;
    client
}

async fn send(client: &Client, id: &str, options: SendOptions) {
    let sent = with_timeout("a receipt", client.send(&ticket(), id, options.id(id))).await;
    sent.unwrap();
}

async fn changed(client: &Client) -> Message {
    event(client, "a change", |event| match event {
        Event::Changed(changed) => Some(changed.message),
        _ => None,
    })
    .await
}

/// Follows the next message until it is closed, and returns its final text.
async fn final_text(client: &Client) -> String {
    let mut text = String::new();
    loop {
        match with_timeout("more text", client.next()).await.unwrap() {
            Event::Message(message) | Event::Changed(Changed { message, .. }) => {
                let now: String = message.json().unwrap();
                assert!(now.starts_with(&text), "{now} after {text}");
                if message.state != Some(MessageState::Open) {
                    return now;
                }
                text = now;
            }
            Event::Appended(appended) => text += &appended.text,
            Event::RoomGap { .. } => panic!("a gap after {text}"),
            _ => {}
        }
    }
}

#[tokio::test]
async fn member_catches_up_on_messages_and_changes_and_marks_them_read() {
    let cluster = Cluster::start().await;
    let proxy = Proxy::load_balancer(&cluster.urls()).await;
    let alice = connect_via(&proxy, "alice").await;
    let bob = cluster.client("bob").await;
    add_member(&cluster, "alice").await;
    event(&alice, "her membership", |event| {
        matches!(event, Event::Member { user, is_member: true, .. } if user == "alice")
            .then_some(())
    })
    .await;
    add_member(&cluster, "bob").await;
    send(&bob, "1", SendOptions::default()).await;
    assert_eq!(message(&alice).await.id, "1");

    proxy.cut();
    send(&bob, "2", SendOptions::default()).await;
    with_timeout("the edit", bob.edit(&ticket(), "1", "one"))
        .await
        .unwrap();
    assert_eq!(message(&alice).await.id, "2");
    let edited = changed(&alice).await;
    assert_eq!(
        (&*edited.body, edited.state),
        (r#""one""#, Some(MessageState::Edited))
    );
    with_timeout("the delete", bob.delete(&ticket(), "1"))
        .await
        .unwrap();
    let deleted = changed(&alice).await;
    assert_eq!(
        (&*deleted.body, deleted.state),
        ("null", Some(MessageState::Deleted))
    );

    let listing = with_timeout("her rooms", alice.rooms(None, 50))
        .await
        .unwrap();
    let last = listing.rooms[0].last.clone().unwrap();
    assert_eq!((listing.unread, &*last.id), (1, "2"));
    let position = last.position.unwrap();
    with_timeout("the read", alice.read("ticket", &position))
        .await
        .unwrap();
    let read = event(&bob, "her read position", |event| match event {
        Event::Read { user, position, .. } if user == "alice" => Some(position),
        _ => None,
    });
    assert_eq!(read.await, position);
    let page = with_timeout("the members", bob.members("ticket", None, 1))
        .await
        .unwrap();
    let first = &page.members[0];
    assert_eq!((page.count, first.permissions), (2, Permissions::ReadWrite));
    let rest = with_timeout("the rest", bob.members("ticket", page.next.as_deref(), 1)).await;
    assert_ne!(rest.unwrap().members[0].user, first.user);
}

#[tokio::test]
async fn streamed_text_arrives_intact_when_both_sides_reconnect() {
    let cluster = Cluster::start().await;
    add_member(&cluster, "alice").await;
    let proxy = Proxy::load_balancer(&cluster.urls()).await;
    let alice = connect_via(&proxy, "alice").await;
    let bot = connect_via(&proxy, "bot").await;
    let words: Vec<_> = (0..120).map(|number| format!(" {number}")).collect();
    let to = ticket();
    let write = async {
        send(&bot, "a", SendOptions::default().open()).await;
        for (index, words) in words.chunks(3).enumerate() {
            let mut receipts = Vec::new();
            for text in words {
                let change = Change::Append { text, done: false };
                let options = ChangeOptions::default();
                receipts.push(bot.start_change(&to, "a", change, options).await.unwrap());
            }
            if index % 10 == 5 {
                proxy.cut();
            }
            for receipt in receipts {
                with_timeout("a receipt", receipt).await.unwrap();
            }
        }
        with_timeout("the end", bot.append(&to, "a", ".", true))
            .await
            .unwrap();
    };
    let ((), text) = tokio::join!(write, final_text(&alice));
    assert_eq!(text, format!("a{}.", words.concat()));

    send(&bot, "b", SendOptions::default().open()).await;
    assert_eq!(message(&alice).await.state, Some(MessageState::Open));
    with_timeout("the cancel", alice.cancel(&to, "b", "bot"))
        .await
        .unwrap();
    assert_eq!(changed(&alice).await.state, Some(MessageState::Cancelled));
    let late = with_timeout("a rejection", bot.append(&to, "b", "x", false)).await;
    assert!(
        matches!(&late, Err(SendError::Failed(failure)) if failure.code == "closed"),
        "{late:?}"
    );
}

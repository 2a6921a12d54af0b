//! Conversations and messages that change, while connections break.

use std::time::Duration;

use ringpost::client::{Change, ChangeOptions, Changed, Client, Event, Message, MessageState};
use ringpost::client::{Permissions, Recipient, SendError, SendOptions, http};

use super::cluster::Cluster;
use super::proxy::Proxy;
use super::{connected, event, hasty, message, soon};

fn ticket() -> Recipient {
    Recipient::room("ticket")
}

async fn add_member(cluster: &Cluster, user: &str) {
    let admin = cluster.admin().parse().unwrap();
    let request = hyper::Request::put(format!("/v1/rooms/ticket/members/{user}"));
    let answer = http::send(&admin, request, None, bytes::Bytes::new(), 1024);
    soon("the new member", answer).await.unwrap();
}

/// Connects a user through a proxy. After a cut it stays away for a while.
async fn behind(proxy: &Proxy, user: &str) -> Client {
    let mut options = hasty(user);
    options.follow_redirects = false;
    options.backoff_min = Duration::from_millis(100);
    let client = Client::connect(&proxy.url(), options).await.unwrap();
    connected(&client).await;
    client
}

async fn say(client: &Client, id: &str, options: SendOptions) {
    let sent = soon("a receipt", client.send(&ticket(), id, options.id(id))).await;
    sent.unwrap();
}

async fn changed(client: &Client) -> Message {
    event(client, "a change", |event| match event {
        Event::Changed(changed) => Some(changed.message),
        _ => None,
    })
    .await
}

/// Returns the text of the next message when it is no longer open.
async fn whole_text(client: &Client) -> String {
    let mut text = String::new();
    loop {
        match soon("more text", client.next()).await.unwrap() {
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
async fn a_member_catches_up_on_messages_and_changes_and_reads_them() {
    let cluster = Cluster::start().await;
    let proxy = Proxy::among(&cluster.urls()).await;
    let (alice, bob) = (behind(&proxy, "alice").await, cluster.client("bob").await);
    add_member(&cluster, "alice").await;
    event(&alice, "her membership", |event| {
        matches!(event, Event::Member { user, is_member: true, .. } if user == "alice")
            .then_some(())
    })
    .await;
    add_member(&cluster, "bob").await;
    say(&bob, "1", SendOptions::default()).await;
    assert_eq!(message(&alice).await.id, "1");

    proxy.cut();
    say(&bob, "2", SendOptions::default()).await;
    soon("the edit", bob.edit(&ticket(), "1", "one"))
        .await
        .unwrap();
    assert_eq!(message(&alice).await.id, "2");
    let edited = changed(&alice).await;
    assert_eq!(
        (&*edited.body, edited.state),
        (r#""one""#, Some(MessageState::Edited))
    );
    soon("the delete", bob.delete(&ticket(), "1"))
        .await
        .unwrap();
    let deleted = changed(&alice).await;
    assert_eq!(
        (&*deleted.body, deleted.state),
        ("null", Some(MessageState::Deleted))
    );

    let listing = soon("her rooms", alice.rooms(None, 50)).await.unwrap();
    let last = listing.rooms[0].last.clone().unwrap();
    assert_eq!((listing.unread, &*last.id), (1, "2"));
    let position = last.position.unwrap();
    soon("the read", alice.read("ticket", &position))
        .await
        .unwrap();
    let read = event(&bob, "her read position", |event| match event {
        Event::Read { user, position, .. } if user == "alice" => Some(position),
        _ => None,
    });
    assert_eq!(read.await, position);
    let page = soon("the members", bob.members("ticket", None, 1))
        .await
        .unwrap();
    let first = &page.members[0];
    assert_eq!((page.count, first.permissions), (2, Permissions::ReadWrite));
    let rest = soon("the rest", bob.members("ticket", page.next.as_deref(), 1)).await;
    assert_ne!(rest.unwrap().members[0].user, first.user);
}

#[tokio::test]
async fn a_growing_text_arrives_whole_although_both_sides_lose_their_connections() {
    let cluster = Cluster::start().await;
    add_member(&cluster, "alice").await;
    let proxy = Proxy::among(&cluster.urls()).await;
    let (alice, bot) = (behind(&proxy, "alice").await, behind(&proxy, "bot").await);
    let words: Vec<_> = (0..120).map(|number| format!(" {number}")).collect();
    let to = ticket();
    let write = async {
        say(&bot, "a", SendOptions::default().open()).await;
        for (index, words) in words.chunks(3).enumerate() {
            let mut receipts = Vec::new();
            for text in words {
                let (change, options) = (
                    Change::Append { text, done: false },
                    ChangeOptions::default(),
                );
                receipts.push(bot.start_change(&to, "a", change, options).await.unwrap());
            }
            if index % 10 == 5 {
                proxy.cut();
            }
            for receipt in receipts {
                soon("a receipt", receipt).await.unwrap();
            }
        }
        soon("the end", bot.append(&to, "a", ".", true))
            .await
            .unwrap();
    };
    let ((), text) = tokio::join!(write, whole_text(&alice));
    assert_eq!(text, format!("a{}.", words.concat()));

    say(&bot, "b", SendOptions::default().open()).await;
    assert_eq!(message(&alice).await.state, Some(MessageState::Open));
    soon("the cancel", alice.cancel(&to, "b", "bot"))
        .await
        .unwrap();
    assert_eq!(changed(&alice).await.state, Some(MessageState::Cancelled));
    let late = soon("a refusal", bot.append(&to, "b", "x", false)).await;
    assert!(
        matches!(&late, Err(SendError::Failed(failure)) if failure.code == "closed"),
        "{late:?}"
    );
}

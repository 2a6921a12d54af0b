//! `Handle`, which lets any part of an application send messages and query state.

use ringpost::error::ErrorCode;
use ringpost::handler::{
    Change, MemberOptions, MembersQuery, Messages, Page, Permissions, Qos, Receipt, Recipient,
    RoomsQuery, SendOptions,
};
use ringpost::id::UserId;
use ringpost_testkit::TIMEOUT;
use serde_json::json;

use super::ring::Ring;
use super::script::{room, user};

fn code(receipt: &Receipt) -> Option<ErrorCode> {
    match receipt {
        Receipt::Failed { code, .. } => Some(*code),
        Receipt::Sent | Receipt::Accepted { .. } => None,
    }
}

#[test]
fn sends_to_users_on_any_node_in_order() {
    let ring = Ring::plain(3);
    let shop = user("shop");
    for node in 0..3 {
        let name = ring.user_of(node, "bob");
        let mut client = ring.client(&name);
        let handle = ring.handle(0);
        let receipts = ring.runtime.block_on(async {
            // Deliberately not awaited: the message must still be sent, and in order.
            handle.send(&shop, &user(&name), "one");
            [
                handle.send(&shop, &user(&name), "two").await,
                handle.send(&shop, &user(&name), "three").await,
            ]
        });
        let accepted = Receipt::Accepted {
            replicas: 2,
            duplicate: false,
        };
        assert_eq!(receipts, [accepted.clone(), accepted]);
        for body in ["one", "two", "three"] {
            let message = client.expect("message");
            assert_eq!(
                (&message["from"], &message["body"]),
                (&json!("shop"), &json!(body))
            );
        }
    }
}

#[test]
fn returns_receipts() {
    let ring = Ring::plain(1);
    let handle = ring.handle(0);
    let shop = user("shop");
    let bob = user("bob");
    let options = |id: &str, qos| SendOptions {
        id: Some(id.to_owned()),
        qos,
        ..SendOptions::default()
    };
    let once = Some(Qos::AtMostOnce);
    ring.runtime.block_on(async {
        let offline = handle.send_with(&shop, &bob, "x", options("1", once)).await;
        assert_eq!(code(&offline), Some(ErrorCode::Offline));
        for duplicate in [false, true] {
            let receipt = handle.send_with(&shop, &bob, "x", options("2", None)).await;
            let replicas = 1;
            assert_eq!(
                receipt,
                Receipt::Accepted {
                    replicas,
                    duplicate
                }
            );
        }
        let to_another = handle
            .send_with(&shop, &shop, "x", options("2", None))
            .await;
        let replicas = 1;
        let duplicate = false;
        assert_eq!(
            to_another,
            Receipt::Accepted {
                replicas,
                duplicate
            }
        );
        let stored = Some(Qos::AtLeastOnce);
        let everyone = Recipient::Everyone;
        let impossible = handle
            .send_with(&shop, everyone, "x", options("3", stored))
            .await;
        assert_eq!(code(&impossible), Some(ErrorCode::BadRequest));
        let empty_id = handle.send_with(&shop, &bob, "x", options("", None)).await;
        assert_eq!(code(&empty_id), Some(ErrorCode::BadRequest));
        let large = handle.send(&shop, &bob, "x".repeat(65536)).await;
        assert_eq!(code(&large), Some(ErrorCode::TooLarge));
    });
}

#[test]
fn sends_to_rooms_and_to_everyone() {
    let ring = Ring::plain(3);
    let handle = ring.handle(1);
    let shop = user("shop");
    let lobby = room("lobby");
    let names: Vec<_> = (0..3).map(|node| ring.user_of(node, "member")).collect();
    let mut members: Vec<_> = names.iter().map(|name| ring.client(name)).collect();
    for member in &mut members {
        member.send_json(&json!({"type": "join", "id": "j", "room": "lobby"}));
        assert_eq!(member.reply_to("j", TIMEOUT)["status"], "joined");
    }
    let mut other = ring.client("elsewhere");
    let page = ring.runtime.block_on(async {
        let receipt = handle.room(&lobby).send(&shop, "to the room").await;
        assert_eq!(code(&receipt), None);
        let receipt = handle.send(&shop, Recipient::Everyone, "to all").await;
        assert_eq!(receipt, Receipt::Sent);
        handle.room(&lobby).members(None).await.unwrap()
    });
    let mut sorted = names.clone();
    sorted.sort();
    let present: Vec<_> = page.users.iter().map(UserId::as_str).collect();
    assert_eq!(
        (page.count, present, page.more),
        (3, sorted.iter().map(String::as_str).collect(), false)
    );
    for member in &mut members {
        for (stream, body) in [("room:lobby", "to the room"), ("everyone", "to all")] {
            let message = member.find(TIMEOUT, |m| m["stream"] == stream).unwrap();
            assert_eq!(message["body"], body);
        }
    }
    let message = other.expect("message");
    assert_eq!(
        (&message["stream"], &message["body"]),
        (&json!("everyone"), &json!("to all"))
    );
}

#[test]
fn reads_inbox_and_room_history() {
    let ring = Ring::plain(3);
    let handle = ring.handle(1);
    let shop = user("shop");
    let lobby = room("lobby");
    let bob = user(&ring.user_of(0, "bob"));
    let lobby = handle.room(&lobby);
    let bodies = |page: &Messages| -> Vec<String> {
        page.messages
            .iter()
            .map(|stored| stored.message.body().to_owned())
            .collect()
    };
    ring.runtime.block_on(async {
        for number in 0..4 {
            let sent = handle.send(&shop, &bob, number.to_string()).await;
            assert_eq!(code(&sent), None);
            let sent = lobby.send(&shop, format!("to all {number}")).await;
            assert_eq!(code(&sent), None);
        }
        let limit = |limit| Page {
            limit,
            ..Page::default()
        };
        let latest = handle.messages_for(&bob, limit(1)).await.unwrap();
        assert_eq!(
            (bodies(&latest), latest.more),
            (vec![r#""3""#.to_owned()], true)
        );
        let before = Page {
            at: Some(latest.messages[0].position),
            ..limit(50)
        };
        let earlier = handle.messages_for(&bob, before).await.unwrap();
        assert_eq!((bodies(&earlier).len(), earlier.more), (3, false));
        let all = lobby.messages(Page::default()).await.unwrap();
        assert_eq!(bodies(&all)[3], r#""to all 3""#);
    });
}

#[test]
fn lists_and_closes_a_users_sessions() {
    let ring = Ring::plain(3);
    for node in 0..3 {
        let name = ring.user_of(node, "bob");
        let bob = user(&name);
        let handle = ring.handle(0);
        let sessions = || ring.runtime.block_on(handle.sessions_of(&bob)).unwrap();
        assert_eq!(sessions(), []);
        let mut phone = ring.client(&name);
        let mut laptop = ring.client(&name);
        assert_eq!(sessions().len(), 2);
        assert!(
            sessions()
                .iter()
                .all(|session| session.node.as_str() == format!("n{}", node + 1))
        );
        assert_eq!(ring.runtime.block_on(handle.disconnect(&bob)), Ok(2));
        for client in [&mut phone, &mut laptop] {
            assert_eq!(client.read_to_close(TIMEOUT).1, Some(4510));
        }
        assert_eq!(sessions(), []);
    }
}

#[test]
fn removes_stored_messages() {
    let ring = Ring::plain(3);
    let bob = user(&ring.user_of(1, "bob"));
    let eve = user("eve");
    let handle = ring.handle(0);
    let lobby = handle.room(&room("lobby"));
    ring.runtime.block_on(async {
        let accepted = |receipt| matches!(receipt, Receipt::Accepted { .. });
        for _ in 0..2 {
            assert!(accepted(handle.send(&eve, &bob, "1").await));
            assert!(accepted(lobby.send(&eve, "1").await));
        }
        assert_eq!(handle.clear_inbox(&bob).await, Ok(2));
        assert_eq!(handle.remove_sent_by(&eve).await, Ok(2));
        assert_eq!(lobby.clear().await, Ok(0));
    });
}

#[test]
fn fails_after_the_node_has_stopped() {
    let ring = Ring::plain(1);
    let handle = ring.handle(0);
    ring.drain();
    ring.runtime.block_on(async {
        let receipt = handle.send(&user("shop"), &user("bob"), "x").await;
        assert_eq!(code(&receipt), Some(ErrorCode::Unreachable));
    });
}

#[test]
fn manages_a_conversation_and_changes_its_messages() {
    let ring = Ring::plain(1);
    let handle = ring.handle(0);
    let name = room("ticket");
    let (ticket, [ann, bob, bot]) = (handle.room(&name), ["ann", "bob", "bot"].map(user));
    let list = async |user| handle.rooms_of(user, RoomsQuery::default()).await.unwrap();
    ring.runtime.block_on(async {
        let reader = MemberOptions {
            permissions: Some(Permissions::Read),
            ..MemberOptions::default()
        };
        assert_eq!(ticket.add_member(&ann, reader.clone()).await, Ok(1));
        assert_eq!(ticket.add_member(&bob, reader).await, Ok(2));
        let page = ticket.memberships(MembersQuery::default()).await.unwrap();
        assert_eq!(
            (&page.members[1].user, page.members[1].permissions),
            (&bob, Permissions::Read)
        );

        for id in ["a", "b"] {
            assert_eq!(code(&handle.open(&bot, &name, id, "It").await), None);
        }
        let author = Some(bot.clone());
        for (from, target, change, error, body) in [
            (&ann, "a", Change::Cancel { author }, None, r#""It""#),
            (
                &bot,
                "a",
                Change::Append("!".into()),
                Some(ErrorCode::Closed),
                r#""It""#,
            ),
            (&bot, "b", Change::Append(" is".into()), None, r#""It is""#),
            (
                &bot,
                "b",
                Change::Finish(" so".into()),
                None,
                r#""It is so""#,
            ),
            (
                &bot,
                "b",
                Change::Append("!".into()),
                Some(ErrorCode::Closed),
                r#""It is so""#,
            ),
            (&bot, "b", Change::Edit("No".into()), None, r#""No""#),
            (
                &ann,
                "b",
                Change::Delete,
                Some(ErrorCode::NotFound),
                r#""No""#,
            ),
            (
                &bot,
                "",
                Change::Delete,
                Some(ErrorCode::BadRequest),
                r#""No""#,
            ),
            (&bot, "b", Change::Delete, None, "null"),
        ] {
            let receipt = handle.change(from, &name, target, change).await;
            let newest = list(&ann).await.rooms.remove(0).last.unwrap();
            assert_eq!((code(&receipt), newest.message.body()), (error, body));
        }
        let impossible = handle.open(&bot, Recipient::Everyone, "c", "It").await;
        assert_eq!(code(&impossible), Some(ErrorCode::BadRequest));

        assert_eq!(list(&ann).await.unread, 1);
        assert_eq!(ticket.remove_member(&ann).await, Ok(1));
        assert_eq!(handle.erase_user(&bot).await, Ok(2));
        assert_eq!(list(&bob).await.rooms.len(), 1);
        assert_eq!(ticket.erase().await, Ok(0));
        assert!(list(&ann).await.rooms.is_empty() && list(&bob).await.rooms.is_empty());
    });
}

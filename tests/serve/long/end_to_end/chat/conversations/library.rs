//! Data, preferences, reactions and multi-part responses through an embedding application's
//! `Handle`.

use ringpost::error::ErrorCode;
use ringpost::handler::{
    Alerts, Body, Change, Data, MemberOptions, MembersQuery, PrefsPatch, Receipt, RoomsQuery,
    SendOptions, Sent,
};
use ringpost::id::{RoomName, UserId};
use serde_json::json;

use super::sessions::event;
use crate::server::handlers::ring::Ring;

async fn result_of(sent: Sent) -> Result<(), ErrorCode> {
    match sent.await {
        Receipt::Failed { code, .. } => Err(code),
        Receipt::Sent | Receipt::Accepted { .. } => Ok(()),
    }
}

#[test]
fn a_handle_supports_data_prefs_mentions_reactions_and_parts() {
    let ring = Ring::plain(2);
    let name = RoomName::new(&ring.user_of(1, "room")).unwrap();
    let (handle, [bot, bob]) = (
        ring.handle(0),
        ["bot", "bob"].map(|id| UserId::new(id).unwrap()),
    );
    let room = handle.room(&name);
    let data = |json| Data::parse(json).unwrap();
    let prefs = PrefsPatch {
        alerts: Some(Alerts::Mentions),
        data: data(r#"{"pinned":true}"#),
    };
    ring.runtime.block_on(async {
        let not_a_member = room.patch_prefs(&bob, &prefs).await.unwrap_err();
        assert_eq!(not_a_member.code, ErrorCode::NotFound);
        assert_eq!(room.data().await.unwrap_err().code, ErrorCode::NotFound);
        let options = MemberOptions {
            data: Some(data(r#"{"name":"Bob"}"#)),
            ..MemberOptions::default()
        };
        room.add_member(&bob, options.clone()).await.unwrap();
        let page = room.memberships(MembersQuery::default()).await.unwrap();
        assert_eq!(Some(&page.members[0].data), options.data.as_ref());

        room.patch_data(&data(r#"{"a":1,"b":2}"#)).await.unwrap();
        let all = room.patch_data(&data(r#"{"a":null}"#)).await.unwrap();
        assert_eq!(all.as_str(), r#"{"b":2}"#);
        assert_eq!(room.data().await.unwrap(), all);
        let stored = room.patch_prefs(&bob, &prefs).await.unwrap();
        assert_eq!(
            (stored.alerts, &stored.data),
            (Alerts::Mentions, &prefs.data)
        );

        for (id, mentions, silent) in [
            ("plain", None, false),
            ("named", Some(vec![bob.clone()]), false),
            ("silent", None, true),
        ] {
            let options = SendOptions {
                id: Some(id.to_owned()),
                mentions,
                silent,
                ..SendOptions::default()
            };
            let sent = handle.send_with(&bot, &name, "hello", options);
            result_of(sent).await.unwrap();
        }
        let list = handle.rooms_of(&bob, RoomsQuery::default()).await.unwrap();
        let entry = &list.rooms[0];
        assert_eq!((entry.unread, entry.mentions, list.unread), (2, 1, 1));
        assert_eq!((&entry.data, &entry.prefs), (&all, &stored));
        assert_eq!(entry.last.as_ref().unwrap().message.id(), "named");
    });

    let mut reader = ring.client("bob");
    let body = |json| Body::from_json_text(json).unwrap();
    let open = |id, timeout_s| handle.open_with(&bot, &name, id, body("[]"), timeout_s);
    let append = |change| handle.change(&bot, &name, "answer", change);
    let parts = |json| append(Change::AppendParts(body(json)));
    let react = |reaction: &str, on| {
        let author = Some(bot.clone());
        let reaction = reaction.to_owned();
        let change = Change::React {
            author,
            name: reaction,
            on,
        };
        handle.change(&bob, &name, "named", change)
    };
    ring.runtime.block_on(async {
        result_of(open("answer", 3600)).await.unwrap();
        for invalid in [
            open("never", 0),
            open("long", 3601),
            parts("[1]"),
            parts("{}"),
            react("", true),
        ] {
            assert_eq!(result_of(invalid).await, Err(ErrorCode::BadRequest));
        }
        for sent in [
            parts(r#"[{"type":"tool-call"},{"text":"It"}]"#),
            append(Change::Finish(" works".to_owned())),
            react("👍", true),
            react("👍", false),
        ] {
            result_of(sent).await.unwrap();
        }
        result_of(open("slow", 1)).await.unwrap();
    });
    let full_body = json!([{"type": "tool-call"}, {"text": "It works"}]);
    assert_eq!(event(&mut reader, "changed")["message"]["body"], full_body);
    for (on, count) in [(true, 1), (false, 0)] {
        let reacted = event(&mut reader, "reacted");
        let fields = ["from", "author", "name", "on", "count"].map(|field| &reacted[field]);
        assert_eq!(json!(fields), json!(["bob", "bot", "👍", on, count]));
    }
    let slow = event(&mut reader, "changed")["message"].take();
    assert_eq!([&slow["id"], &slow["state"]], ["slow", "timed_out"]);
}

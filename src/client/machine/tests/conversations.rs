//! Conversations and changes: a member gets each entry once and in order, across reconnects.

use serde_json::{Value, json};

use super::*;

/// Longer than the pause between two rounds of requests.
const MOMENT: Duration = Duration::from_millis(200);

fn at(offset: u64) -> Value {
    json!({"epoch": "e", "offset": offset})
}

fn message(room: &str, offset: u64) -> Value {
    json!({"type": "message", "stream": format!("room:{room}"), "epoch": "e", "offset": offset,
        "id": offset.to_string(), "from": "bob", "to": {"room": room}, "body": ""})
}

fn changed(offset: u64) -> Value {
    json!({"type": "changed", "stream": "room:r", "epoch": "e", "offset": offset, "message": message("r", 1)})
}

fn appended(offset: u64) -> Value {
    json!({"type": "appended", "stream": "room:r", "epoch": "e", "offset": offset, "from": "bob", "target": "1", "text": "x"})
}

fn reacted(offset: u64) -> Value {
    json!({"type": "reacted", "stream": "room:r", "epoch": "e", "offset": offset, "author": "bob", "target": "1",
        "from": "cy", "name": "👍", "on": true, "count": 2})
}

/// Returns a room in a list that has overtaken nothing.
fn listed(room: &str, read: u64, top: u64) -> Value {
    listed_from(room, read, top, top)
}

fn listed_from(room: &str, read: u64, top: u64, start: u64) -> Value {
    json!({"room": room, "rights": "rw", "unread": 0, "read": at(read), "top": at(top), "start": at(start),
        "last": message(room, top)})
}

/// A client that catches up, and its current connection.
struct Member {
    script: Script,
    connection: ConnectionId,
}

impl Member {
    /// Creates a member of room `r`, which is at offset 4.
    fn new() -> Self {
        Self::having_read(4)
    }

    /// Like [`Self::new`], with the user's read position at this offset.
    fn having_read(read: u64) -> Self {
        let (script, connection) = Script::welcomed(|options| options.catch_up = true);
        let mut member = Self { script, connection };
        member.list(json!({"rooms": [listed("r", read, 4)]}));
        assert!(member.requests().is_empty() && member.entries().is_empty());
        member
    }

    fn reconnect(&mut self) {
        self.script.broken(self.connection);
        self.connection = self.script.connects_again();
        self.script.welcome(self.connection, "n1");
    }

    fn gets(&mut self, said: &Value) {
        self.script.text(self.connection, &said.to_string());
    }

    /// Tells the client that the user is a member, and that the session gets the entries after `start`.
    fn is_added(&mut self, room: &str, start: u64) {
        self.gets(&json!({"type": "member", "room": room, "user": "alice", "member": true, "start": at(start)}));
    }

    fn is_removed(&mut self, room: &str) {
        self.gets(&json!({"type": "member", "room": room, "user": "alice", "member": false}));
    }

    fn requests(&mut self) -> Vec<Value> {
        self.script.pass(MOMENT);
        let writes = self.script.writes().into_iter();
        writes.map(|(_, text)| text.parse().unwrap()).collect()
    }

    /// Takes the only request, which must have this type.
    fn request(&mut self, kind: &str) -> Value {
        let mut requests = self.requests();
        assert!(
            matches!(&requests[..], [request] if request["type"] == kind),
            "{requests:?}"
        );
        requests.remove(0)
    }

    fn answer(&mut self, request: &Value, mut reply: Value) {
        reply["type"] = request["type"].clone();
        reply["id"] = request["id"].clone();
        reply["unread"] = 0.into();
        self.gets(&reply);
    }

    fn reject(&mut self, request: &Value, retry: bool) {
        let id = request["id"].as_str().unwrap();
        self.script.rejected(self.connection, id, retry);
    }

    /// Answers the request for the list, and returns it.
    fn list(&mut self, reply: Value) -> Value {
        let request = self.request("rooms");
        self.answer(&request, reply);
        request
    }

    /// Takes the request for the history after this offset.
    fn asks_since(&mut self, offset: u64) -> Value {
        let request = self.request("history");
        assert_eq!(request["since"], at(offset));
        assert_eq!(request["changes"], true);
        request
    }

    fn page(&mut self, request: &Value, entries: &[Value], end: u64, more: bool) {
        let page = json!({"epoch": "e", "offset": end, "messages": entries, "more": more, "recovered": true});
        self.answer(request, page);
    }

    /// Takes the events. Returns the messages, changes and gaps among them, in short.
    fn entries(&mut self) -> String {
        let short = |event| match event {
            Event::Message(message) => Some(format!("m{}", message.id)),
            Event::Changed(changed) => Some(format!("c{}", changed.position.offset)),
            Event::Appended(appended) => Some(format!("a{}", appended.position.offset)),
            Event::Reacted(reacted) => Some(format!("r{}", reacted.position.offset)),
            Event::RoomGap { .. } => Some("gap".to_owned()),
            Event::Error { message, .. } => panic!("{message}"),
            _ => None,
        };
        let entries: Vec<_> = self.script.events().into_iter().filter_map(short).collect();
        entries.join(" ")
    }
}

#[test]
fn what_a_member_has_missed_comes_once_and_before_the_live_entries() {
    let mut member = Member::new();
    member.gets(&message("r", 5));
    member.reconnect();
    let list = member.request("rooms");
    member.gets(&message("r", 8));
    member.answer(&list, json!({"rooms": [listed("r", 0, 8)]}));
    let request = member.asks_since(5);
    member.page(&request, &[message("r", 6)], 6, true);
    let request = member.asks_since(6);
    member.gets(&appended(9));
    member.page(&request, &[message("r", 8), changed(10)], 10, false);
    member.gets(&appended(10));
    member.gets(&appended(11));
    assert_eq!(member.entries(), "m5 m6 m8 c10 a11");
    assert!(member.requests().is_empty());
}

#[test]
fn a_live_entry_that_overtakes_the_last_page_comes_with_another_one() {
    let mut member = Member::new();
    member.reconnect();
    member.list(json!({"rooms": [listed("r", 0, 5)]}));
    let request = member.asks_since(4);
    member.gets(&appended(6));
    member.page(&request, &[message("r", 5)], 5, false);
    member.gets(&appended(7));
    let request = member.asks_since(5);
    member.page(&request, &[changed(7)], 7, false);
    member.gets(&appended(8));
    assert_eq!(member.entries(), "m5 c7 a8");
}

#[test]
fn a_quiet_room_costs_no_request_until_its_epoch_changes() {
    let mut member = Member::new();
    member.reconnect();
    member.list(json!({"rooms": [listed("r", 0, 4)]}));
    assert!(member.requests().is_empty());
    let mut entry = appended(4);
    entry["epoch"] = "f".into();
    member.gets(&entry);
    member.asks_since(4);
    assert_eq!(member.entries(), "");
}

#[test]
fn a_room_that_was_added_during_a_break_begins_with_what_is_unread_or_was_skipped() {
    for (read, since) in [(2, 2), (9, 6)] {
        let mut member = Member::new();
        member.reconnect();
        member.gets(&message("new", 7));
        member.list(json!({"rooms": [listed("new", read, 9), listed("r", 0, 4)]}));
        assert_eq!(member.asks_since(since)["stream"], "room:new");
        assert_eq!(member.entries(), "");
    }
}

#[test]
fn the_list_is_read_to_its_end_and_again_while_rooms_are_unavailable() {
    let mut member = Member::new();
    member.reconnect();
    let request = member.request("rooms");
    member.reject(&request, true);
    member.list(json!({"rooms": [], "unavailable": ["r"], "next": "n"}));
    assert_eq!(member.list(json!({"rooms": []}))["after"], "n");
    member.script.pass(SECOND);
    let again = member.list(json!({"rooms": [listed("r", 0, 5)]}));
    assert_eq!(again["after"], Value::Null);
    member.asks_since(4);
}

#[test]
fn history_that_is_gone_or_rejected_is_a_gap() {
    let mut member = Member::new();
    member.reconnect();
    member.list(json!({"rooms": [listed("r", 0, 9)]}));
    let request = member.asks_since(4);
    member.reject(&request, true);
    let request = member.asks_since(4);
    let page = json!({"epoch": "e", "offset": 8, "messages": [message("r", 8)], "more": true, "recovered": false});
    member.answer(&request, page);
    let request = member.asks_since(8);
    member.reject(&request, false);
    member.gets(&message("r", 10));
    assert_eq!(member.entries(), "gap m8 gap m10");
}

#[test]
fn many_rooms_catch_up_a_few_at_a_time() {
    let mut member = Member::new();
    member.reconnect();
    let rooms: Vec<_> = (0..20)
        .map(|number| listed(&number.to_string(), 0, 1))
        .collect();
    member.list(json!({"rooms": rooms}));
    for expected in [8, 8, 4, 0] {
        let requests = member.requests();
        assert_eq!(requests.len(), expected);
        for request in requests {
            member.page(&request, &[], 1, false);
        }
    }
}

#[test]
fn a_room_that_the_user_has_lost_is_not_read_and_is_forgotten() {
    let mut member = Member::new();
    for _ in 0..2 {
        member.reconnect();
        member.list(json!({"rooms": []}));
        assert!(member.requests().is_empty());
    }
    assert_eq!(member.script.machine.catch_up.position("r"), None);
}

#[test]
fn a_new_member_and_a_subscriber_by_a_backend_get_their_messages_at_once() {
    let mut member = Member::new();
    member.reconnect();
    member.gets(&json!({"type": "subscribed", "room": "b", "epoch": "e", "offset": 1}));
    member.gets(&message("b", 2));
    // Until the list lacks the room, this event may be about the rights of an older membership.
    member.is_added("a", 6);
    member.list(json!({"rooms": []}));
    let request = member.asks_since(6);
    member.page(&request, &[], 6, false);
    member.is_added("c", 6);
    member.gets(&message("a", 7));
    member.gets(&message("c", 8));
    assert_eq!(member.entries(), "m2 m7 m8");
}

#[test]
fn a_new_member_gets_what_it_has_missed_although_the_user_has_read_it() {
    let mut member = Member::new();
    member.is_added("a", 3);
    assert!(member.requests().is_empty());
    member.reconnect();
    member.list(json!({"rooms": [listed("a", 7, 7), listed("r", 0, 4)]}));
    let request = member.asks_since(3);
    member.page(&request, &[message("a", 7)], 7, false);
    assert_eq!(member.entries(), "m7");
}

#[test]
fn a_member_that_joins_and_leaves_misses_and_repeats_nothing() {
    let mut member = Member::new();
    member.gets(&message("r", 5));
    member.script.join("j", "r", None);
    assert_eq!(member.request("join")["since"], at(5));
    member.gets(&message("r", 6));
    member.gets(&appended(7));
    member.script.joined(member.connection, "j", 5);
    for entry in [message("r", 6), changed(7), message("r", 8)] {
        member.gets(&entry);
    }
    member.script.leave("l", "r");
    member.script.outputs();
    member.gets(&message("r", 9));
    let request = member.asks_since(8);
    member.page(&request, &[message("r", 9)], 9, false);
    assert_eq!(member.entries(), "m5 m6 a7 m8 m9");
}

#[test]
fn a_member_rejoins_its_room_with_the_others_and_skips_live_entries_until_the_receipt() {
    let mut member = Member::new();
    for room in ["a", "r", "z"] {
        member.script.join(room, room, None);
        member.script.joined(member.connection, room, 4);
    }
    member.reconnect();
    let requests = member.requests();
    let rooms = ["a", "r", "z"].map(|room| json!({"room": room, "since": at(4)}));
    assert_eq!(requests[0]["rooms"], json!(rooms));
    member.gets(&message("r", 6));
    let id = requests[0]["id"].as_str().unwrap();
    member.script.joined(member.connection, id, 4);
    member.gets(&changed(5));
    member.gets(&message("r", 6));
    assert_eq!(member.entries(), "c5 m6");
}

#[test]
fn a_rejoin_loses_no_change_although_the_client_knows_of_no_membership() {
    let (script, connection) = Script::welcomed(|_| {});
    let mut member = Member { script, connection };
    member.script.join("j", "r", None);
    member.script.joined(connection, "j", 5);
    member.reconnect();
    let request = member.request("join");
    member.gets(&message("r", 9));
    let id = request["id"].as_str().unwrap();
    member.script.joined(member.connection, id, 5);
    for entry in [message("r", 6), changed(8), message("r", 9)] {
        member.gets(&entry);
    }
    assert_eq!(member.entries(), "m6 c8 m9");
}

#[test]
fn skipped_entries_follow_the_gap_if_the_history_is_rejected() {
    let mut member = Member::new();
    member.reconnect();
    member.gets(&message("r", 7));
    member.reconnect();
    // A handler has put the session into this room.
    member.gets(&message("other", 3));
    member.gets(&changed(8));
    let requests = member.requests();
    member.answer(&requests[0], json!({"rooms": [listed("r", 0, 8)]}));
    member.reject(&requests[1], false);
    member.gets(&appended(9));
    assert_eq!(member.entries(), "gap m7 c8 a9");
    let request = member.asks_since(2);
    member.reject(&request, false);
    assert_eq!(member.entries(), "gap m3");
}

#[test]
fn only_the_newest_skipped_entries_are_held_and_a_removal_releases_them() {
    let mut member = Member::new();
    member.reconnect();
    for offset in 5..=1030 {
        member.gets(&message("r", offset));
    }
    member.is_removed("r");
    let held: Vec<_> = (7..=1030).map(|offset| format!("m{offset}")).collect();
    assert_eq!(member.entries(), format!("gap {}", held.join(" ")));
}

#[test]
fn messages_that_the_first_list_has_overtaken_come_although_the_user_has_read_them() {
    // The user has read them on another device before the list, or after it.
    for read in [7, 2] {
        let (script, connection) = Script::welcomed(|options| options.catch_up = true);
        let mut member = Member { script, connection };
        member.list(json!({"rooms": [listed_from("r", read, 7, 5)]}));
        member.reconnect();
        member.list(json!({"rooms": [listed("r", 7, 7)]}));
        let request = member.asks_since(5);
        member.page(&request, &[message("r", 6), message("r", 7)], 7, false);
        assert_eq!(member.entries(), "m6 m7");
    }
}

#[test]
fn a_later_list_hides_no_message_of_a_new_room_that_it_has_overtaken() {
    let mut member = Member::new();
    member.reconnect();
    member.list(json!({"rooms": [listed_from("new", 7, 7, 5)]}));
    member.asks_since(5);
}

#[test]
fn the_list_is_read_again_while_the_session_does_not_listen_in_a_room() {
    let (script, connection) = Script::welcomed(|options| options.catch_up = true);
    let mut member = Member { script, connection };
    let mut room = listed("r", 7, 7);
    room["start"].take();
    member.list(json!({"rooms": [room]}));
    member.list(json!({"rooms": [listed_from("r", 7, 7, 5)]}));
    member.reconnect();
    member.list(json!({"rooms": [listed("r", 7, 7)]}));
    member.asks_since(5);
}

#[test]
fn a_join_names_a_position_only_if_the_member_has_one_or_is_behind() {
    let mut member = Member::having_read(2);
    member.script.join("j", "r", None);
    assert_eq!(member.request("join")["since"], Value::Null);
    member.reconnect();
    assert_eq!(member.requests()[0]["since"], at(4));
}

#[test]
fn a_join_from_the_position_of_the_client_reports_a_gap() {
    for (since, expected) in [(None, "m5 gap"), (Some(1), "")] {
        let mut member = Member::new();
        member.gets(&message("r", 5));
        member.script.join("j", "r", since);
        member.gets(
            &json!({"type": "receipt", "id": "j", "status": "joined", "epoch": "e", "offset": 7, "recovered": false}),
        );
        assert_eq!(member.entries(), expected);
    }
}

#[test]
fn rooms_with_live_entries_catch_up_before_quiet_ones() {
    let mut member = Member::new();
    member.reconnect();
    let mut rooms: Vec<_> = (0..20)
        .map(|number| listed(&number.to_string(), 0, 1))
        .collect();
    rooms.push(listed("r", 0, 5));
    member.list(json!({"rooms": rooms}));
    member.gets(&message("r", 6));
    assert_eq!(member.requests()[0]["stream"], "room:r");
}

#[test]
fn a_change_of_permissions_costs_no_request_and_loses_nothing() {
    let mut member = Member::new();
    member.is_added("r", 4);
    assert!(member.requests().is_empty());
    member.reconnect();
    for room in ["r", "new"] {
        member.is_added(room, 9);
    }
    member.list(json!({"rooms": [listed("new", 2, 9), listed("r", 0, 9)]}));
    let requests = member.requests();
    let since: Vec<_> = requests
        .iter()
        .map(|request| request["since"].clone())
        .collect();
    assert_eq!(since, [at(2), at(4)]);
}

#[test]
fn a_character_that_was_cut_in_two_reaches_the_program_whole() {
    let mut member = Member::new();
    let mut open = message("r", 5);
    (open["id"], open["body"], open["state"]) = ("1".into(), "TEXT".into(), "open".into());
    let (mut again, mut more) = (changed(9), appended(0));
    (again["message"], more["text"]) = (open.clone(), "TEXT".into());
    let steps = [
        (&open, r"a\ud83d", "a"),
        (&more, r"\ude00b\ud83d", "😀b"),
        (&more, "", ""),
        (&more, r"\ude01", "😁"),
        (&again, r"c\ud83c", "c"),
        (&more, r"\udf89\ud83d", "🎉"),
        (&more, "d", "\u{FFFD}d"),
        (&more, r"\ude00", "\u{FFFD}"),
    ];
    for ((entry, json, expected), offset) in steps.into_iter().zip(5..) {
        let mut entry = entry.clone();
        entry["offset"] = offset.into();
        let text = entry.to_string().replace("TEXT", json);
        member.script.text(member.connection, &text);
        let text = match member.script.event().unwrap() {
            Event::Message(message) | Event::Changed(Changed { message, .. }) => message.text(),
            Event::Appended(appended) => Some(appended.text),
            other => panic!("{other:?}"),
        };
        assert_eq!(text.as_deref(), Some(expected), "{json}");
    }
}

#[test]
fn changes_in_the_inbox_come_once_and_are_acknowledged() {
    let (mut script, first) = Script::welcomed(|_| {});
    script.events();
    let mut entry = appended(3);
    entry["stream"] = "inbox".into();
    for _ in 0..2 {
        script.text(first, &entry.to_string());
    }
    script.pass(SECOND);
    assert_eq!(script.writes(), [], "the change was not taken");
    assert!(matches!(&script.events()[..], [Event::Appended(appended)] if appended.text == "x"));
    script.pass(SECOND);
    let ack = r#"{"type":"ack","stream":"inbox","epoch":"e","offset":3}"#;
    assert_eq!(script.writes(), [(first, ack.to_owned())]);
}

#[test]
fn a_reaction_comes_once_and_moves_the_position_in_its_room() {
    let mut member = Member::new();
    member.gets(&reacted(5));
    member.gets(&reacted(5));
    assert_eq!(member.entries(), "r5");
    member.reconnect();
    member.list(json!({"rooms": [listed("r", 4, 6)]}));
    let request = member.asks_since(5);
    member.gets(&reacted(7));
    assert_eq!(member.entries(), "", "it waits for what was missed");
    member.page(&request, &[changed(6)], 6, false);
    let request = member.asks_since(6);
    member.page(&request, &[changed(7)], 7, false);
    member.gets(&reacted(8));
    assert_eq!(member.entries(), "c6 c7 r8");
}

#[test]
fn data_and_settings_reach_the_program_with_their_text() {
    let (mut script, first) = Script::welcomed(|_| {});
    script.events();
    script.text(first, r#"{"type":"room","room":"r","data":{"n":1.50}}"#);
    script.text(
        first,
        r#"{"type":"prefs","room":"r","alerts":"none","data":{"n":1e400}}"#,
    );
    let (room, data) = ("r".to_owned(), r#"{"n":1.50}"#.to_owned());
    let prefs = crate::Prefs {
        alerts: crate::Alerts::None,
        data: r#"{"n":1e400}"#.to_owned(),
    };
    let of_room = Event::RoomData {
        room: room.clone(),
        data,
    };
    assert_eq!(script.events(), [of_room, Event::Prefs { room, prefs }]);
}

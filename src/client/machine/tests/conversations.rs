//! Conversation catch-up. A member must receive every message and change once and in order, across
//! reconnects.

use serde_json::{Value, json};

use super::*;

/// Longer than the first delay before a catch-up request is retried.
const REQUEST_DELAY: Duration = Duration::from_millis(200);

/// Returns the position at `offset` in epoch `e`.
fn at(offset: u64) -> Value {
    json!({"epoch": "e", "offset": offset})
}

/// Returns a message stored in `room` at `offset`. The offset doubles as its ID.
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

/// Returns a room list item that has not overtaken any live entries.
fn listed(room: &str, read: u64, top: u64) -> Value {
    listed_from(room, read, top, top)
}

/// Returns a room list item. `read` is the user's read position, `top` is the end of the stream,
/// and live entries begin after `start`.
fn listed_from(room: &str, read: u64, top: u64, start: u64) -> Value {
    json!({"room": room, "permissions": "rw", "unread": 0, "read": at(read), "top": at(top), "start": at(start),
        "last": message(room, top), "mentions": 0, "data": {}, "prefs": {"alerts": "all", "data": {}}, "added_ts": 0})
}

/// A client with catch-up enabled, and its current connection.
struct Member {
    script: Script,
    connection: ConnectionId,
}

impl Member {
    /// Creates a member of room `r`, whose stream ends at offset 4.
    fn new() -> Self {
        Self::with_read_position(4)
    }

    /// Like [`Self::new`], but with the user's read position at `read`.
    fn with_read_position(read: u64) -> Self {
        let (script, connection) = Script::welcomed(|options| options.catch_up = true);
        let mut member = Self { script, connection };
        member.reply_with_room_list(json!({"rooms": [listed("r", read, 4)]}));
        assert!(member.requests().is_empty() && member.entries().is_empty());
        member
    }

    fn reconnect(&mut self) {
        self.script.disconnect(self.connection);
        self.connection = self.script.await_reconnect();
        self.script.welcome(self.connection, "n1");
    }

    fn receive(&mut self, message: &Value) {
        self.script
            .receive_text(self.connection, &message.to_string());
    }

    /// Notifies the client that its user was added to `room`, with live entries starting after
    /// `start`.
    fn add_to(&mut self, room: &str, start: u64) {
        self.receive(&json!({"type": "member", "room": room, "user": "alice", "member": true, "start": at(start)}));
    }

    fn remove_from(&mut self, room: &str) {
        self.receive(&json!({"type": "member", "room": room, "user": "alice", "member": false}));
    }

    /// Waits for the next batch of catch-up requests and returns it.
    fn requests(&mut self) -> Vec<Value> {
        self.requests_within(REQUEST_DELAY)
    }

    fn requests_within(&mut self, time: Duration) -> Vec<Value> {
        self.script.advance(time);
        self.script
            .take_writes()
            .into_iter()
            .map(|(_, text)| text.parse().unwrap())
            .collect()
    }

    /// Expects exactly one request, of the given type, and returns it.
    fn expect_request(&mut self, kind: &str) -> Value {
        let mut requests = self.requests();
        assert!(
            matches!(&requests[..], [request] if request["type"] == kind),
            "{requests:?}"
        );
        requests.remove(0)
    }

    fn respond(&mut self, request: &Value, mut reply: Value) {
        reply["type"] = request["type"].clone();
        reply["id"] = request["id"].clone();
        reply["unread"] = 0.into();
        self.receive(&reply);
    }

    fn reject(&mut self, request: &Value, retry: bool) {
        let id = request["id"].as_str().unwrap();
        self.script.reject_request(self.connection, id, retry);
    }

    /// Expects a room list request, replies to it, and returns the request.
    fn reply_with_room_list(&mut self, reply: Value) -> Value {
        let request = self.expect_request("rooms");
        self.respond(&request, reply);
        request
    }

    /// Expects a request for the history after `offset`, and returns it.
    fn expect_history_since(&mut self, offset: u64) -> Value {
        let request = self.expect_request("history");
        assert_eq!(request["since"], at(offset));
        assert_eq!(request["changes"], true);
        request
    }

    /// Replies to a history request with `entries`, up to the offset `end`. `more` indicates that
    /// another page follows.
    fn reply_with_page(&mut self, request: &Value, entries: &[Value], end: u64, more: bool) {
        let page = json!({"epoch": "e", "offset": end, "messages": entries, "more": more, "recovered": true});
        self.respond(request, page);
    }

    /// Drains the events and summarizes the messages, changes and gaps, as in `m5 c7 gap`.
    fn entries(&mut self) -> String {
        let summarize = |event| match event {
            Event::Message(message) => Some(format!("m{}", message.id)),
            Event::Changed(changed) => Some(format!("c{}", changed.position.offset)),
            Event::Appended(appended) => Some(format!("a{}", appended.position.offset)),
            Event::Reacted(reacted) => Some(format!("r{}", reacted.position.offset)),
            Event::RoomGap { .. } => Some("gap".to_owned()),
            Event::Error { message, .. } => panic!("{message}"),
            _ => None,
        };
        let entries: Vec<_> = self
            .script
            .take_events()
            .into_iter()
            .filter_map(summarize)
            .collect();
        entries.join(" ")
    }
}

#[test]
fn missed_entries_arrive_once_and_before_live_entries() {
    let mut member = Member::new();
    member.receive(&message("r", 5));
    member.reconnect();
    let list = member.expect_request("rooms");
    // This live message must wait, because the client has received nothing after offset 5.
    member.receive(&message("r", 8));
    member.respond(&list, json!({"rooms": [listed("r", 0, 8)]}));
    let request = member.expect_history_since(5);
    member.reply_with_page(&request, &[message("r", 6)], 6, true);
    let request = member.expect_history_since(6);
    member.receive(&appended(9));
    member.reply_with_page(&request, &[message("r", 8), changed(10)], 10, false);
    // The history already covered offsets 9 and 10, so only the append at 11 is delivered.
    member.receive(&appended(10));
    member.receive(&appended(11));
    assert_eq!(member.entries(), "m5 m6 m8 c10 a11");
    assert!(member.requests().is_empty());
}

#[test]
fn live_entry_that_overtakes_the_last_page_triggers_another_fetch() {
    let mut member = Member::new();
    member.reconnect();
    member.reply_with_room_list(json!({"rooms": [listed("r", 0, 5)]}));
    let request = member.expect_history_since(4);
    // The last page ends at offset 5, short of this live entry, so the client fetches again.
    member.receive(&appended(6));
    member.reply_with_page(&request, &[message("r", 5)], 5, false);
    member.receive(&appended(7));
    let request = member.expect_history_since(5);
    member.reply_with_page(&request, &[changed(7)], 7, false);
    member.receive(&appended(8));
    assert_eq!(member.entries(), "m5 c7 a8");
}

#[test]
fn idle_room_is_not_fetched_until_its_epoch_changes() {
    let mut member = Member::new();
    member.reconnect();
    member.reply_with_room_list(json!({"rooms": [listed("r", 0, 4)]}));
    assert!(member.requests().is_empty());
    let mut entry = appended(4);
    entry["epoch"] = "f".into();
    member.receive(&entry);
    member.expect_history_since(4);
    assert_eq!(member.entries(), "");
}

#[test]
fn room_added_while_offline_starts_at_the_first_unread_or_skipped_entry() {
    // Catch-up starts at the read position or just before live message 7, whichever is earlier.
    for (read, since) in [(2, 2), (9, 6)] {
        let mut member = Member::new();
        member.reconnect();
        member.receive(&message("new", 7));
        member.reply_with_room_list(json!({"rooms": [listed("new", read, 9), listed("r", 0, 4)]}));
        assert_eq!(member.expect_history_since(since)["stream"], "room:new");
        assert_eq!(member.entries(), "");
    }
}

#[test]
fn room_list_is_paginated_and_refetched_while_rooms_are_unavailable() {
    let mut member = Member::new();
    member.reconnect();
    let request = member.expect_request("rooms");
    member.reject(&request, true);
    member.reply_with_room_list(json!({"rooms": [], "unavailable": ["r"], "next": "n"}));
    assert_eq!(
        member.reply_with_room_list(json!({"rooms": []}))["after"],
        "n"
    );
    member.script.advance(SECOND);
    let again = member.reply_with_room_list(json!({"rooms": [listed("r", 0, 5)]}));
    assert_eq!(again["after"], Value::Null);
    member.expect_history_since(4);
}

#[test]
fn partial_room_list_is_refetched_and_its_missing_rooms_keep_their_positions() {
    let mut member = Member::new();
    member.reconnect();
    for _ in 0..3 {
        member.reply_with_room_list(json!({"rooms": [], "partial": true}));
        member.script.advance(SECOND);
    }
    member.reply_with_room_list(json!({"rooms": [listed("r", 0, 5)]}));
    member.expect_history_since(4);
}

#[test]
fn expired_or_rejected_history_is_reported_as_a_gap() {
    let mut member = Member::new();
    member.reconnect();
    member.reply_with_room_list(json!({"rooms": [listed("r", 0, 9)]}));
    let request = member.expect_history_since(4);
    // A temporary rejection is retried from the same position.
    member.reject(&request, true);
    let request = member.expect_history_since(4);
    // First gap: the start of the requested range has expired.
    let page = json!({"epoch": "e", "offset": 8, "messages": [message("r", 8)], "more": true, "recovered": false});
    member.respond(&request, page);
    let request = member.expect_history_since(8);
    // Second gap: the rest of the range is rejected permanently.
    member.reject(&request, false);
    member.receive(&message("r", 10));
    assert_eq!(member.entries(), "gap m8 gap m10");
}

#[test]
fn limits_concurrent_history_requests() {
    let mut member = Member::new();
    member.reconnect();
    let rooms: Vec<_> = (0..70)
        .map(|number| listed(&number.to_string(), 0, 1))
        .collect();
    member.reply_with_room_list(json!({"rooms": rooms}));
    for expected in [32, 32, 6, 0] {
        let requests = member.requests_within(Duration::ZERO);
        assert_eq!(requests.len(), expected);
        for request in requests {
            member.reply_with_page(&request, &[], 1, false);
        }
    }
}

#[test]
fn reconnect_lists_only_the_rooms_whose_tags_differ() {
    let tagged = |room: u64, top, tag: u64| {
        let mut item = listed(&room.to_string(), 4, top);
        item["tag"] = tag.into();
        item
    };
    let mut member = Member::new();
    member.reconnect();
    let rooms: Vec<_> = (0..20).map(|room| tagged(room, 4, room)).collect();
    member.reply_with_room_list(json!({"rooms": rooms}));

    // Room 1 has a new message, the user has left room 3, and room 4 did not respond.
    member.reconnect();
    let mut tags: Vec<_> = (5..20).step_by(2).map(|n| (n.to_string(), n)).collect();
    tags.push(("1".to_owned(), 101));
    let changed = json!({"buckets": [1], "tags": tags});
    let reply = json!({"rooms": [], "changed": changed, "unavailable": ["4"]});
    assert_eq!(member.reply_with_room_list(reply)["sums"], json!([90, 100]));
    let reply = json!({"rooms": [tagged(1, 5, 101), tagged(4, 4, 4)]});
    assert_eq!(
        member.reply_with_room_list(reply)["only"],
        json!(["1", "4"])
    );
    let request = member.expect_history_since(4);
    member.reply_with_page(&request, &[message("1", 5)], 5, false);
    member.receive(&message("7", 6));
    assert_eq!(member.entries(), "m5 m6");

    member.reconnect();
    assert_eq!(member.expect_request("rooms")["sums"], json!([90, 197]));
}

#[test]
fn room_missing_from_the_list_is_untracked_without_a_fetch() {
    let mut member = Member::new();
    for _ in 0..2 {
        member.reconnect();
        member.reply_with_room_list(json!({"rooms": []}));
        assert!(member.requests().is_empty());
    }
    assert_eq!(member.script.machine.catch_up.position("r"), None);
}

#[test]
fn new_memberships_and_backend_subscriptions_deliver_immediately() {
    let mut member = Member::new();
    member.reconnect();
    member.receive(&json!({"type": "subscribed", "room": "b", "epoch": "e", "offset": 1}));
    member.receive(&message("b", 2));
    // Until a list shows otherwise, this could be a permission change for an existing membership.
    member.add_to("a", 6);
    member.reply_with_room_list(json!({"rooms": []}));
    let request = member.expect_history_since(6);
    member.reply_with_page(&request, &[], 6, false);
    member.add_to("c", 6);
    member.receive(&message("a", 7));
    member.receive(&message("c", 8));
    assert_eq!(member.entries(), "m2 m7 m8");
}

#[test]
fn new_member_catches_up_on_messages_read_elsewhere() {
    let mut member = Member::new();
    member.add_to("a", 3);
    assert!(member.requests().is_empty());
    member.reconnect();
    member.reply_with_room_list(json!({"rooms": [listed("a", 7, 7), listed("r", 0, 4)]}));
    let request = member.expect_history_since(3);
    member.reply_with_page(&request, &[message("a", 7)], 7, false);
    assert_eq!(member.entries(), "m7");
}

#[test]
fn joining_and_leaving_a_conversation_causes_no_loss_or_duplicates() {
    let mut member = Member::new();
    member.receive(&message("r", 5));
    member.script.join("j", "r", None);
    assert_eq!(member.expect_request("join")["since"], at(5));
    member.receive(&message("r", 6));
    member.receive(&appended(7));
    member.script.confirm_join(member.connection, "j", 5);
    for entry in [message("r", 6), changed(7), message("r", 8)] {
        member.receive(&entry);
    }
    member.script.leave("l", "r");
    member.script.take_outputs();
    member.receive(&message("r", 9));
    let request = member.expect_history_since(8);
    member.reply_with_page(&request, &[message("r", 9)], 9, false);
    assert_eq!(member.entries(), "m5 m6 a7 m8 m9");
}

#[test]
fn rejoin_includes_conversations_and_skips_live_entries_until_confirmed() {
    let mut member = Member::new();
    for room in ["a", "r", "z"] {
        member.script.join(room, room, None);
        member.script.confirm_join(member.connection, room, 4);
    }
    member.reconnect();
    let requests = member.requests();
    let rooms = ["a", "r", "z"].map(|room| json!({"room": room, "since": at(4)}));
    assert_eq!(requests[0]["rooms"], json!(rooms));
    member.receive(&message("r", 6));
    let id = requests[0]["id"].as_str().unwrap();
    member.script.confirm_join(member.connection, id, 4);
    member.receive(&changed(5));
    member.receive(&message("r", 6));
    assert_eq!(member.entries(), "c5 m6");
}

#[test]
fn rejoin_loses_no_changes_when_the_membership_is_unknown() {
    let (script, connection) = Script::welcomed(|_| {});
    let mut member = Member { script, connection };
    member.script.join("j", "r", None);
    member.script.confirm_join(connection, "j", 5);
    member.reconnect();
    let request = member.expect_request("join");
    member.receive(&message("r", 9));
    let id = request["id"].as_str().unwrap();
    member.script.confirm_join(member.connection, id, 5);
    for entry in [message("r", 6), changed(8), message("r", 9)] {
        member.receive(&entry);
    }
    assert_eq!(member.entries(), "m6 c8 m9");
}

#[test]
fn buffered_entries_follow_the_gap_if_history_is_rejected() {
    let mut member = Member::new();
    member.reconnect();
    member.receive(&message("r", 7));
    member.reconnect();
    // A handler subscribed the session to this room.
    member.receive(&message("other", 3));
    member.receive(&changed(8));
    let requests = member.requests();
    member.respond(&requests[0], json!({"rooms": [listed("r", 0, 8)]}));
    member.reject(&requests[1], false);
    member.receive(&appended(9));
    assert_eq!(member.entries(), "gap m7 c8 a9");
    let request = member.expect_history_since(2);
    member.reject(&request, false);
    assert_eq!(member.entries(), "gap m3");
}

#[test]
fn buffer_keeps_the_newest_entries_and_is_released_on_removal() {
    let mut member = Member::new();
    member.reconnect();
    // The buffer holds 1024 entries, so the oldest two of these 1026 are dropped.
    for offset in 5..=1030 {
        member.receive(&message("r", offset));
    }
    member.remove_from("r");
    let held: Vec<_> = (7..=1030).map(|offset| format!("m{offset}")).collect();
    assert_eq!(member.entries(), format!("gap {}", held.join(" ")));
}

#[test]
fn transient_message_is_delivered_once_despite_a_removal_during_a_move() {
    let mut member = Member::new();
    let old = member.connection;
    let redirect = json!({"type": "redirect", "url": "ws://b:2/ws?hop=1", "reason": "moved"});
    member.receive(&redirect);
    member.script.advance(Duration::ZERO);
    let new = member.script.expect_attempt_at("b:2");
    member.script.receive_room_message(old, "r", "q", None);
    member.remove_from("r");
    member.script.welcome(new, "n2");
    member.script.receive_room_message(new, "r", "q", None);
    assert_eq!(member.entries(), "mq");
    assert_eq!(member.script.machine.stats.duplicates_dropped, 1);
}

#[test]
fn delivers_messages_overtaken_by_the_first_list_even_if_read() {
    // The user reads the messages on another device, either before or after the list is built.
    for read in [7, 2] {
        let (script, connection) = Script::welcomed(|options| options.catch_up = true);
        let mut member = Member { script, connection };
        member.reply_with_room_list(json!({"rooms": [listed_from("r", read, 7, 5)]}));
        member.reconnect();
        member.reply_with_room_list(json!({"rooms": [listed("r", 7, 7)]}));
        let request = member.expect_history_since(5);
        member.reply_with_page(&request, &[message("r", 6), message("r", 7)], 7, false);
        assert_eq!(member.entries(), "m6 m7");
    }
}

#[test]
fn fetches_a_new_rooms_messages_overtaken_by_a_later_list() {
    let mut member = Member::new();
    member.reconnect();
    member.reply_with_room_list(json!({"rooms": [listed_from("new", 7, 7, 5)]}));
    member.expect_history_since(5);
}

#[test]
fn room_list_is_refetched_until_every_room_has_a_start() {
    let (script, connection) = Script::welcomed(|options| options.catch_up = true);
    let mut member = Member { script, connection };
    let mut room = listed("r", 7, 7);
    room["start"].take();
    member.reply_with_room_list(json!({"rooms": [room]}));
    member.reply_with_room_list(json!({"rooms": [listed_from("r", 7, 7, 5)]}));
    member.reconnect();
    member.reply_with_room_list(json!({"rooms": [listed("r", 7, 7)]}));
    member.expect_history_since(5);
}

#[test]
fn join_includes_a_position_only_if_the_member_has_one_or_is_behind() {
    let mut member = Member::with_read_position(2);
    member.script.join("j", "r", None);
    assert_eq!(member.expect_request("join")["since"], Value::Null);
    member.reconnect();
    assert_eq!(member.requests()[0]["since"], at(4));
}

#[test]
fn join_from_an_implicit_position_reports_a_gap() {
    for (since, expected) in [(None, "m5 gap"), (Some(1), "")] {
        let mut member = Member::new();
        member.receive(&message("r", 5));
        member.script.join("j", "r", since);
        member.receive(
            &json!({"type": "receipt", "id": "j", "status": "joined", "epoch": "e", "offset": 7, "recovered": false}),
        );
        assert_eq!(member.entries(), expected);
    }
}

#[test]
fn active_rooms_catch_up_before_idle_ones() {
    let mut member = Member::new();
    member.reconnect();
    let mut rooms: Vec<_> = (0..20)
        .map(|number| listed(&number.to_string(), 0, 1))
        .collect();
    rooms.push(listed("r", 0, 5));
    member.reply_with_room_list(json!({"rooms": rooms}));
    member.receive(&message("r", 6));
    assert_eq!(member.requests()[0]["stream"], "room:r");
}

#[test]
fn permission_change_causes_no_extra_request_or_loss() {
    let mut member = Member::new();
    member.add_to("r", 4);
    assert!(member.requests().is_empty());
    member.reconnect();
    for room in ["r", "new"] {
        member.add_to(room, 9);
    }
    member.reply_with_room_list(json!({"rooms": [listed("new", 2, 9), listed("r", 0, 9)]}));
    let requests = member.requests();
    let since: Vec<_> = requests
        .iter()
        .map(|request| request["since"].clone())
        .collect();
    assert_eq!(since, [at(2), at(4)]);
}

#[test]
fn reassembles_split_surrogate_pairs() {
    let mut member = Member::new();
    let mut open = message("r", 5);
    (open["id"], open["body"], open["state"]) = ("1".into(), "TEXT".into(), "open".into());
    let mut again = changed(9);
    let mut more = appended(0);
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
        member.script.receive_text(member.connection, &text);
        let text = match member.script.take_event().unwrap() {
            Event::Message(message) | Event::Changed(Changed { message, .. }) => message.text(),
            Event::Appended(appended) => Some(appended.text),
            other => panic!("{other:?}"),
        };
        assert_eq!(text.as_deref(), Some(expected), "{json}");
    }
}

#[test]
fn inbox_changes_are_deduplicated_and_acked() {
    let (mut script, first) = Script::welcomed(|_| {});
    script.take_events();
    let mut entry = appended(3);
    entry["stream"] = "inbox".into();
    for _ in 0..2 {
        script.receive_text(first, &entry.to_string());
    }
    script.advance(SECOND);
    assert_eq!(script.take_writes(), [], "the change has not been consumed");
    assert!(
        matches!(&script.take_events()[..], [Event::Appended(appended)] if appended.text == "x")
    );
    script.advance(SECOND);
    let ack = r#"{"type":"ack","stream":"inbox","epoch":"e","offset":3}"#;
    assert_eq!(script.take_writes(), [(first, ack.to_owned())]);
}

#[test]
fn reactions_are_deduplicated_and_advance_the_position() {
    let mut member = Member::new();
    member.receive(&reacted(5));
    member.receive(&reacted(5));
    assert_eq!(member.entries(), "r5");
    member.reconnect();
    member.reply_with_room_list(json!({"rooms": [listed("r", 4, 6)]}));
    let request = member.expect_history_since(5);
    member.receive(&reacted(7));
    assert_eq!(
        member.entries(),
        "",
        "the reaction must wait for the missed entries"
    );
    member.reply_with_page(&request, &[changed(6)], 6, false);
    let request = member.expect_history_since(6);
    member.reply_with_page(&request, &[changed(7)], 7, false);
    member.receive(&reacted(8));
    assert_eq!(member.entries(), "c6 c7 r8");
}

#[test]
fn room_data_and_prefs_preserve_raw_json() {
    let (mut script, first) = Script::welcomed(|_| {});
    script.take_events();
    script.receive_text(first, r#"{"type":"room","room":"r","data":{"n":1.50}}"#);
    script.receive_text(
        first,
        r#"{"type":"prefs","room":"r","alerts":"none","data":{"n":1e400}}"#,
    );
    let room = "r".to_owned();
    let data = r#"{"n":1.50}"#.to_owned();
    let prefs = crate::Prefs {
        alerts: crate::Alerts::None,
        data: r#"{"n":1e400}"#.to_owned(),
    };
    let room_data = Event::RoomData {
        room: room.clone(),
        data,
    };
    assert_eq!(
        script.take_events(),
        [room_data, Event::Prefs { room, prefs }]
    );
}

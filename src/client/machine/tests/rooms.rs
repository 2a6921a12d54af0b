//! Rooms: the program sees one stream for each, across reconnects.

use super::*;

impl Script {
    pub(super) fn join(&mut self, id: &str, room: &str, since: Option<u64>) -> u64 {
        let since = since.map(|offset| Position::new("e", offset));
        let join = |machine: &mut Machine, caller| machine.join(id, room, since.as_ref(), caller);
        self.ask(join).unwrap()
    }

    pub(super) fn leave(&mut self, id: &str, room: &str) -> u64 {
        self.ask(|machine, caller| machine.leave(id, room, caller))
            .unwrap()
    }

    pub(super) fn joined(&mut self, connection: ConnectionId, id: &str, offset: u64) {
        let text = format!(
            r#"{{"type":"receipt","id":"{id}","status":"joined","epoch":"e","offset":{offset}}}"#
        );
        self.text(connection, &text);
    }

    /// Answers the last join for a list of rooms.
    fn rejoined(&mut self, connection: ConnectionId, asked: &str, rooms: &str) {
        let id = id_of(asked);
        let text =
            format!(r#"{{"type":"receipt","id":"{id}","status":"joined","rooms":[{rooms}]}}"#);
        self.text(connection, &text);
    }

    pub(super) fn rejected(&mut self, connection: ConnectionId, id: &str, retry: bool) {
        let text = format!(
            r#"{{"type":"receipt","id":"{id}","status":"failed","error":{{"code":"x","message":"x","retry":{retry}}}}}"#
        );
        self.text(connection, &text);
    }

    pub(super) fn in_room(
        &mut self,
        connection: ConnectionId,
        room: &str,
        id: &str,
        offset: Option<u64>,
    ) {
        let position = offset.map_or(String::new(), |offset| {
            format!(r#""epoch":"e","offset":{offset},"#)
        });
        let text = format!(
            r#"{{"type":"message","stream":"room:{room}",{position}"id":"{id}","from":"bob","to":{{"room":"{room}"}},"body":1,"ts":1}}"#
        );
        self.text(connection, &text);
    }

    /// Breaks the connection and welcomes a new one.
    fn reconnect(&mut self, first: ConnectionId) -> ConnectionId {
        self.broken(first);
        self.pass_to_deadline();
        let second = self.connects_to("a:1");
        self.welcome(second, "n1");
        second
    }

    /// Takes the only text written to this connection.
    fn one_write(&mut self, to: ConnectionId) -> String {
        let writes = self.writes();
        let [(connection, text)] = &writes[..] else {
            panic!("{writes:?}");
        };
        assert_eq!(*connection, to);
        text.clone()
    }
}

fn id_of(request: &str) -> String {
    let request: serde_json::Value = serde_json::from_str(request).unwrap();
    request["id"].as_str().unwrap().to_owned()
}

/// Returns the rooms in a join, with their offsets.
fn asked_rooms(request: &str) -> Vec<(String, u64)> {
    let request: serde_json::Value = serde_json::from_str(request).unwrap();
    assert_eq!(request["type"], "join");
    let rooms = request["rooms"].as_array().unwrap().iter();
    rooms
        .map(|room| {
            assert_eq!(room["since"]["epoch"], "e");
            let offset = room["since"]["offset"].as_u64().unwrap();
            (room["room"].as_str().unwrap().to_owned(), offset)
        })
        .collect()
}

fn rooms(rooms: &[(&str, u64)]) -> Vec<(String, u64)> {
    let rooms = rooms.iter();
    rooms
        .map(|(room, offset)| ((*room).to_owned(), *offset))
        .collect()
}

/// Creates a client in room `r` at offset 4.
fn in_a_room() -> (Script, ConnectionId) {
    let (mut script, first) = Script::welcomed(|_| {});
    script.join("j", "r", None);
    script.joined(first, "j", 4);
    script.outputs();
    script.events();
    (script, first)
}

#[test]
fn a_joined_room_delivers_each_message_once() {
    let (mut script, first) = Script::welcomed(|_| {});
    let number = script.join("j", "r", None);
    assert_eq!(
        script.one_write(first),
        r#"{"type":"join","id":"j","room":"r"}"#
    );
    script.joined(first, "j", 4);
    let outputs = script.outputs();
    assert!(
        matches!(&outputs[..], [Output::Settle(n, Ok(reply))] if *n == number
            && reply.joined.as_ref().is_some_and(|joined| joined.position == Position::new("e", 4))),
        "{outputs:?}"
    );
    script.in_room(first, "r", "5", Some(5));
    script.in_room(first, "r", "5", Some(6));
    script.in_room(first, "r", "q", None);
    script.in_room(first, "r", "q", None);
    // The same id in another stream belongs to another message.
    script.message(first, "5", Some(1));
    assert_eq!(script.messages(), ["5", "q", "5"]);
    assert_eq!(script.machine.stats.repeats_dropped, 2);
    assert_eq!(
        script.machine.room_position("r"),
        Some(&Position::new("e", 6))
    );
}

#[test]
fn a_message_sent_without_echo_does_not_hide_its_id_in_another_room() {
    let (mut script, first) = in_a_room();
    script.machine.sent_without_echo("other", "mine");
    script.events();
    script.text(
        first,
        r#"{"type":"message","stream":"room:r","epoch":"e","offset":8,"id":"mine","from":"alice","to":{"room":"r"},"body":1,"ts":1}"#,
    );
    assert!(matches!(script.events()[..], [Event::Message(_)]));
}

#[test]
fn a_message_sent_without_echo_does_not_come_back_after_a_reconnect() {
    let (mut script, first) = in_a_room();
    script.request("mine", true);
    script.machine.sent_without_echo("r", "mine");
    let second = script.reconnect(first);
    let writes = script.writes().into_iter();
    let (_, asked) = writes
        .rev()
        .find(|(_, text)| text.contains("join"))
        .unwrap();
    script.rejoined(second, &asked, r#"{"room":"r","epoch":"e","offset":4}"#);
    script.events();
    for (offset, from) in [(8, "alice"), (9, "bob")] {
        // Another user may use the same id.
        let text = format!(
            r#"{{"type":"message","stream":"room:r","epoch":"e","offset":{offset},"id":"mine","from":"{from}","to":{{"room":"r"}},"body":1,"ts":1}}"#
        );
        script.text(second, &text);
    }
    let events = script.events();
    let [Event::Message(message)] = &events[..] else {
        panic!("{events:?}");
    };
    assert_eq!(message.from, "bob");
    let position = script.machine.room_position("r");
    assert_eq!(position, Some(&Position::new("e", 9)));
}

#[test]
fn the_position_in_a_room_follows_the_taken_messages() {
    let (mut script, first) = in_a_room();
    let handed = |script: &Script| script.machine.room_position("r").map(|p| p.offset);
    assert_eq!(handed(&script), Some(4));
    script.in_room(first, "r", "5", Some(5));
    script.in_room(first, "r", "6", Some(6));
    script.in_room(first, "r", "5", Some(7));
    assert_eq!(handed(&script), Some(4));
    script.event();
    assert_eq!(handed(&script), Some(5));
    script.event();
    assert_eq!(handed(&script), Some(7));
    // Messages in rooms need no ack.
    script.pass(SECOND);
    assert_eq!(script.outputs(), []);
}

#[test]
fn after_a_reconnect_one_request_joins_all_rooms_from_their_positions() {
    let (mut script, first) = in_a_room();
    script.join("j2", "a", None);
    script.joined(first, "j2", 1);
    script.in_room(first, "r", "5", Some(5));
    script.broken(first);
    script.request("s", true);
    script.outputs();
    script.pass_to_deadline();
    let second = script.connects_to("a:1");
    script.welcome(second, "n1");
    let writes = script.writes();
    assert_eq!(asked_rooms(&writes[0].1), rooms(&[("a", 1), ("r", 5)]));
    assert_eq!(writes[1..], [(second, "s".to_owned())]);
    // Only a member gets messages before the receipt. The replay has them again.
    script.in_room(second, "r", "7", Some(7));
    let list = r#"{"room":"a","epoch":"e","offset":1,"recovered":true},{"room":"r","epoch":"e","offset":5,"recovered":true}"#;
    script.rejoined(second, &writes[0].1, list);
    script.in_room(second, "r", "5", Some(5));
    script.in_room(second, "r", "6", Some(6));
    script.in_room(second, "r", "7", Some(7));
    assert_eq!(script.messages(), ["5", "6", "7"]);
    let third = script.reconnect(second);
    let writes = script.writes();
    assert_eq!(writes[0].0, third);
    assert_eq!(asked_rooms(&writes[0].1), rooms(&[("a", 1), ("r", 7)]));
}

#[test]
fn a_move_under_load_delivers_each_message_once_in_order() {
    let (mut script, old) = in_a_room();
    script.in_room(old, "r", "5", Some(5));
    let redirect = r#"{"type":"redirect","url":"ws://b:2/ws?hop=1","reason":"moved"}"#;
    script.text(old, redirect);
    script.pass(Duration::ZERO);
    let new = script.connects_to("b:2");
    script.in_room(old, "r", "6", Some(6));
    script.welcome(new, "n2");
    let asked = script.one_write(new);
    assert_eq!(asked_rooms(&asked), rooms(&[("r", 6)]));
    // Stored messages are taken from the new connection, others from the first that delivers them.
    script.in_room(old, "r", "7", Some(7));
    script.in_room(old, "r", "q", None);
    let someone =
        |kind: &str, user: &str| format!(r#"{{"type":"{kind}","room":"r","user":"{user}"}}"#);
    script.text(old, &someone("joined", "carol"));
    script.rejoined(
        new,
        &asked,
        r#"{"room":"r","epoch":"e","offset":6,"recovered":true}"#,
    );
    script.in_room(new, "r", "7", Some(7));
    script.in_room(new, "r", "q", None);
    script.text(new, &someone("left", "carol"));
    script.text(old, &someone("left", "carol"));
    script.in_room(old, "r", "8", Some(8));
    script.in_room(new, "r", "8", Some(8));
    let events = script.events();
    let of_carol = |event: &&Event| matches!(event, Event::Joined { .. } | Event::Left { .. });
    assert_eq!(events.iter().filter(of_carol).count(), 2, "{events:?}");
    let ids: Vec<_> = events
        .iter()
        .filter_map(|event| match event {
            Event::Message(message) => Some(message.id.as_str()),
            _ => None,
        })
        .collect();
    assert_eq!(ids, ["5", "6", "q", "7", "8"]);
}

#[test]
fn the_old_connection_stays_open_until_the_rooms_are_rejoined() {
    let (mut script, old) = in_a_room();
    script.text(
        old,
        r#"{"type":"redirect","url":"ws://b:2/ws?hop=1","reason":"moved"}"#,
    );
    script.pass(Duration::ZERO);
    let new = script.connects_to("b:2");
    script.welcome(new, "n2");
    let asked = script.one_write(new);
    script.pass(2 * SECOND);
    assert_eq!(script.outputs(), []);
    script.rejoined(new, &asked, r#"{"room":"r","epoch":"e","offset":4}"#);
    script.pass(Duration::ZERO);
    assert_eq!(script.outputs(), [Output::Close(old)]);
}

#[test]
fn only_the_new_connection_settles_a_join_during_a_move() {
    let (mut script, old) = Script::welcomed(|_| {});
    let number = script.join("j", "r", None);
    script.text(
        old,
        r#"{"type":"redirect","url":"ws://b:2/ws?hop=1","reason":"moved"}"#,
    );
    script.pass(Duration::ZERO);
    script
        .outputs
        .retain(|o| matches!(o, Output::Connect { .. }));
    let new = script.connects_to("b:2");
    script.welcome(new, "n2");
    assert_eq!(id_of(&script.one_write(new)), "j");
    script.rejected(old, "j", true);
    assert_eq!(script.outputs(), []);
    // Later messages on the old connection are ignored.
    script.joined(old, "j", 3);
    assert_eq!(script.outputs(), []);
    script.joined(new, "j", 5);
    let outputs = script.outputs();
    assert!(
        matches!(&outputs[..], [Output::Settle(n, Ok(reply))] if *n == number
            && reply.joined.as_ref().is_some_and(|joined| joined.position.offset == 5)),
        "{outputs:?}"
    );
}

#[test]
fn a_gap_is_reported_before_the_messages_after_it() {
    let (mut script, first) = in_a_room();
    let second = script.reconnect(first);
    let asked = script.one_write(second);
    script.events();
    let list = r#"{"room":"r","epoch":"f","offset":20,"recovered":false}"#;
    script.rejoined(second, &asked, list);
    script.in_room(second, "r", "21", Some(21));
    let events = script.events();
    let room = "r".to_owned();
    assert_eq!(events[0], Event::RoomGap { room: room.clone() });
    assert_eq!(events.len(), 2, "{events:?}");
    script.text(
        second,
        r#"{"type":"error","code":"unknown","message":"x","retry":true,"room":"r"}"#,
    );
    assert_eq!(script.events(), [Event::RoomGap { room }]);
}

#[test]
fn a_room_whose_right_was_not_confirmed_in_time_is_rejoined() {
    let (mut script, first) = in_a_room();
    let error = r#"{"type":"error","code":"unreachable","message":"x","retry":true,"room":"r"}"#;
    script.text(first, error);
    let events = script.events();
    let is_reported = matches!(&events[..], [Event::NotRejoined { failure, .. }] if failure.retry);
    assert!(is_reported, "{events:?}");
    assert!(script.machine.rejoin_at.is_some());
    assert_eq!(script.machine.rooms["r"].join_state, JoinState::Out);
}

#[test]
fn a_room_that_the_client_loses_is_reported_and_not_rejoined() {
    let (mut script, first) = in_a_room();
    let error = r#"{"type":"error","code":"not_allowed","message":"no","retry":false,"room":"r"}"#;
    script.text(first, error);
    let events = script.events();
    let [Event::NotRejoined { room, failure }] = &events[..] else {
        panic!("{events:?}");
    };
    assert_eq!((&**room, &*failure.code), ("r", "not_allowed"));
    script.reconnect(first);
    assert_eq!(script.writes(), []);
}

#[test]
fn after_a_rejected_rejoin_a_room_is_retried_or_dropped() {
    let (mut script, first) = in_a_room();
    script.join("j2", "a", None);
    script.joined(first, "j2", 1);
    script.outputs();
    let second = script.reconnect(first);
    let asked = script.one_write(second);
    script.events();
    let error = |retry| format!(r#"{{"code":"x","message":"x","retry":{retry}}}"#);
    let (no, later) = (error(false), error(true));
    let list = format!(r#"{{"room":"a","error":{no}}},{{"room":"r","error":{later}}}"#);
    script.rejoined(second, &asked, &list);
    let events = script.events();
    assert!(
        matches!(&events[..], [Event::NotRejoined { room: a, failure: no },
            Event::NotRejoined { room: r, failure: later }]
            if a == "a" && !no.retry && r == "r" && later.retry),
        "{events:?}"
    );
    assert_eq!(script.machine.room_position("a"), None);
    script.pass(5 * SECOND);
    let asked = script.one_write(second);
    assert_eq!(asked_rooms(&asked), rooms(&[("r", 4)]));
    // A refusal of the whole list has the same effect.
    script.rejected(second, &id_of(&asked), true);
    assert_eq!(script.events().len(), 1);
    script.pass(5 * SECOND);
    let asked = script.one_write(second);
    script.rejoined(second, &asked, r#"{"room":"r","epoch":"e","offset":4}"#);
    script.in_room(second, "r", "5", Some(5));
    assert_eq!(script.messages(), ["5"]);
    script.pass(5 * SECOND);
    assert_eq!(script.writes(), []);
}

#[test]
fn a_room_that_was_unavailable_at_its_join_is_not_replayed_and_its_gap_is_told() {
    // The room is back, or it still waits.
    for now in [r#""epoch":"e","offset":9"#, r#""epoch":"0","offset":0"#] {
        let (mut script, first) = Script::welcomed(|_| {});
        script.join("j", "r", None);
        let waits = r#"{"type":"receipt","id":"j","status":"joined","epoch":"0","offset":0}"#;
        script.text(first, waits);
        let second = script.reconnect(first);
        let asked = script.one_write(second);
        assert!(asked.contains(r#"[{"room":"r"}]"#), "{asked}");
        script.events();
        script.rejoined(second, &asked, &format!(r#"{{"room":"r",{now}}}"#));
        let events = script.events();
        assert!(matches!(&events[..], [Event::RoomGap { .. }]), "{events:?}");
    }
}

#[test]
fn a_long_list_of_rooms_is_split_into_several_requests() {
    let (mut script, first) = Script::welcomed(|_| {});
    let names: Vec<String> = (0..50).map(|number| format!("room-{number:02}")).collect();
    for (name, offset) in names.iter().zip(0..) {
        script.join(name, name, None);
        script.joined(first, name, offset);
    }
    script.broken(first);
    script.outputs();
    script.pass_to_deadline();
    let second = script.connects_to("a:1");
    script.text(
        second,
        r#"{"type":"welcome","node":"n1","max_message_bytes":1000}"#,
    );
    let mut all = Vec::new();
    for (_, asked) in script.writes() {
        assert!(asked.len() <= 1000, "{}", asked.len());
        all.extend(asked_rooms(&asked));
    }
    let expected: Vec<_> = names.into_iter().zip(0..).collect();
    assert_eq!(all, expected);
}

#[test]
fn joins_and_leaves_without_a_connection_take_effect_after_the_reconnect() {
    let (mut script, first) = in_a_room();
    script.in_room(first, "r", "5", Some(5));
    script.broken(first);
    script.outputs();
    let left = script.leave("l", "r");
    script.join("j2", "a", Some(7));
    assert_eq!(script.machine.room_position("r"), None);
    assert!(script.messages().is_empty(), "its messages are dropped");
    script.pass_to_deadline();
    let second = script.connects_to("a:1");
    script.welcome(second, "n1");
    let expected = [
        r#"{"type":"leave","id":"l","room":"r"}"#,
        r#"{"type":"join","id":"j2","room":"a","since":{"epoch":"e","offset":7}}"#,
    ];
    assert_eq!(
        script.writes(),
        expected.map(|text| (second, text.to_owned()))
    );
    script.in_room(second, "r", "6", Some(6));
    script.text(second, r#"{"type":"receipt","id":"l","status":"left"}"#);
    script.joined(second, "j2", 7);
    let outputs = script.outputs();
    assert!(matches!(&outputs[0], Output::Settle(n, Ok(_)) if *n == left));
    assert!(script.messages().is_empty());
    let third = script.reconnect(second);
    let asked = script.one_write(third);
    assert_eq!(asked_rooms(&asked), rooms(&[("a", 7)]));
}

#[test]
fn a_room_left_before_its_join_is_answered_stays_left() {
    let (mut script, first) = Script::welcomed(|_| {});
    script.join("j", "r", None);
    script.leave("l", "r");
    script.joined(first, "j", 4);
    script.in_room(first, "r", "5", Some(5));
    script.text(first, r#"{"type":"receipt","id":"l","status":"left"}"#);
    assert!(script.messages().is_empty());
    let _second = script.reconnect(first);
    assert_eq!(script.writes(), []);
}

#[test]
fn a_second_join_continues_unless_it_names_a_position() {
    let (mut script, first) = in_a_room();
    script.in_room(first, "r", "5", Some(5));
    script.join("j2", "r", None);
    let asked = r#"{"type":"join","id":"j2","room":"r","since":{"epoch":"e","offset":5}}"#;
    assert_eq!(script.one_write(first), asked);
    script.in_room(first, "r", "6", Some(6));
    script.joined(first, "j2", 5);
    script.in_room(first, "r", "6", Some(6));
    assert_eq!(script.messages(), ["5", "6"]);

    script.in_room(first, "r", "7", Some(7));
    script.join("j3", "r", Some(4));
    script.joined(first, "j3", 4);
    for offset in [5, 6, 7] {
        script.in_room(first, "r", &offset.to_string(), Some(offset));
    }
    assert_eq!(script.messages(), ["5", "6", "7"]);
}

#[test]
fn a_failed_join_is_reported_and_a_joined_room_is_rejoined() {
    let (mut script, first) = Script::welcomed(|_| {});
    let number = script.join("j", "r", None);
    script.outputs();
    script.rejected(first, "j", true);
    let outputs = script.outputs();
    assert!(
        matches!(&outputs[..], [Output::Settle(n, Err(SendError::Failed(_)))] if *n == number),
        "{outputs:?}"
    );
    script.pass(5 * SECOND);
    assert_eq!(script.writes(), []);

    let (mut script, first) = in_a_room();
    script.join("j2", "r", None);
    script.rejected(first, "j2", true);
    script.outputs();
    script.pass(5 * SECOND);
    let asked = script.one_write(first);
    assert_eq!(asked_rooms(&asked), rooms(&[("r", 4)]));
}

#[test]
fn a_message_to_everyone_comes_once_if_both_connections_have_it() {
    let (mut script, old) = Script::welcomed(|_| {});
    script.text(
        old,
        r#"{"type":"redirect","url":"ws://b:2/ws?hop=1","reason":"moved"}"#,
    );
    script.pass(Duration::ZERO);
    let new = script.connects_to("b:2");
    script.welcome(new, "n2");
    let text = r#"{"type":"message","stream":"everyone","id":"1","from":"bob","to":"everyone","body":1,"ts":1}"#;
    for connection in [old, new, old] {
        script.text(connection, text);
    }
    assert_eq!(script.messages(), ["1"]);
}

#[test]
fn leaving_a_room_drops_only_its_own_queued_messages() {
    let (mut script, first) = in_a_room();
    script.in_room(first, "r", "1", Some(5));
    script.message(first, "2", Some(1));
    script.in_room(first, "r", "3", Some(6));
    // A repeat: the queued message before it completes the inbox up to its position.
    script.message(first, "2", Some(2));
    script.leave("l", "r");
    assert_eq!(script.machine.inbox.taken.as_ref(), None);
    assert_eq!(script.messages(), ["2"]);
    assert_eq!(
        script.machine.inbox.taken.as_ref(),
        Some(&Position::new("e", 2))
    );
}

//! Joined rooms. The application must see one continuous stream per room, across reconnects.

use super::*;

impl Script {
    /// Submits the request `id` to join `room`, replaying from the offset `since` if given.
    pub(super) fn join(&mut self, id: &str, room: &str, since: Option<u64>) -> u64 {
        let since = since.map(|offset| Position::new("e", offset));
        let join = |machine: &mut Machine, caller| machine.join(id, room, since.as_ref(), caller);
        self.submit(join).unwrap()
    }

    pub(super) fn leave(&mut self, id: &str, room: &str) -> u64 {
        self.submit(|machine, caller| machine.leave(id, room, caller))
            .unwrap()
    }

    /// Confirms the join request `id`. Room messages follow from after `offset`.
    pub(super) fn confirm_join(&mut self, connection: ConnectionId, id: &str, offset: u64) {
        let text = format!(
            r#"{{"type":"receipt","id":"{id}","status":"joined","epoch":"e","offset":{offset}}}"#
        );
        self.receive_text(connection, &text);
    }

    /// Replies to a multi-room join request with the given per-room results.
    fn reply_to_rejoin(&mut self, connection: ConnectionId, request: &str, rooms: &str) {
        let id = id_of(request);
        let text =
            format!(r#"{{"type":"receipt","id":"{id}","status":"joined","rooms":[{rooms}]}}"#);
        self.receive_text(connection, &text);
    }

    /// Delivers a `failed` receipt for the request `id`. `retry` marks the error as temporary.
    pub(super) fn reject_request(&mut self, connection: ConnectionId, id: &str, retry: bool) {
        let text = format!(
            r#"{{"type":"receipt","id":"{id}","status":"failed","error":{{"code":"x","message":"x","retry":{retry}}}}}"#
        );
        self.receive_text(connection, &text);
    }

    /// Delivers the message `id` in `room`. It is stored at `offset`, or transient if that is
    /// `None`.
    pub(super) fn receive_room_message(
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
        self.receive_text(connection, &text);
    }

    /// Drops the connection and welcomes its replacement.
    fn reconnect(&mut self, first: ConnectionId) -> ConnectionId {
        self.disconnect(first);
        self.advance_to_deadline();
        let second = self.expect_attempt_at("a:1");
        self.welcome(second, "n1");
        second
    }

    /// Expects exactly one sent message, on the connection `to`, and returns it.
    fn expect_one_write(&mut self, to: ConnectionId) -> String {
        let writes = self.take_writes();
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

/// Returns the rooms and offsets in a join request.
fn requested_rooms(request: &str) -> Vec<(String, u64)> {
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
    rooms
        .iter()
        .map(|(room, offset)| ((*room).to_owned(), *offset))
        .collect()
}

/// Creates a client that has joined room `r` at offset 4.
fn client_in_room() -> (Script, ConnectionId) {
    let (mut script, first) = Script::welcomed(|_| {});
    script.join("j", "r", None);
    script.confirm_join(first, "j", 4);
    script.take_outputs();
    script.take_events();
    (script, first)
}

#[test]
fn joined_room_delivers_each_message_once() {
    let (mut script, first) = Script::welcomed(|_| {});
    let number = script.join("j", "r", None);
    assert_eq!(
        script.expect_one_write(first),
        r#"{"type":"join","id":"j","room":"r"}"#
    );
    script.confirm_join(first, "j", 4);
    let outputs = script.take_outputs();
    assert!(
        matches!(&outputs[..], [Output::Settle(n, Ok(reply))] if *n == number
            && reply.joined.as_ref().is_some_and(|joined| joined.position == Position::new("e", 4))),
        "{outputs:?}"
    );
    // A stored and a transient message each arrive twice. The stored duplicate is dropped, but its
    // offset still advances the position.
    script.receive_room_message(first, "r", "5", Some(5));
    script.receive_room_message(first, "r", "5", Some(6));
    script.receive_room_message(first, "r", "q", None);
    script.receive_room_message(first, "r", "q", None);
    // The same ID in another stream is a different message.
    script.receive_message(first, "5", Some(1));
    assert_eq!(script.take_message_ids(), ["5", "q", "5"]);
    assert_eq!(script.machine.stats.duplicates_dropped, 2);
    assert_eq!(
        script.machine.room_position("r"),
        Some(&Position::new("e", 6))
    );
}

#[test]
fn echo_suppression_is_scoped_to_the_room() {
    let (mut script, first) = client_in_room();
    script.machine.sent_without_echo("other", "mine");
    script.take_events();
    script.receive_text(
        first,
        r#"{"type":"message","stream":"room:r","epoch":"e","offset":8,"id":"mine","from":"alice","to":{"room":"r"},"body":1,"ts":1}"#,
    );
    assert!(matches!(script.take_events()[..], [Event::Message(_)]));
}

#[test]
fn echo_suppression_survives_a_reconnect() {
    let (mut script, first) = client_in_room();
    script.submit_request("mine", true);
    script.machine.sent_without_echo("r", "mine");
    let second = script.reconnect(first);
    let writes = script.take_writes().into_iter();
    let (_, request) = writes
        .rev()
        .find(|(_, text)| text.contains("join"))
        .unwrap();
    script.reply_to_rejoin(second, &request, r#"{"room":"r","epoch":"e","offset":4}"#);
    script.take_events();
    for (offset, from) in [(8, "alice"), (9, "bob")] {
        // Another user may use the same ID.
        let text = format!(
            r#"{{"type":"message","stream":"room:r","epoch":"e","offset":{offset},"id":"mine","from":"{from}","to":{{"room":"r"}},"body":1,"ts":1}}"#
        );
        script.receive_text(second, &text);
    }
    let events = script.take_events();
    let [Event::Message(message)] = &events[..] else {
        panic!("{events:?}");
    };
    assert_eq!(message.from, "bob");
    let position = script.machine.room_position("r");
    assert_eq!(position, Some(&Position::new("e", 9)));
}

#[test]
fn room_position_tracks_consumed_messages() {
    let (mut script, first) = client_in_room();
    let consumed_offset = |script: &Script| script.machine.room_position("r").map(|p| p.offset);
    assert_eq!(consumed_offset(&script), Some(4));
    // Receiving messages does not advance the position. The third is a duplicate of the first.
    script.receive_room_message(first, "r", "5", Some(5));
    script.receive_room_message(first, "r", "6", Some(6));
    script.receive_room_message(first, "r", "5", Some(7));
    assert_eq!(consumed_offset(&script), Some(4));
    script.take_event();
    assert_eq!(consumed_offset(&script), Some(5));
    script.take_event();
    // Consuming message 6 also skips the duplicate at offset 7.
    assert_eq!(consumed_offset(&script), Some(7));
    // Room messages are not acknowledged.
    script.advance(SECOND);
    assert_eq!(script.take_outputs(), []);
}

#[test]
fn rejoins_all_rooms_from_their_positions_in_one_request() {
    let (mut script, first) = client_in_room();
    script.join("j2", "a", None);
    script.confirm_join(first, "j2", 1);
    script.receive_room_message(first, "r", "5", Some(5));
    script.disconnect(first);
    script.submit_request("s", true);
    script.take_outputs();
    script.advance_to_deadline();
    let second = script.expect_attempt_at("a:1");
    script.welcome(second, "n1");
    // The rejoin precedes the queued request, and resumes `r` after the last message received.
    let writes = script.take_writes();
    assert_eq!(requested_rooms(&writes[0].1), rooms(&[("a", 1), ("r", 5)]));
    assert_eq!(writes[1..], [(second, "s".to_owned())]);
    // A member can receive messages before the receipt. The replay includes them again.
    script.receive_room_message(second, "r", "7", Some(7));
    let list = r#"{"room":"a","epoch":"e","offset":1,"recovered":true},{"room":"r","epoch":"e","offset":5,"recovered":true}"#;
    script.reply_to_rejoin(second, &writes[0].1, list);
    script.receive_room_message(second, "r", "5", Some(5));
    script.receive_room_message(second, "r", "6", Some(6));
    script.receive_room_message(second, "r", "7", Some(7));
    assert_eq!(script.take_message_ids(), ["5", "6", "7"]);
    let third = script.reconnect(second);
    let writes = script.take_writes();
    assert_eq!(writes[0].0, third);
    assert_eq!(requested_rooms(&writes[0].1), rooms(&[("a", 1), ("r", 7)]));
}

#[test]
fn move_under_load_delivers_each_message_once_in_order() {
    let (mut script, old) = client_in_room();
    script.receive_room_message(old, "r", "5", Some(5));
    let redirect = r#"{"type":"redirect","url":"ws://b:2/ws?hop=1","reason":"moved"}"#;
    script.receive_text(old, redirect);
    script.advance(Duration::ZERO);
    let new = script.expect_attempt_at("b:2");
    script.receive_room_message(old, "r", "6", Some(6));
    script.welcome(new, "n2");
    let request = script.expect_one_write(new);
    assert_eq!(requested_rooms(&request), rooms(&[("r", 6)]));
    // Stored messages are accepted only from the new connection, and transient ones from whichever
    // connection delivers them first.
    script.receive_room_message(old, "r", "7", Some(7));
    script.receive_room_message(old, "r", "q", None);
    let presence_event =
        |kind: &str, user: &str| format!(r#"{{"type":"{kind}","room":"r","user":"{user}"}}"#);
    script.receive_text(old, &presence_event("joined", "carol"));
    script.reply_to_rejoin(
        new,
        &request,
        r#"{"room":"r","epoch":"e","offset":6,"recovered":true}"#,
    );
    script.receive_room_message(new, "r", "7", Some(7));
    script.receive_room_message(new, "r", "q", None);
    script.receive_text(new, &presence_event("left", "carol"));
    script.receive_text(old, &presence_event("left", "carol"));
    script.receive_room_message(old, "r", "8", Some(8));
    script.receive_room_message(new, "r", "8", Some(8));
    let events = script.take_events();
    let is_presence = |event: &&Event| matches!(event, Event::Joined { .. } | Event::Left { .. });
    // One `joined` and one `left`, although both connections delivered the `left`.
    assert_eq!(events.iter().filter(is_presence).count(), 2, "{events:?}");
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
fn old_connection_lingers_until_rooms_are_rejoined() {
    let (mut script, old) = client_in_room();
    script.receive_text(
        old,
        r#"{"type":"redirect","url":"ws://b:2/ws?hop=1","reason":"moved"}"#,
    );
    script.advance(Duration::ZERO);
    let new = script.expect_attempt_at("b:2");
    script.welcome(new, "n2");
    let request = script.expect_one_write(new);
    script.advance(2 * SECOND);
    assert_eq!(script.take_outputs(), []);
    script.reply_to_rejoin(new, &request, r#"{"room":"r","epoch":"e","offset":4}"#);
    script.advance(Duration::ZERO);
    assert_eq!(script.take_outputs(), [Output::Close(old)]);
}

#[test]
fn only_the_new_connection_completes_a_join_during_a_move() {
    let (mut script, old) = Script::welcomed(|_| {});
    let number = script.join("j", "r", None);
    script.receive_text(
        old,
        r#"{"type":"redirect","url":"ws://b:2/ws?hop=1","reason":"moved"}"#,
    );
    script.advance(Duration::ZERO);
    script
        .outputs
        .retain(|o| matches!(o, Output::Connect { .. }));
    let new = script.expect_attempt_at("b:2");
    script.welcome(new, "n2");
    assert_eq!(id_of(&script.expect_one_write(new)), "j");
    script.reject_request(old, "j", true);
    assert_eq!(script.take_outputs(), []);
    // Later messages on the old connection are also ignored.
    script.confirm_join(old, "j", 3);
    assert_eq!(script.take_outputs(), []);
    script.confirm_join(new, "j", 5);
    let outputs = script.take_outputs();
    assert!(
        matches!(&outputs[..], [Output::Settle(n, Ok(reply))] if *n == number
            && reply.joined.as_ref().is_some_and(|joined| joined.position.offset == 5)),
        "{outputs:?}"
    );
}

#[test]
fn reports_a_gap_before_subsequent_messages() {
    let (mut script, first) = client_in_room();
    let second = script.reconnect(first);
    let request = script.expect_one_write(second);
    script.take_events();
    // The room is in a new epoch, so the node cannot replay from the client's position.
    let list = r#"{"room":"r","epoch":"f","offset":20,"recovered":false}"#;
    script.reply_to_rejoin(second, &request, list);
    script.receive_room_message(second, "r", "21", Some(21));
    let events = script.take_events();
    let room = "r".to_owned();
    assert_eq!(events[0], Event::RoomGap { room: room.clone() });
    assert_eq!(events.len(), 2, "{events:?}");
    script.receive_text(
        second,
        r#"{"type":"error","code":"unknown","message":"x","retry":true,"room":"r"}"#,
    );
    assert_eq!(script.take_events(), [Event::RoomGap { room }]);
}

#[test]
fn rejoins_after_an_authorization_timeout() {
    let (mut script, first) = client_in_room();
    let error = r#"{"type":"error","code":"unreachable","message":"x","retry":true,"room":"r"}"#;
    script.receive_text(first, error);
    let events = script.take_events();
    let is_reported = matches!(&events[..], [Event::NotRejoined { failure, .. }] if failure.retry);
    assert!(is_reported, "{events:?}");
    assert!(script.machine.rejoin_at.is_some());
    assert_eq!(script.machine.rooms["r"].join_state, JoinState::NeedsRejoin);
}

#[test]
fn revoked_room_is_reported_and_not_rejoined() {
    let (mut script, first) = client_in_room();
    let error = r#"{"type":"error","code":"not_allowed","message":"no","retry":false,"room":"r"}"#;
    script.receive_text(first, error);
    let events = script.take_events();
    let [Event::NotRejoined { room, failure }] = &events[..] else {
        panic!("{events:?}");
    };
    assert_eq!((&**room, &*failure.code), ("r", "not_allowed"));
    script.reconnect(first);
    assert_eq!(script.take_writes(), []);
}

#[test]
fn rejected_rejoin_is_retried_only_if_temporary() {
    let (mut script, first) = client_in_room();
    script.join("j2", "a", None);
    script.confirm_join(first, "j2", 1);
    script.take_outputs();
    let second = script.reconnect(first);
    let request = script.expect_one_write(second);
    script.take_events();
    // Room `a` is rejected permanently and room `r` temporarily.
    let error = |retry| format!(r#"{{"code":"x","message":"x","retry":{retry}}}"#);
    let permanent = error(false);
    let temporary = error(true);
    let list = format!(r#"{{"room":"a","error":{permanent}}},{{"room":"r","error":{temporary}}}"#);
    script.reply_to_rejoin(second, &request, &list);
    let events = script.take_events();
    assert!(
        matches!(&events[..], [Event::NotRejoined { room: a, failure: permanent },
            Event::NotRejoined { room: r, failure: temporary }]
            if a == "a" && !permanent.retry && r == "r" && temporary.retry),
        "{events:?}"
    );
    // The client drops `a` and retries only `r`.
    assert_eq!(script.machine.room_position("a"), None);
    script.advance(5 * SECOND);
    let request = script.expect_one_write(second);
    assert_eq!(requested_rooms(&request), rooms(&[("r", 4)]));
    // Rejecting the whole request has the same effect.
    script.reject_request(second, &id_of(&request), true);
    assert_eq!(script.take_events().len(), 1);
    script.advance(5 * SECOND);
    let request = script.expect_one_write(second);
    script.reply_to_rejoin(second, &request, r#"{"room":"r","epoch":"e","offset":4}"#);
    script.receive_room_message(second, "r", "5", Some(5));
    assert_eq!(script.take_message_ids(), ["5"]);
    script.advance(5 * SECOND);
    assert_eq!(script.take_writes(), []);
}

#[test]
fn room_unavailable_at_join_reports_a_gap_instead_of_replaying() {
    // By the time of the rejoin, the room has either recovered or is still unavailable.
    for position in [r#""epoch":"e","offset":9"#, r#""epoch":"0","offset":0"#] {
        let (mut script, first) = Script::welcomed(|_| {});
        script.join("j", "r", None);
        let unavailable = r#"{"type":"receipt","id":"j","status":"joined","epoch":"0","offset":0}"#;
        script.receive_text(first, unavailable);
        let second = script.reconnect(first);
        let request = script.expect_one_write(second);
        assert!(request.contains(r#"[{"room":"r"}]"#), "{request}");
        script.take_events();
        script.reply_to_rejoin(second, &request, &format!(r#"{{"room":"r",{position}}}"#));
        let events = script.take_events();
        assert!(matches!(&events[..], [Event::RoomGap { .. }]), "{events:?}");
    }
}

#[test]
fn splits_a_large_rejoin_into_several_requests() {
    let (mut script, first) = Script::welcomed(|_| {});
    let names: Vec<String> = (0..50).map(|number| format!("room-{number:02}")).collect();
    for (name, offset) in names.iter().zip(0..) {
        script.join(name, name, None);
        script.confirm_join(first, name, offset);
    }
    script.disconnect(first);
    script.take_outputs();
    script.advance_to_deadline();
    let second = script.expect_attempt_at("a:1");
    // A single request for all 50 rooms would exceed this size limit.
    script.receive_text(
        second,
        r#"{"type":"welcome","node":"n1","max_message_bytes":1000}"#,
    );
    let mut all = Vec::new();
    for (_, request) in script.take_writes() {
        assert!(request.len() <= 1000, "{}", request.len());
        all.extend(requested_rooms(&request));
    }
    let expected: Vec<_> = names.into_iter().zip(0..).collect();
    assert_eq!(all, expected);
}

#[test]
fn offline_joins_and_leaves_apply_after_the_reconnect() {
    let (mut script, first) = client_in_room();
    script.receive_room_message(first, "r", "5", Some(5));
    script.disconnect(first);
    script.take_outputs();
    let left = script.leave("l", "r");
    script.join("j2", "a", Some(7));
    assert_eq!(script.machine.room_position("r"), None);
    assert!(
        script.take_message_ids().is_empty(),
        "queued messages must be discarded"
    );
    script.advance_to_deadline();
    let second = script.expect_attempt_at("a:1");
    script.welcome(second, "n1");
    let expected = [
        r#"{"type":"leave","id":"l","room":"r"}"#,
        r#"{"type":"join","id":"j2","room":"a","since":{"epoch":"e","offset":7}}"#,
    ];
    assert_eq!(
        script.take_writes(),
        expected.map(|text| (second, text.to_owned()))
    );
    script.receive_room_message(second, "r", "6", Some(6));
    script.receive_text(second, r#"{"type":"receipt","id":"l","status":"left"}"#);
    script.confirm_join(second, "j2", 7);
    let outputs = script.take_outputs();
    assert!(matches!(&outputs[0], Output::Settle(n, Ok(_)) if *n == left));
    assert!(script.take_message_ids().is_empty());
    let third = script.reconnect(second);
    let request = script.expect_one_write(third);
    assert_eq!(requested_rooms(&request), rooms(&[("a", 7)]));
}

#[test]
fn leave_overrides_an_unconfirmed_join() {
    let (mut script, first) = Script::welcomed(|_| {});
    script.join("j", "r", None);
    script.leave("l", "r");
    script.confirm_join(first, "j", 4);
    script.receive_room_message(first, "r", "5", Some(5));
    script.receive_text(first, r#"{"type":"receipt","id":"l","status":"left"}"#);
    assert!(script.take_message_ids().is_empty());
    let _second = script.reconnect(first);
    assert_eq!(script.take_writes(), []);
}

#[test]
fn second_join_resumes_unless_it_specifies_a_position() {
    let (mut script, first) = client_in_room();
    script.receive_room_message(first, "r", "5", Some(5));
    // Without a position, the join resumes after the last message received.
    script.join("j2", "r", None);
    let request = r#"{"type":"join","id":"j2","room":"r","since":{"epoch":"e","offset":5}}"#;
    assert_eq!(script.expect_one_write(first), request);
    script.receive_room_message(first, "r", "6", Some(6));
    script.confirm_join(first, "j2", 5);
    script.receive_room_message(first, "r", "6", Some(6));
    assert_eq!(script.take_message_ids(), ["5", "6"]);

    script.receive_room_message(first, "r", "7", Some(7));
    // With an explicit position, messages that were already delivered are replayed.
    script.join("j3", "r", Some(4));
    script.confirm_join(first, "j3", 4);
    for offset in [5, 6, 7] {
        script.receive_room_message(first, "r", &offset.to_string(), Some(offset));
    }
    assert_eq!(script.take_message_ids(), ["5", "6", "7"]);
}

#[test]
fn failed_join_is_retried_only_for_an_already_joined_room() {
    let (mut script, first) = Script::welcomed(|_| {});
    let number = script.join("j", "r", None);
    script.take_outputs();
    script.reject_request(first, "j", true);
    let outputs = script.take_outputs();
    assert!(
        matches!(&outputs[..], [Output::Settle(n, Err(SendError::Failed(_)))] if *n == number),
        "{outputs:?}"
    );
    script.advance(5 * SECOND);
    assert_eq!(script.take_writes(), []);

    let (mut script, first) = client_in_room();
    script.join("j2", "r", None);
    script.reject_request(first, "j2", true);
    script.take_outputs();
    script.advance(5 * SECOND);
    let request = script.expect_one_write(first);
    assert_eq!(requested_rooms(&request), rooms(&[("r", 4)]));
}

#[test]
fn deduplicates_broadcasts_across_connections() {
    let (mut script, old) = Script::welcomed(|_| {});
    script.receive_text(
        old,
        r#"{"type":"redirect","url":"ws://b:2/ws?hop=1","reason":"moved"}"#,
    );
    script.advance(Duration::ZERO);
    let new = script.expect_attempt_at("b:2");
    script.welcome(new, "n2");
    let text = r#"{"type":"message","stream":"everyone","id":"1","from":"bob","to":"everyone","body":1,"ts":1}"#;
    for connection in [old, new, old] {
        script.receive_text(connection, text);
    }
    assert_eq!(script.take_message_ids(), ["1"]);
}

#[test]
fn leaving_a_room_drops_only_its_own_queued_messages() {
    let (mut script, first) = client_in_room();
    script.receive_room_message(first, "r", "1", Some(5));
    script.receive_message(first, "2", Some(1));
    script.receive_room_message(first, "r", "3", Some(6));
    // A duplicate. Its position takes effect once the queued original is consumed.
    script.receive_message(first, "2", Some(2));
    script.leave("l", "r");
    assert_eq!(script.machine.inbox.consumed.as_ref(), None);
    assert_eq!(script.take_message_ids(), ["2"]);
    assert_eq!(
        script.machine.inbox.consumed.as_ref(),
        Some(&Position::new("e", 2))
    );
}

//! Each app's local view of its conversations, and the checks on every entry delivered to it.
//!
//! An app applies the entries from its library according to the three rules in
//! `docs/reference/client-protocol.md`. The library is responsible for fetching anything that was
//! missed while disconnected.

use std::collections::{BTreeMap, BTreeSet};

use ringpost::client::{self, Event, MessageState};
use ringpost_chat::{EpochId, Position};
use serde_json::{Value, json};

use super::text::{Message, Text, TextError, joined_parts, user_number};
use crate::exemptions::Exemption;
use crate::ledger::{Target, number_in};
use crate::observer::{Delivery, Request, position_of, text_of};
use crate::world::World;

/// An app's local state for one room.
#[derive(Debug, Default)]
pub struct View {
    /// The position of the last entry received.
    pub last: Option<Position>,
    pub texts: BTreeMap<usize, Text>,
    pub following: Following,
    /// When the app was last notified of a gap.
    pub gap_at: Option<u64>,
    /// When the app was last notified of a gap while connecting, or may have been re-added to the
    /// room. 0 if neither has happened.
    pub reset_at: u64,
    /// Messages that must be delivered again in full. See [`Exemption::ReactionsFollow`].
    pub miscounted: BTreeSet<usize>,
}

/// Which of a room's messages the library must deliver to the app.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub enum Following {
    /// None, because the library may not have a position in the room yet.
    #[default]
    Nothing,
    /// Messages sent after this time, for as long as the user remains a member.
    AsMemberSince(u64),
    /// All messages, because the app joined from the beginning using its token's permission.
    Joined,
}

/// A message or a change, as delivered to an app.
pub enum Entry {
    /// A new message, or a message's full state after a change.
    Full(Text),
    Appended(String),
    Reacted {
        name: String,
        user: usize,
        is_on: bool,
        count: u64,
    },
}

/// The messages that a node has pushed for one room on one connection.
#[derive(Debug, Default)]
pub struct LiveRoom {
    /// When the node last reported a gap.
    gap_at: u64,
    /// The messages received since that gap.
    arrived: BTreeSet<usize>,
}

impl LiveRoom {
    pub fn record_gap(&mut self, now: u64) {
        self.gap_at = now;
        self.arrived.clear();
    }
}

/// Returns the index of the message with this ID.
pub fn message_number(id: &str) -> usize {
    id[1..]
        .parse()
        .expect("a message ID is a letter followed by an index")
}

fn text_in(message: &client::Message) -> Text {
    let state = match message.state {
        None => "",
        Some(MessageState::Open) => "open",
        Some(MessageState::Cancelled) => "cancelled",
        Some(MessageState::TimedOut) => "timed_out",
        Some(MessageState::Edited) => "edited",
        Some(MessageState::Deleted) => "deleted",
        Some(_) => "unknown",
    };
    let groups = message.reactions.iter().map(|(name, group)| {
        (
            name.clone(),
            json!({"count": group.count, "users": group.users}),
        )
    });
    Text::from_json(&json!({
        "state": state,
        "body": message.json::<Value>().expect("a body is JSON"),
        "silent": message.silent,
        "mentions": message.mentions,
        "reactions": groups.collect::<Value>(),
    }))
}

// Handling of what the library delivers to an app.
impl World {
    pub(super) fn view(&mut self, client: usize, room: usize) -> &mut View {
        self.chat.devices[client].views.entry(room).or_default()
    }

    /// Discards the views of an app that has stopped.
    pub fn end_views(&mut self, client: usize) {
        if let Some(device) = self.chat.devices.get_mut(client) {
            device.views.clear();
        }
    }

    /// Resets a view when a subscription starts without recovering earlier messages. A real app
    /// would load the history at this point.
    ///
    /// Unless the reset is justified (`has_reason`), a member must still receive the final message
    /// of the run.
    pub fn begin_view(&mut self, client: usize, room: usize, has_reason: bool) {
        let now = self.now;
        let view = self.view(client, room);
        *view = View {
            reset_at: if has_reason { now } else { view.reset_at },
            ..View::default()
        };
    }

    /// Returns whether an app's text is correct apart from stale reactions that it had no way to
    /// discover.
    fn has_stale_reactions(
        &mut self,
        room: usize,
        number: usize,
        text: &Text,
        saw_gap: bool,
    ) -> bool {
        let started_at = self.chat.rooms[room].messages[number].sent.started_at;
        let mut rest = text.clone();
        let (exemption, applies) = if text.state == "deleted" {
            // A loss undid the deletion, so the message can receive reactions again.
            rest.reactions.clear();
            (
                Exemption::MissedLost,
                saw_gap && self.is_lost_since(Target::Room(room), started_at),
            )
        } else {
            rest.reactions
                .retain(|(_, user)| self.erasures_of_sent(*user).is_empty());
            (
                Exemption::ErasedInArchive,
                self.chat.rooms[room].amended.contains(&number),
            )
        };
        applies
            && self.check_message(room, number, started_at, &rest).is_ok()
            && self.exempt(exemption, true)
    }

    pub fn record_gap(&mut self, client: usize, room: usize) {
        self.view(client, room).gap_at = Some(self.now);
    }

    pub fn record_join(&mut self, client: usize, room: usize, has_succeeded: bool) {
        if has_succeeded {
            self.view(client, room).following = Following::Joined;
        }
    }

    /// Handles a message, a change or a membership event from the Rust client.
    pub fn handle_conversation_event(&mut self, client: usize, event: &Event) {
        let (stream, position, id, entry) = match event {
            Event::Message(message) => {
                let position = message.position.as_ref().expect("a stored message");
                (
                    &message.stream,
                    position,
                    &message.id,
                    Entry::Full(text_in(message)),
                )
            }
            Event::Changed(change) => {
                let entry = Entry::Full(text_in(&change.message));
                (&change.stream, &change.position, &change.message.id, entry)
            }
            Event::Appended(append) => {
                let parts = serde_json::from_str(append.parts.as_deref().unwrap_or("[]"));
                let entry =
                    Entry::Appended(joined_parts(&parts.expect("parts are JSON")) + &append.text);
                (&append.stream, &append.position, &append.target, entry)
            }
            Event::Reacted(reaction) => {
                let entry = Entry::Reacted {
                    name: reaction.name.clone(),
                    user: user_number(&reaction.from),
                    is_on: reaction.on,
                    count: reaction.count,
                };
                (
                    &reaction.stream,
                    &reaction.position,
                    &reaction.target,
                    entry,
                )
            }
            Event::Member {
                room,
                user,
                is_member,
            } if number_in(user, "u") == Some(self.clients[client].user) => {
                let room = number_in(room, "r").expect("a room name");
                if !is_member && self.view(client, room).following != Following::Joined {
                    self.view(client, room).following = Following::Nothing;
                }
                return;
            }
            _ => return,
        };
        let room = number_in(stream, "room:r").expect("only rooms have stored messages here");
        self.view(client, room).last = EpochId::parse(&position.epoch).map(|epoch| Position {
            epoch,
            offset: position.offset,
        });
        self.handle_entry(client, room, id, entry);
    }

    /// Applies an entry to an app's view, and checks the resulting text.
    pub fn handle_entry(&mut self, client: usize, room: usize, id: &str, entry: Entry) {
        let number = message_number(id);
        let message = &self.chat.rooms[room].messages[number];
        // An append may extend a text that is missing changes made while the user was not a member.
        let is_complete = matches!(entry, Entry::Full(_)) || self.is_owed(client, room, message);
        let started_at = message.sent.started_at;
        let erasable = self
            .scenario
            .erasable_user()
            .expect("there are conversations");
        let loss = self.last_loss(Target::Room(room));
        let may_have_changed =
            !message.revisions.is_empty() || message.may_be_cancelled(self.now, loss);
        if self.view(client, room).miscounted.contains(&number) {
            match entry {
                Entry::Full(_) => _ = self.view(client, room).miscounted.remove(&number),
                Entry::Appended(_) => self.fail_client(client, &format!("still miscounts {id}")),
                Entry::Reacted { .. } => {}
            }
        }
        let View { texts, gap_at, .. } = self.view(client, room);
        let mut counts = None;
        match entry {
            Entry::Full(text) => _ = texts.insert(number, text),
            Entry::Appended(more) => _ = texts.entry(number).and_modify(|text| text.body += &more),
            Entry::Reacted {
                name,
                user,
                is_on,
                count,
            } => {
                if let Some(Text { reactions, .. }) = texts.get_mut(&number) {
                    if is_on {
                        reactions.insert((name.clone(), user));
                    } else {
                        reactions.remove(&(name.clone(), user));
                    }
                    let users = reactions.iter().filter(|(own, _)| *own == name);
                    let has_erasable = reactions.contains(&(name.clone(), erasable));
                    counts = is_complete.then_some((count, users.count() as u64, has_erasable));
                }
            }
        }
        let saw_gap = *gap_at >= Some(started_at);
        if let Some(text) = texts.get(&number).filter(|_| is_complete).cloned()
            && let Err(violation) = self.check_message(room, number, started_at, &text)
            && !self.has_stale_reactions(room, number, &text, saw_gap)
        {
            self.fail_client(client, &format!("has {text:?} for {id}: {violation}"));
        }
        if let Some((reported, own, has_erasable)) = counts {
            self.chat.checks.reacted += 1;
            let is_lost = self.is_lost_since(Target::Room(room), started_at);
            let is_dropped = self.chat.rooms[room].amended.contains(&number);
            // Only the archive has the reactions to a dropped message.
            let is_archive_lost = self.archive_loss(Target::Room(room)) >= Some(started_at);
            let is_erased =
                has_erasable && reported + 1 == own && !self.erasures_of_sent(erasable).is_empty();
            if reported != own
                && !self.exempt(Exemption::ErasedInArchive, is_erased && is_dropped)
                && !self.exempt(Exemption::MissedLost, saw_gap && is_lost)
                && !self.exempt(Exemption::StateLost, is_dropped && is_archive_lost)
                && !self.exempt(Exemption::MissedDropped, saw_gap && is_dropped)
            {
                if self.exempt(Exemption::ReactionsFollow, may_have_changed) {
                    self.view(client, room).miscounted.insert(number);
                } else {
                    self.fail_client(
                        client,
                        &format!("counts {own} users of a reaction to {id}, but the event reports {reported}"),
                    );
                }
            }
        }
        if !self.follows(client, room) {
            // The library has a position in the room from now on.
            self.view(client, room).following = Following::AsMemberSince(self.now);
        }
    }

    /// Returns whether the app has followed a room without ever losing access to it.
    fn follows(&self, client: usize, room: usize) -> bool {
        let view = self.chat.devices[client].views.get(&room);
        match view.map_or_default(|view| view.following) {
            Following::Nothing => false,
            Following::Joined => true,
            Following::AsMemberSince(since) => self.is_known_member(client, room, since),
        }
    }

    /// Returns whether the library must either deliver a message with all its changes or report a
    /// gap.
    pub(super) fn is_owed(&self, client: usize, room: usize, message: &Message) -> bool {
        let view = self.chat.devices[client].views.get(&room);
        let is_earlier = matches!(view.map(|view| view.following),
            Some(Following::AsMemberSince(since)) if message.sent.started_at <= since);
        // Changes to a hidden message are hidden too, even from a client that received the message
        // earlier.
        let may_be_hidden = self.chat.rooms[room].may_be_hidden(self.clients[client].user, message);
        self.follows(client, room) && !is_earlier && !may_be_hidden
    }
}

// Checks on what nodes send.
impl World {
    /// Checks a history page requested by a library or its app.
    pub fn observe_page(&mut self, id: usize, request: &Request, page: &Value) {
        let room = number_in(text_of(&request.json["stream"]), "room:r").expect("a room");
        let (Some(entries), Some(top)) = (page["messages"].as_array(), position_of(&page["top"]))
        else {
            return;
        };
        if let Some(since) = position_of(&request.json["since"]) {
            let recovered = page["recovered"] != false;
            self.check_recovered(id, Target::Room(room), since, top, recovered, page);
            if since == Position::START && recovered && page["more"] != true {
                self.check_none_missing(id, room, request.written_at, entries);
            }
        }
        for entry in entries {
            let delivery = self.delivery_of(id, entry);
            self.check_visible(id, room, &delivery, entry);
            // A changed message appears again at the offset of its last change, possibly on a later
            // page, but always in its current state.
            self.check_text(
                id,
                room,
                request.written_at,
                entry.get("message").unwrap_or(entry),
            );
        }
    }

    /// Checks that a page covering a room's entire history contains every message visible to the
    /// user.
    fn check_none_missing(
        &mut self,
        id: usize,
        number: usize,
        requested_at: u64,
        entries: &[Value],
    ) {
        let room = &self.chat.rooms[number];
        let loss = self.last_loss(Target::Room(number));
        let user = self.clients[self.connections[id].client].user;
        let ids = entries.iter().map(|entry| self.delivery_of(id, entry).id);
        let present: BTreeSet<_> = ids.map(message_number).collect();
        let missing = room
            .messages
            .iter()
            .enumerate()
            .position(|(number, message)| {
                room.keeps(message, requested_at, loss)
                    && !room.may_be_hidden(user, message)
                    && !present.contains(&number)
            });
        if let Some(missing) = missing {
            self.fail_connection(id, "a message is missing from the history", &missing.into());
        }
    }

    /// Checks a stored message or a change that a node pushed to a session.
    pub fn observe_live_entry(
        &mut self,
        id: usize,
        room: usize,
        entry: &Delivery<'_>,
        value: &Value,
    ) {
        self.check_visible(id, room, entry, value);
        let client = self.connections[id].client;
        let number = message_number(entry.id);
        // Readers get no event for an eviction. Only a later change shows them the archived state.
        let conversation = &self.chat.rooms[room];
        let cancel = conversation.messages[number].cancel;
        if value.get("message").unwrap_or(value)["state"] == "cancelled"
            && cancel.is_none_or(|cancel| cancel.is_rejected)
            && !conversation.amended.contains(&number)
        {
            return self.fail_connection(id, "a cancellation that nobody asked for", value);
        }
        // A subscription replays what its client missed, so only sessions that rely on membership
        // receive each message exactly once.
        let subscribes = self.permission(client, room).may_read()
            || self.clients[client].behavior.uses_centrifugo;
        let started_at = self.chat.rooms[room].messages[number].sent.started_at;
        if !self.has_token_for(client, self.connections[id].pid, started_at) {
            return self.fail_connection(id, "a message after the token expired", value);
        } else if entry.is_change || subscribes {
            return;
        }
        let live = self.connections[id]
            .observed
            .conversations
            .entry(room)
            .or_default();
        if !live.arrived.insert(number)
            && !self.exempt_if_lost(
                Exemption::StoredAgainAfterLoss,
                Target::Room(room),
                started_at,
            )
        {
            self.fail_connection(id, "a duplicate", value);
        }
        self.check_none_skipped(id, room, started_at, value);
    }

    /// Checks that a message sent at `sent_at` did not overtake one that the node had to push to
    /// this member's session.
    fn check_none_skipped(&mut self, id: usize, number: usize, sent_at: u64, value: &Value) {
        let connection = &self.connections[id];
        let room = &self.chat.rooms[number];
        let user = self.clients[connection.client].user;
        let loss = self.last_loss(Target::Room(number));
        let live = &connection.observed.conversations[&number];
        let since = connection.observed.welcomed_at.max(live.gap_at);
        let skipped = room
            .messages
            .iter()
            .enumerate()
            .position(|(number, message)| {
                let started_at = message.sent.started_at;
                started_at > since
                    && !live.arrived.contains(&number)
                    && room.keeps(message, sent_at, loss)
                    && {
                        let membership = room.membership(user, started_at, self.now, loss);
                        membership.is_member && membership.started_by < started_at
                    }
            });
        if let Some(skipped) = skipped {
            self.fail_connection(id, &format!("message {skipped} was skipped"), value);
        }
    }

    /// Checks a message's offset, and that the recipient is allowed to see it: it must not be
    /// hidden, and the recipient needs a membership or read permission.
    fn check_visible(&mut self, id: usize, room: usize, entry: &Delivery<'_>, value: &Value) {
        let client = self.connections[id].client;
        let number = message_number(entry.id);
        let user = self.clients[client].user;
        let loss = self.last_loss(Target::Room(room));
        let message = &self.chat.rooms[room].messages[number];
        let started_at = message.sent.started_at;
        let is_hidden =
            self.chat.rooms[room].is_hidden(user, message) && !loss.is_since(started_at);
        if is_hidden && !self.permission(client, room).may_read() {
            return self.fail_connection(id, "a hidden message", value);
        }
        if let Some(position) = entry.position.filter(|_| !entry.is_change) {
            self.check_offset(id, Target::Room(room), position, number, started_at, value);
        }
        if !self.may_be_member(client, room, started_at)
            && !self.permission(client, room).may_read()
        {
            self.fail_connection(id, "a message for a non-member", value);
        }
    }

    /// Checks a message in the reply to a request sent at `requested_at`.
    pub(super) fn check_text(
        &mut self,
        id: usize,
        room: usize,
        requested_at: u64,
        message: &Value,
    ) {
        let number = message_number(text_of(&message["id"]));
        if let Err(violation) =
            self.check_message(room, number, requested_at, &Text::from_json(message))
        {
            let known = &self.chat.rooms[room].messages[number];
            let text = format!("{violation}: {:?} of {known:?}", Text::from_json(message));
            self.fail_connection(id, &text, &message["id"]);
        }
    }

    /// Checks a message's text and reactions, as returned by a read issued at `requested_at`.
    pub(super) fn check_message(
        &mut self,
        room: usize,
        number: usize,
        requested_at: u64,
        text: &Text,
    ) -> Result<(), String> {
        if !self.allows_text(room, number, requested_at, text) {
            return Err("invalid text".to_owned());
        }
        self.check_reactions(room, number, requested_at, text)
    }

    /// Returns whether a read issued at `requested_at` may observe this text.
    fn allows_text(&mut self, room: usize, number: usize, requested_at: u64, text: &Text) -> bool {
        let loss = self.last_loss(Target::Room(room));
        self.chat.checks.texts += 1;
        let message = &self.chat.rooms[room].messages[number];
        let is_erased = self.chat.rooms[room].is_erased(message, requested_at, loss);
        let started_at = message.sent.started_at;
        !is_erased
            && match message.check(text, requested_at, self.now, loss) {
                Ok(()) => true,
                Err(TextError::Impossible | TextError::Stale) => false,
                Err(TextError::Incomplete) => {
                    self.exempt(Exemption::StateLost, loss.is_since(started_at))
                }
            }
    }
}

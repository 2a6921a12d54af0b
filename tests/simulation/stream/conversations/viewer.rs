//! What programs have of their conversations, and the checks of each entry on its way there.
//!
//! A program applies the entries that its library gives it, by the three rules of docs/reference/client-protocol.md. It is the library's work to
//! fetch what it has missed during a break.

use std::collections::{BTreeMap, BTreeSet};

use ringpost::client::{self, Event, MessageState};
use ringpost_chat::{EpochId, Position};
use serde_json::{Value, json};

use super::text::{Message, Text, WrongText, joined_parts, user_number};
use crate::excuses::Excuse;
use crate::ledger::{Target, number_in};
use crate::observer::{Delivery, Request, position_of, text_of};
use crate::world::World;

/// What a program has of one room.
#[derive(Debug, Default)]
pub struct View {
    /// The position of its last entry.
    pub last: Option<Position>,
    pub texts: BTreeMap<usize, Text>,
    pub following: Following,
    /// The last time when the program was told that messages may be missing.
    pub gap_at: Option<u64>,
    /// When it was last told of a gap while it connected, or may have been added to the room again; or 0.
    pub begun_at: u64,
    /// The messages that must come again as a whole; see [`Excuse::ReactionsFollow`].
    pub miscounted: BTreeSet<usize>,
}

/// Which messages of a room a library owes its program.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub enum Following {
    /// None yet, because the library may have no position in the room.
    #[default]
    Nothing,
    /// Those that are sent after this time, as long as the user stays a member.
    AsMemberSince(u64),
    /// All, because the program has joined from the beginning, with a right of its own.
    Joined,
}

/// A message or a change, as a program gets it.
pub enum Entry {
    /// A message, or its state after a change.
    Whole(Text),
    Appended(String),
    Reacted {
        name: String,
        user: usize,
        is_on: bool,
        count: u64,
    },
}

/// What one connection has brought of a room without being asked.
#[derive(Debug, Default)]
pub struct LiveRoom {
    /// The last time when the node said that messages may be missing.
    gap_at: u64,
    /// The messages since then.
    arrived: BTreeSet<usize>,
}

impl LiveRoom {
    pub fn note_gap(&mut self, now: u64) {
        self.gap_at = now;
        self.arrived.clear();
    }
}

/// Returns the number of the message with this id.
pub fn message_number(id: &str) -> usize {
    id[1..]
        .parse()
        .expect("the id of a message is a letter and its number")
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
    let groups = message.reactions.iter();
    let groups = groups.map(|(name, group)| {
        (
            name.clone(),
            json!({"count": group.count, "users": group.users}),
        )
    });
    Text::of(&json!({
        "state": state,
        "body": message.json::<Value>().expect("a body is JSON"),
        "silent": message.silent,
        "mentions": message.mentions,
        "reactions": groups.collect::<Value>(),
    }))
}

// What programs get.
impl World {
    pub(super) fn view(&mut self, client: usize, room: usize) -> &mut View {
        self.chat.devices[client].views.entry(room).or_default()
    }

    /// Forgets what the program of a client had, because it has ended.
    pub fn end_views(&mut self, client: usize) {
        if let Some(device) = self.chat.devices.get_mut(client) {
            device.views.clear();
        }
    }

    /// Notes that a subscription begins without what came before. A real program would load the history now.
    /// Without a reason for that, a member is still owed the last message of the run.
    pub fn begin_view(&mut self, client: usize, room: usize, has_reason: bool) {
        let now = self.now;
        let view = self.view(client, room);
        *view = View {
            begun_at: if has_reason { now } else { view.begun_at },
            ..View::default()
        };
    }

    /// Returns whether a program's text is right but for reactions of which it cannot know better.
    fn has_stale_reactions(
        &mut self,
        (room, number): (usize, usize),
        text: &Text,
        was_told_of_gap: bool,
    ) -> bool {
        let began = self.chat.rooms[room].messages[number].sent.began;
        let mut rest = text.clone();
        let (excuse, applies) = if text.state == "deleted" {
            // A loss has taken the delete, so the message gets reactions again.
            rest.reactions.clear();
            (
                Excuse::MissedLost,
                was_told_of_gap && self.is_lost_since(Target::Room(room), began),
            )
        } else {
            rest.reactions
                .retain(|(_, user)| self.erasures_of_sent(*user).is_empty());
            (
                Excuse::ErasedInArchive,
                self.chat.rooms[room].amended.contains(&number),
            )
        };
        applies
            && self.check_message(room, number, began, &rest).is_ok()
            && self.excuse(excuse, true)
    }

    pub fn note_gap(&mut self, client: usize, room: usize) {
        self.view(client, room).gap_at = Some(self.now);
    }

    pub fn note_join(&mut self, client: usize, room: usize, has_succeeded: bool) {
        if has_succeeded {
            self.view(client, room).following = Following::Joined;
        }
    }

    /// Handles a message, a change or news of a member from the Rust client.
    pub fn take_conversation_event(&mut self, client: usize, event: &Event) {
        let (stream, position, id, entry) = match event {
            Event::Message(message) => {
                let position = message.position.as_ref().expect("a stored message");
                (
                    &message.stream,
                    position,
                    &message.id,
                    Entry::Whole(text_in(message)),
                )
            }
            Event::Changed(change) => {
                let entry = Entry::Whole(text_in(&change.message));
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
                let room = number_in(room, "r").expect("the name of a room");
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
        self.take_entry(client, room, id, entry);
    }

    /// Applies an entry, and checks the text that the program has then.
    pub fn take_entry(&mut self, client: usize, room: usize, id: &str, entry: Entry) {
        let number = message_number(id);
        let message = &self.chat.rooms[room].messages[number];
        // The text that an append extends may lack what came while the user was no member.
        let is_complete = matches!(entry, Entry::Whole(_)) || self.is_owed(client, room, message);
        let began = message.sent.began;
        let erasable = self
            .scenario
            .erasable_user()
            .expect("there are conversations");
        let loss = self.last_loss(Target::Room(room));
        let may_have_changed =
            !message.revisions.is_empty() || message.may_be_cancelled(self.now, loss);
        if self.view(client, room).miscounted.contains(&number) {
            match entry {
                Entry::Whole(_) => _ = self.view(client, room).miscounted.remove(&number),
                Entry::Appended(_) => self.wrong_at(client, &format!("still miscounts {id}")),
                Entry::Reacted { .. } => {}
            }
        }
        let View { texts, gap_at, .. } = self.view(client, room);
        let mut counts = None;
        match entry {
            Entry::Whole(text) => _ = texts.insert(number, text),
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
                    counts =
                        Some((count, users.count() as u64, has_erasable)).filter(|_| is_complete);
                }
            }
        }
        let was_told_of_gap = *gap_at >= Some(began);
        if let Some(text) = texts.get(&number).filter(|_| is_complete).cloned()
            && let Err(wrong) = self.check_message(room, number, began, &text)
            && !self.has_stale_reactions((room, number), &text, was_told_of_gap)
        {
            self.wrong_at(client, &format!("has {text:?} for {id}: {wrong}"));
        }
        if let Some((told, own, has_erasable)) = counts {
            self.chat.checks.reacted += 1;
            let is_lost = self.is_lost_since(Target::Room(room), began);
            let is_dropped = self.chat.rooms[room].amended.contains(&number);
            let is_erased =
                has_erasable && told + 1 == own && !self.erasures_of_sent(erasable).is_empty();
            if told != own
                && !self.excuse(Excuse::ErasedInArchive, is_erased && is_dropped)
                && !self.excuse(Excuse::MissedLost, was_told_of_gap && is_lost)
                && !self.excuse(Excuse::MissedDropped, was_told_of_gap && is_dropped)
                && !self.is_amended_in_gap(room, number)
            {
                if self.excuse(Excuse::ReactionsFollow, may_have_changed) {
                    self.view(client, room).miscounted.insert(number);
                } else {
                    self.wrong_at(
                        client,
                        &format!("counts {own} users of a reaction to {id}, and is told {told}"),
                    );
                }
            }
        }
        if !self.follows(client, room) {
            // From here on the library has a position.
            self.view(client, room).following = Following::AsMemberSince(self.now);
        }
    }

    /// Returns whether the program has followed a room without a break in its right.
    fn follows(&self, client: usize, room: usize) -> bool {
        let view = self.chat.devices[client].views.get(&room);
        match view.map(|view| view.following).unwrap_or_default() {
            Following::Nothing => false,
            Following::Joined => true,
            Following::AsMemberSince(since) => self.is_known_member(client, room, since),
        }
    }

    /// Returns whether the library has to give its program a message with all its changes, or else news of a gap.
    pub(super) fn is_owed(&self, client: usize, room: usize, message: &Message) -> bool {
        let view = self.chat.devices[client].views.get(&room);
        let is_earlier = matches!(view.map(|view| view.following),
            Some(Following::AsMemberSince(since)) if message.sent.began <= since);
        // The changes of a message are hidden with it, also from a client that has got it before.
        let may_be_hidden = self.chat.rooms[room].may_be_hidden(self.clients[client].user, message);
        self.follows(client, room) && !is_earlier && !may_be_hidden
    }
}

// What nodes say.
impl World {
    /// Checks a page of history that a library or its program has asked for.
    pub fn observe_page(&mut self, id: usize, request: &Request, page: &Value) {
        let room = number_in(text_of(&request.json["stream"]), "room:r").expect("a room");
        let (Some(entries), Some(top)) = (page["messages"].as_array(), position_of(&page["top"]))
        else {
            return;
        };
        if let Some(since) = position_of(&request.json["since"]) {
            let recovered = page["recovered"] != false;
            self.check_recovered(id, Target::Room(room), (since, top), recovered, page);
            if since == Position::START && recovered && page["more"] != true {
                self.check_none_missing(id, room, request.written_at, entries);
            }
        }
        for entry in entries {
            let delivery = self.delivery_of(id, entry);
            self.check_visible(id, room, &delivery, entry);
            // A message comes again at its last change, perhaps in a later page, but always as it is now.
            self.check_text(
                id,
                room,
                request.written_at,
                entry.get("message").unwrap_or(entry),
            );
        }
    }

    /// Checks that a page with the whole history of a room has each message that the user may see.
    fn check_none_missing(&mut self, id: usize, number: usize, asked: u64, entries: &[Value]) {
        let (room, loss) = (
            &self.chat.rooms[number],
            self.last_loss(Target::Room(number)),
        );
        let user = self.clients[self.connections[id].client].user;
        let ids = entries.iter().map(|entry| self.delivery_of(id, entry).id);
        let present: BTreeSet<_> = ids.map(message_number).collect();
        let missing = room
            .messages
            .iter()
            .enumerate()
            .position(|(number, message)| {
                room.keeps(message, asked, loss)
                    && !room.may_be_hidden(user, message)
                    && !present.contains(&number)
            });
        if let Some(missing) = missing {
            self.wrong(id, "the history lacks a message", &missing.into());
        }
    }

    /// Checks a stored message or a change that a node sends by itself.
    pub fn observe_live_entry(
        &mut self,
        id: usize,
        room: usize,
        entry: &Delivery<'_>,
        value: &Value,
    ) {
        self.check_visible(id, room, entry, value);
        let (client, number) = (self.connections[id].client, message_number(entry.id));
        // A subscription replays what its client has missed, so only the sessions of members get each message just once.
        let subscribes =
            self.right(client, room).may_read() || self.clients[client].habits.speaks_centrifugo;
        let began = self.chat.rooms[room].messages[number].sent.began;
        if !self.has_token_for(client, self.connections[id].pid, began) {
            return self.wrong(id, "a message after the end of the token", value);
        } else if entry.is_change || subscribes {
            return;
        }
        let live = self.connections[id]
            .observed
            .conversations
            .entry(room)
            .or_default();
        if !live.arrived.insert(number)
            && !self.excuse_loss(Excuse::StoredAgainAfterLoss, Target::Room(room), began)
        {
            self.wrong(id, "a repeat", value);
        }
        self.check_none_skipped(id, room, began, value);
    }

    /// Checks that a message which was sent at `sent_at` has not overtaken one that the session of a member has to get live.
    fn check_none_skipped(&mut self, id: usize, number: usize, sent_at: u64, value: &Value) {
        let (connection, room) = (&self.connections[id], &self.chat.rooms[number]);
        let (user, loss) = (
            self.clients[connection.client].user,
            self.last_loss(Target::Room(number)),
        );
        let live = &connection.observed.conversations[&number];
        let since = connection.observed.welcomed_at.max(live.gap_at);
        let skipped = room
            .messages
            .iter()
            .enumerate()
            .position(|(number, message)| {
                let began = message.sent.began;
                began > since
                    && !live.arrived.contains(&number)
                    && room.keeps(message, sent_at, loss)
                    && {
                        let standing = room.standing(user, (began, self.now), loss);
                        standing.is_member && standing.began_by < began
                    }
            });
        if let Some(skipped) = skipped {
            self.wrong(id, &format!("message {skipped} has not come before"), value);
        }
    }

    /// Checks that a message has its place, that a member gets no hidden one, and that nobody gets one without a right.
    fn check_visible(&mut self, id: usize, room: usize, entry: &Delivery<'_>, value: &Value) {
        let (client, number) = (self.connections[id].client, message_number(entry.id));
        let (user, loss) = (
            self.clients[client].user,
            self.last_loss(Target::Room(room)),
        );
        let message = &self.chat.rooms[room].messages[number];
        let began = message.sent.began;
        let is_hidden = self.chat.rooms[room].is_hidden(user, message) && !loss.is_since(began);
        if is_hidden && !self.right(client, room).may_read() {
            return self.wrong(id, "a hidden message", value);
        }
        if let Some(position) = entry.position.filter(|_| !entry.is_change) {
            self.check_place(id, (Target::Room(room), position), (number, began), value);
        }
        if !self.may_be_member(client, room, began) && !self.right(client, room).may_read() {
            self.wrong(id, "a message for somebody who is no member", value);
        }
    }

    /// Checks a message in the reply to a request that was made at `asked`.
    pub(super) fn check_text(&mut self, id: usize, room: usize, asked: u64, message: &Value) {
        let number = message_number(text_of(&message["id"]));
        if let Err(wrong) = self.check_message(room, number, asked, &Text::of(message)) {
            let known = &self.chat.rooms[room].messages[number];
            let text = format!("{wrong}: {:?} of {known:?}", Text::of(message));
            self.wrong(id, &text, &message["id"]);
        }
    }

    /// Checks the text and the reactions of a message for somebody who has asked at `asked`.
    pub(super) fn check_message(
        &mut self,
        room: usize,
        number: usize,
        asked: u64,
        text: &Text,
    ) -> Result<(), String> {
        if !self.allows_text(room, number, asked, text) {
            return Err("a wrong text".to_owned());
        }
        self.check_reactions(room, number, asked, text)
    }

    /// Returns whether a message may have this text for somebody who has asked at `asked`.
    fn allows_text(&mut self, room: usize, number: usize, asked: u64, text: &Text) -> bool {
        let loss = self.last_loss(Target::Room(room));
        self.chat.checks.texts += 1;
        let message = &self.chat.rooms[room].messages[number];
        let is_erased = self.chat.rooms[room].is_erased(message, asked, loss);
        let began = message.sent.began;
        // The archive has a message that was dropped while it was open as cancelled. A reaction brings it from there.
        let is_archived =
            text.state == "cancelled" && self.chat.rooms[room].amended.contains(&number);
        let as_open = || Text {
            state: "open".to_owned(),
            ..text.clone()
        };
        let checked = message
            .check(text, (asked, self.now), loss)
            .or_else(|wrong| {
                if is_archived {
                    message.check(&as_open(), (asked, self.now), loss)
                } else {
                    Err(wrong)
                }
            });
        !is_erased
            && match checked {
                Ok(()) => true,
                Err(WrongText::Impossible | WrongText::Stale) => false,
                Err(WrongText::Incomplete) => self.excuse(Excuse::StateLost, loss.is_since(began)),
            }
    }
}

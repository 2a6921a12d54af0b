//! A message with its changes, and the texts that it may have.
//!
//! A body says what has made it. `m7` is message 7, ` 2` is what its change 2 has appended, and `e3` is the text of its change 3.
//! A body that is a list of parts stands for the text of [`joined_parts`].

use std::collections::{BTreeMap, BTreeSet};

use ringpost_chat::{Mentions, MessageState, Reactions};
use serde_json::Value;

use super::fact::{Fact, LastLoss};
use super::fields::{Assignment, possible};
use crate::ledger::number_in;
use crate::observer::text_of;
use crate::scenario::SECOND;

/// An owner closes an open message that has had no append for this long.
const IDLE: u64 = 60 * SECOND;
/// Fills large bodies.
pub const PADDING: char = '_';

/// What the author does to a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Revision {
    Append,
    Finish,
    Edit,
    Delete,
}

#[derive(Debug)]
pub struct Message {
    pub client: usize,
    pub user: usize,
    /// The body that it is sent with, as in [`Text::body`].
    pub first_word: String,
    /// It is sent as a text that will grow.
    pub is_open: bool,
    /// Its body is a list of parts. Only an open message has one.
    pub has_parts: bool,
    pub is_silent: bool,
    /// The users whom it mentions at first.
    pub mentions: BTreeSet<usize>,
    /// Those of the edits that have `mentions`, by their numbers.
    pub edited_mentions: BTreeMap<usize, BTreeSet<usize>>,
    pub sent: Fact,
    /// The author begins one only when the one before is confirmed.
    pub revisions: Vec<(Revision, Fact)>,
    /// Anybody's `cancel`.
    pub cancel: Option<Fact>,
}

/// A message as a client is shown it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Text {
    /// Empty for a complete message.
    pub state: String,
    /// With the length of its padding in place of that. Empty for `null`.
    pub body: String,
    pub is_silent: bool,
    pub mentions: BTreeSet<usize>,
    /// Each with its name and its user.
    pub reactions: BTreeSet<(String, usize)>,
}

/// Returns a string, or the fields `head` and `text` of all parts in a list. If an append extends any part but the last one, the
/// words are out of order.
pub fn joined_parts(body: &Value) -> String {
    let parts = body.as_array().into_iter().flatten();
    let pieces = parts.flat_map(|part| [&part["head"], &part["text"]]);
    pieces.chain([body]).map(text_of).collect()
}

pub fn user_number(user: &str) -> usize {
    number_in(user, "u").expect("the id of a user")
}

fn users_in(list: &Value) -> impl Iterator<Item = usize> {
    list.as_array()
        .into_iter()
        .flatten()
        .map(|user| user_number(text_of(user)))
}

impl Text {
    pub fn new(state: &str, body: &str) -> Self {
        let (start, end) = (body.find(PADDING), body.rfind(PADDING));
        let body = match start.zip(end) {
            Some((start, end)) => {
                format!("{}+{}{}", &body[..start], end + 1 - start, &body[end + 1..])
            }
            None => body.to_owned(),
        };
        Self {
            state: state.to_owned(),
            body,
            is_silent: false,
            mentions: BTreeSet::new(),
            reactions: BTreeSet::new(),
        }
    }

    /// Reads a message of the client protocol.
    pub fn of(message: &Value) -> Self {
        let mut reactions = BTreeSet::new();
        for (name, group) in message["reactions"].as_object().into_iter().flatten() {
            let before = reactions.len();
            reactions.extend(users_in(&group["users"]).map(|user| (name.clone(), user)));
            // No room has so many users that some are left out.
            assert!(
                reactions.len() > before && group["count"] == reactions.len() - before,
                "a wrong count in {group}"
            );
        }
        Self {
            is_silent: message["silent"] == true,
            mentions: users_in(&message["mentions"]).collect(),
            reactions,
            ..Self::new(text_of(&message["state"]), &joined_parts(&message["body"]))
        }
    }

    /// Reads a message as a node stores it.
    pub fn of_stored(message: &ringpost_chat::Message, reactions: &Reactions) -> Self {
        let body = serde_json::from_str(message.body()).expect("a body is JSON");
        let mentions = message.mentions().into_iter().flat_map(Mentions::users);
        let reactions = reactions.iter().map(|reaction| {
            (
                reaction.name.to_owned(),
                user_number(reaction.user.as_str()),
            )
        });
        Self {
            is_silent: message.is_silent(),
            mentions: mentions.map(user_number).collect(),
            reactions: reactions.collect(),
            ..Self::new(
                message.state().map_or("", MessageState::as_str),
                &joined_parts(&body),
            )
        }
    }
}

/// Why the model does not allow a text.
#[derive(Debug)]
pub enum WrongText {
    /// No changes can have made it.
    Impossible,
    /// It lacks a change that holds.
    Stale,
    /// It lacks its last appends, or has one after its end.
    Incomplete,
}

impl Message {
    pub fn deletion(&self) -> Option<&Fact> {
        let last = self.revisions.last();
        last.filter(|revision| revision.0 == Revision::Delete)
            .map(|revision| &revision.1)
    }

    pub fn may_be_deleted(&self) -> bool {
        self.deletion()
            .is_some_and(|deletion| !deletion.is_rejected)
    }

    /// Returns whether the author may begin another change.
    pub fn is_at_rest(&self) -> bool {
        let last = self
            .revisions
            .last()
            .map_or(&self.sent, |revision| &revision.1);
        last.is_confirmed && self.deletion().is_none()
    }

    /// Returns whether the author has not closed the message.
    pub fn grows(&self) -> bool {
        self.is_open
            && self
                .revisions
                .iter()
                .all(|revision| revision.0 == Revision::Append)
    }

    /// Returns whether the message is certainly not open.
    pub fn has_ended(&self, at: u64, loss: LastLoss) -> bool {
        self.complete_by(at, loss).is_some()
    }

    /// Returns a time by which the message was sent and no longer open, if that is certain at `at`.
    pub fn complete_by(&self, at: u64, loss: LastLoss) -> Option<u64> {
        if !self.is_open {
            return Some(self.sent.ended);
        }
        let closing = self
            .revisions
            .iter()
            .filter(|revision| revision.0 != Revision::Append);
        let facts = closing.map(|revision| &revision.1).chain(&self.cancel);
        let certain = facts.filter(|fact| fact.holds(at, loss));
        certain.map(|fact| fact.ended).min()
    }

    /// Returns whether anybody but the author may have closed the message.
    pub fn may_be_cancelled(&self, now: u64, loss: LastLoss) -> bool {
        self.is_open
            && (self.cancel.is_some_and(|cancel| !cancel.is_rejected)
                || self.may_time_out(now, loss))
    }

    /// Returns whether the message may have timed out, for lack of appends or because of a loss.
    pub fn may_time_out(&self, now: u64, loss: LastLoss) -> bool {
        self.sent.began + IDLE <= now || loss.is_since(self.sent.began)
    }

    /// Returns the sets of users whom the message may mention for somebody who has asked at `asked`.
    pub fn possible_mentions(&self, asked: u64, loss: LastLoss) -> Vec<&BTreeSet<usize>> {
        let edits = self.edited_mentions.iter();
        let edits: Vec<_> = edits
            .map(|(number, users)| Assignment::new(users, self.revisions[*number].1))
            .collect();
        possible(&self.mentions, &edits, asked, loss)
    }

    /// Checks a text that was asked for at `asked`.
    pub fn check(
        &self,
        text: &Text,
        (asked, now): (u64, u64),
        loss: LastLoss,
    ) -> Result<(), WrongText> {
        require(!self.sent.is_rejected, WrongText::Impossible)?;
        require(text.is_silent == self.is_silent, WrongText::Impossible)?;
        if text.state == "deleted" {
            return require(
                self.may_be_deleted() && text.body.is_empty() && text.mentions.is_empty(),
                WrongText::Impossible,
            );
        }
        if self
            .deletion()
            .is_some_and(|deletion| deletion.holds(asked, loss))
        {
            return Err(WrongText::Stale);
        }
        // The text has at least so many revisions.
        let least = self
            .revisions
            .iter()
            .rposition(|revision| revision.1.holds(asked, loss));
        let least = least.map_or(0, |last| last + 1);
        if text.state == "edited" {
            let number = text
                .body
                .strip_prefix('e')
                .and_then(|digits| digits.parse::<usize>().ok());
            let edit = number.and_then(|index| Some((index, self.revisions.get(index)?)));
            let Some((number, (Revision::Edit, fact))) = edit else {
                return Err(WrongText::Impossible);
            };
            require(!fact.is_rejected, WrongText::Impossible)?;
            require(number + 1 >= least, WrongText::Stale)?;
            // An edit without mentions keeps those of an earlier one, which may have been lost.
            let edited = self.edited_mentions.range(..=number).next_back();
            let is_own = self.edited_mentions.contains_key(&number);
            let otherwise = if is_own {
                WrongText::Impossible
            } else {
                WrongText::Incomplete
            };
            require(
                text.mentions == *edited.map_or(&self.mentions, |(_, users)| users),
                otherwise,
            )
        } else {
            require(text.mentions == self.mentions, WrongText::Impossible)?;
            self.check_appends(text, least, (asked, now), loss)
        }
    }

    /// Checks a truncated preview. Edits are short, so it must be the start of the original text.
    pub fn check_preview(&self, text: &Text, asked: u64, loss: LastLoss) -> Result<(), WrongText> {
        let is_replaced = self.revisions.iter().any(|(revision, fact)| {
            matches!(revision, Revision::Edit | Revision::Delete) && fact.holds(asked, loss)
        });
        require(!is_replaced, WrongText::Stale)?;
        let name = |body: &str| body.split(['+', ' ']).next().map(str::to_owned);
        // The preview of a list has only the `text` of its parts, not their `head`.
        let is_own = self.has_parts || name(&text.body) == name(&self.first_word);
        require(
            is_own && !self.sent.is_rejected && text.mentions == self.mentions,
            WrongText::Impossible,
        )
    }

    fn check_appends(
        &self,
        text: &Text,
        least: usize,
        (asked, now): (u64, u64),
        loss: LastLoss,
    ) -> Result<(), WrongText> {
        let appends = self.revisions.iter();
        let appends = appends
            .take_while(|revision| matches!(revision.0, Revision::Append | Revision::Finish));
        let appends: Vec<&(Revision, Fact)> = appends.collect();
        let mut words = text.body.split(' ');
        require(
            words.next() == Some(&self.first_word),
            WrongText::Impossible,
        )?;
        let words: Result<Vec<usize>, _> = words.map(str::parse).collect();
        let words = words.map_err(|_| WrongText::Impossible)?;
        // A loss may cut off the end of a text, but never leaves a hole in it.
        let is_prefix = words.iter().copied().eq(0..words.len());
        require(
            is_prefix && words.len() <= appends.len(),
            WrongText::Impossible,
        )?;
        let has_rejected = words.iter().any(|word| appends[*word].1.is_rejected);
        require(!has_rejected, WrongText::Impossible)?;
        let is_finished = words
            .last()
            .is_some_and(|index| appends[*index].0 == Revision::Finish);
        let is_cancelled = self.cancel.is_some_and(|cancel| cancel.holds(asked, loss));
        let (is_possible, is_right) = match text.state.as_str() {
            "" => (!self.is_open || is_finished, !is_cancelled),
            "open" => (self.is_open && !is_finished, !is_cancelled),
            "cancelled" => (
                self.is_open && self.cancel.is_some_and(|cancel| !cancel.is_rejected),
                !is_finished,
            ),
            "timed_out" => (
                self.is_open && self.may_time_out(now, loss),
                !is_finished && !is_cancelled,
            ),
            _ => (false, false),
        };
        require(is_possible, WrongText::Impossible)?;
        require(words.len() >= least && is_right, WrongText::Incomplete)
    }
}

fn require(is_right: bool, otherwise: WrongText) -> Result<(), WrongText> {
    is_right.then_some(()).ok_or(otherwise)
}

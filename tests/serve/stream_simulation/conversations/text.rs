//! The model of one message and its revisions, which determines the contents a client may observe.
//!
//! Bodies encode their own history: `m7` is the original text of message 7, ` 2` is the text
//! appended by its revision 2, and `e3` is the text set by its revision 3. A body that is a list of
//! parts is compared through [`joined_parts`].

use std::collections::{BTreeMap, BTreeSet};

use ringpost_chat::{Mentions, MessageState, Reactions};
use serde_json::Value;

use super::fields::{Assignment, possible};
use super::span::{LastLoss, Span};
use crate::ledger::number_in;
use crate::observer::text_of;
use crate::scenario::SECOND;

/// How long an open message can go without an append before its owner closes it.
const IDLE_TIMEOUT: u64 = 60 * SECOND;
/// The character used to pad large bodies.
pub const PADDING: char = '_';

/// A change that the author makes to a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Revision {
    Append,
    Finish,
    Edit,
    Delete,
}

#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct Message {
    pub client: usize,
    pub user: usize,
    /// The original body, in the form of [`Text::body`].
    pub first_word: String,
    /// Whether it was sent as an open message.
    pub is_open: bool,
    /// Whether a replica has dropped it while it was open, which cancels it.
    pub is_evicted: bool,
    /// Whether its body is a list of parts. Only open messages use parts.
    pub has_parts: bool,
    pub is_silent: bool,
    /// The users that it originally mentions.
    pub mentions: BTreeSet<usize>,
    /// The mentions of each edit that sets them, by revision index.
    pub edited_mentions: BTreeMap<usize, BTreeSet<usize>>,
    pub sent: Span,
    /// The author starts a revision only after the previous one is confirmed.
    pub revisions: Vec<(Revision, Span)>,
    /// The `cancel` request, which can come from any user.
    pub cancel: Option<Span>,
}

/// A message's contents as a client observes them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Text {
    /// Empty for a complete message.
    pub state: String,
    /// The body, with any padding replaced by its length. Empty if the body is `null`.
    pub body: String,
    pub is_silent: bool,
    pub mentions: BTreeSet<usize>,
    /// `(name, user)` pairs.
    pub reactions: BTreeSet<(String, usize)>,
}

/// Returns a string body as is, or concatenates the `head` and `text` fields of a list of parts.
///
/// If an append extends any part other than the last, the words come out in the wrong order.
pub fn joined_parts(body: &Value) -> String {
    let parts = body.as_array().into_iter().flatten();
    let pieces = parts.flat_map(|part| [&part["head"], &part["text"]]);
    pieces.chain([body]).map(text_of).collect()
}

pub fn user_number(user: &str) -> usize {
    number_in(user, "u").expect("a user ID")
}

fn users_in(list: &Value) -> impl Iterator<Item = usize> {
    list.as_array()
        .into_iter()
        .flatten()
        .map(|user| user_number(text_of(user)))
}

impl Text {
    pub fn new(state: &str, body: &str) -> Self {
        let start = body.find(PADDING);
        let end = body.rfind(PADDING);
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

    /// Parses a message in the client protocol's format.
    pub fn from_json(message: &Value) -> Self {
        let mut reactions = BTreeSet::new();
        for (name, group) in message["reactions"].as_object().into_iter().flatten() {
            let before = reactions.len();
            reactions.extend(users_in(&group["users"]).map(|user| (name.clone(), user)));
            // No simulated room is large enough for the user list to be truncated.
            assert!(
                reactions.len() > before && group["count"] == reactions.len() - before,
                "wrong reaction count in {group}"
            );
        }
        Self {
            is_silent: message["silent"] == true,
            mentions: users_in(&message["mentions"]).collect(),
            reactions,
            ..Self::new(text_of(&message["state"]), &joined_parts(&message["body"]))
        }
    }

    /// Converts a message from the form in which a node stores it.
    pub fn from_stored(message: &ringpost_chat::Message, reactions: &Reactions) -> Self {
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

/// The reason that the model rejects a text.
#[derive(Debug)]
pub enum TextError {
    /// No sequence of revisions can produce it.
    Impossible,
    /// It is missing a revision that is in effect.
    Stale,
    /// It is missing its latest appends, or includes an append made after it was closed.
    Incomplete,
}

impl Message {
    pub fn deletion(&self) -> Option<&Span> {
        let last = self.revisions.last();
        last.filter(|revision| revision.0 == Revision::Delete)
            .map(|revision| &revision.1)
    }

    pub fn may_be_deleted(&self) -> bool {
        self.deletion()
            .is_some_and(|deletion| !deletion.is_rejected)
    }

    /// Returns whether the author may start another revision.
    pub fn is_idle(&self) -> bool {
        let last = self
            .revisions
            .last()
            .map_or(&self.sent, |revision| &revision.1);
        last.is_confirmed && self.deletion().is_none()
    }

    /// Returns whether the message is open and its author has not tried to close it.
    pub fn is_growing(&self) -> bool {
        self.is_open
            && self
                .revisions
                .iter()
                .all(|revision| revision.0 == Revision::Append)
    }

    /// Returns whether the message is definitely not open at `at`.
    pub fn has_ended(&self, at: u64, loss: LastLoss) -> bool {
        self.complete_by(at, loss).is_some()
    }

    /// Returns a time by which the message was sent and closed, if that is certain at `at`.
    pub fn complete_by(&self, at: u64, loss: LastLoss) -> Option<u64> {
        if !self.is_open {
            return Some(self.sent.ended_at);
        }
        let closing = self
            .revisions
            .iter()
            .filter(|revision| revision.0 != Revision::Append);
        let spans = closing.map(|revision| &revision.1).chain(&self.cancel);
        let certain = spans.filter(|span| span.is_in_effect(at, loss));
        certain.map(|span| span.ended_at).min()
    }

    /// Returns whether a cancel or a timeout may have closed the message.
    pub fn may_be_cancelled(&self, now: u64, loss: LastLoss) -> bool {
        self.is_open
            && (self.cancel.is_some_and(|cancel| !cancel.is_rejected)
                || self.may_time_out(now, loss))
    }

    /// Returns whether the message may have timed out, either from inactivity or because of a loss.
    pub fn may_time_out(&self, now: u64, loss: LastLoss) -> bool {
        self.sent.started_at + IDLE_TIMEOUT <= now || loss.is_since(self.sent.started_at)
    }

    /// Returns the sets of mentioned users that a read issued at `requested_at` may observe.
    pub fn possible_mentions(&self, requested_at: u64, loss: LastLoss) -> Vec<&BTreeSet<usize>> {
        let edits: Vec<_> = self
            .edited_mentions
            .iter()
            .map(|(number, users)| Assignment::new(users, self.revisions[*number].1))
            .collect();
        possible(&self.mentions, &edits, requested_at, loss)
    }

    /// Checks a text returned by a read issued at `requested_at`.
    pub fn check(
        &self,
        text: &Text,
        requested_at: u64,
        now: u64,
        loss: LastLoss,
    ) -> Result<(), TextError> {
        require(!self.sent.is_rejected, TextError::Impossible)?;
        require(text.is_silent == self.is_silent, TextError::Impossible)?;
        if text.state == "deleted" {
            return require(
                self.may_be_deleted() && text.body.is_empty() && text.mentions.is_empty(),
                TextError::Impossible,
            );
        }
        if self
            .deletion()
            .is_some_and(|deletion| deletion.is_in_effect(requested_at, loss))
        {
            return Err(TextError::Stale);
        }
        // The minimum number of revisions that the text must reflect.
        let revisions_min = self
            .revisions
            .iter()
            .rposition(|revision| revision.1.is_in_effect(requested_at, loss));
        let revisions_min = revisions_min.map_or(0, |last| last + 1);
        if text.state == "edited" {
            let number = text
                .body
                .strip_prefix('e')
                .and_then(|digits| digits.parse::<usize>().ok());
            let edit = number.and_then(|index| Some((index, self.revisions.get(index)?)));
            let Some((number, (Revision::Edit, span))) = edit else {
                return Err(TextError::Impossible);
            };
            require(!span.is_rejected, TextError::Impossible)?;
            require(number + 1 >= revisions_min, TextError::Stale)?;
            // An edit without mentions keeps those of an earlier edit, which may have been lost.
            let edited = self.edited_mentions.range(..=number).next_back();
            let is_own = self.edited_mentions.contains_key(&number);
            let otherwise = if is_own {
                TextError::Impossible
            } else {
                TextError::Incomplete
            };
            require(
                text.mentions == *edited.map_or(&self.mentions, |(_, users)| users),
                otherwise,
            )
        } else {
            require(text.mentions == self.mentions, TextError::Impossible)?;
            self.check_appends(text, revisions_min, requested_at, now, loss)
        }
    }

    /// Checks a truncated preview. Edits are too short to be truncated, so it must be a prefix of
    /// the original text.
    pub fn check_preview(
        &self,
        text: &Text,
        requested_at: u64,
        loss: LastLoss,
    ) -> Result<(), TextError> {
        let is_replaced = self.revisions.iter().any(|(revision, span)| {
            matches!(revision, Revision::Edit | Revision::Delete)
                && span.is_in_effect(requested_at, loss)
        });
        require(!is_replaced, TextError::Stale)?;
        let name = |body: &str| body.split(['+', ' ']).next().map(str::to_owned);
        // The preview of a list of parts includes only their `text`, not their `head`.
        let is_own = self.has_parts || name(&text.body) == name(&self.first_word);
        require(
            is_own && !self.sent.is_rejected && text.mentions == self.mentions,
            TextError::Impossible,
        )
    }

    fn check_appends(
        &self,
        text: &Text,
        revisions_min: usize,
        requested_at: u64,
        now: u64,
        loss: LastLoss,
    ) -> Result<(), TextError> {
        let appends = self
            .revisions
            .iter()
            .take_while(|revision| matches!(revision.0, Revision::Append | Revision::Finish));
        let appends: Vec<&(Revision, Span)> = appends.collect();
        let mut words = text.body.split(' ');
        require(
            words.next() == Some(&self.first_word),
            TextError::Impossible,
        )?;
        let words: Result<Vec<usize>, _> = words.map(str::parse).collect();
        let words = words.map_err(|_| TextError::Impossible)?;
        // A loss may cut off the end of a text, but never leaves a hole in it.
        let is_prefix = words.iter().copied().eq(0..words.len());
        require(
            is_prefix && words.len() <= appends.len(),
            TextError::Impossible,
        )?;
        let has_rejected = words.iter().any(|word| appends[*word].1.is_rejected);
        require(!has_rejected, TextError::Impossible)?;
        let is_finished = words
            .last()
            .is_some_and(|index| appends[*index].0 == Revision::Finish);
        let is_cancelled = self
            .cancel
            .is_some_and(|cancel| cancel.is_in_effect(requested_at, loss));
        let (is_possible, is_valid) = match text.state.as_str() {
            "" => (!self.is_open || is_finished, !is_cancelled),
            "open" => (self.is_open && !is_finished, !is_cancelled),
            "cancelled" => (
                self.is_evicted
                    || self.is_open && self.cancel.is_some_and(|cancel| !cancel.is_rejected),
                !is_finished,
            ),
            "timed_out" => (
                self.is_open && self.may_time_out(now, loss),
                !is_finished && !is_cancelled,
            ),
            _ => (false, false),
        };
        require(is_possible, TextError::Impossible)?;
        require(
            words.len() >= revisions_min && is_valid,
            TextError::Incomplete,
        )
    }
}

fn require(condition: bool, otherwise: TextError) -> Result<(), TextError> {
    if condition { Ok(()) } else { Err(otherwise) }
}

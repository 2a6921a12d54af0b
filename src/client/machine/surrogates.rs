//! Joins the UTF-16 surrogate pairs that a sender has split across two appends, so that the program gets whole characters.

use indexmap::IndexMap;

use crate::messages::{Entry, Message, MessageState};
use crate::text::{TextPiece, joined};

/// Maximum number of messages that wait for the rest of a character. Beyond it the oldest gets U+FFFD for that character.
const MESSAGES_MAX: usize = 1024;

#[derive(Debug, PartialEq, Eq, Hash)]
struct MessageName {
    stream: String,
    from: String,
    id: String,
}

impl MessageName {
    fn new(stream: &str, from: &str, id: &str) -> Self {
        let [stream, from, id] = [stream, from, id].map(str::to_owned);
        Self { stream, from, id }
    }
}

/// The open messages whose text ends with the first half of a surrogate pair, each with that half.
#[derive(Debug, Default)]
pub(super) struct SplitSurrogates(IndexMap<MessageName, u16>);

impl SplitSurrogates {
    /// Must be called for each entry that goes to the program, in order. If an append
    /// completes a character, its text gets that character at the front.
    pub fn complete(&mut self, entry: &mut Entry) {
        match entry {
            Entry::Message(message) if message.state.is_none() => {}
            Entry::Reacted(_) => {}
            Entry::Message(message) => self.replaced(message),
            Entry::Changed(changed) => self.replaced(&changed.message),
            Entry::Appended(appended, ends) => {
                let has_halves = ends.low.or(ends.high).is_some();
                let is_empty = appended.text.is_empty() && appended.parts.is_none();
                if !has_halves && (self.0.is_empty() || is_empty) {
                    return;
                }
                let name = MessageName::new(&appended.stream, &appended.from, &appended.target);
                // After new parts the text belongs to another one.
                let high = self
                    .set(name, ends.high)
                    .filter(|_| appended.parts.is_none());
                let first: String = joined(high, ends.low).collect();
                appended.text.insert_str(0, &first);
            }
        }
    }

    /// Handles a message that came with its whole text, which replaces what earlier appends have left.
    fn replaced(&mut self, message: &Message) {
        let is_open = message.state == Some(MessageState::Open);
        let piece = is_open.then(|| message.json::<TextPiece>().ok()).flatten();
        let high = piece.and_then(|piece| piece.ends.high);
        if high.is_some() || !self.0.is_empty() {
            let name = MessageName::new(&message.stream, &message.from, &message.id);
            self.set(name, high);
        }
    }

    /// Records the high surrogate with which a message now ends, if any, and returns the previous one.
    fn set(&mut self, name: MessageName, high: Option<u16>) -> Option<u16> {
        let previous = self.0.shift_remove(&name);
        if let Some(high) = high {
            if self.0.len() == MESSAGES_MAX {
                self.0.shift_remove_index(0);
            }
            self.0.insert(name, high);
        }
        previous
    }
}

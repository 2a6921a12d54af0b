//! Reassembles UTF-16 surrogate pairs that a sender split across two appends, so that the
//! application receives whole characters.

use indexmap::IndexMap;

use crate::messages::{Entry, Message, MessageState};
use crate::text::{TextChunk, decode_pair};

/// The maximum number of messages awaiting a low surrogate. Beyond this, the oldest is evicted, and
/// its split character becomes U+FFFD.
const MESSAGES_MAX: usize = 1024;

#[derive(Debug, PartialEq, Eq, Hash)]
struct MessageKey {
    stream: String,
    from: String,
    id: String,
}

impl MessageKey {
    fn new(stream: &str, from: &str, id: &str) -> Self {
        Self {
            stream: stream.to_owned(),
            from: from.to_owned(),
            id: id.to_owned(),
        }
    }
}

/// The trailing high surrogate of each open message whose text currently ends with one.
#[derive(Debug, Default)]
pub(super) struct SplitSurrogates(IndexMap<MessageKey, u16>);

impl SplitSurrogates {
    /// Prepends the completed character to an append that starts with the second half of a pair.
    ///
    /// Must be called, in order, for every entry that is delivered to the application.
    pub fn complete(&mut self, entry: &mut Entry) {
        match entry {
            Entry::Message(message) if message.state.is_none() => {}
            Entry::Reacted(_) => {}
            Entry::Message(message) => self.on_full_text(message),
            Entry::Changed(changed) => self.on_full_text(&changed.message),
            Entry::Appended(appended, ends) => {
                let has_lone_surrogates = ends.low.or(ends.high).is_some();
                let is_empty = appended.text.is_empty() && appended.parts.is_none();
                if !has_lone_surrogates && (self.0.is_empty() || is_empty) {
                    return;
                }
                let key = MessageKey::new(&appended.stream, &appended.from, &appended.target);
                // If the append adds parts, its text belongs to a new part and cannot complete the
                // previous one.
                let high = self
                    .set(key, ends.high)
                    .filter(|_| appended.parts.is_none());
                let prefix: String = decode_pair(high, ends.low).collect();
                appended.text.insert_str(0, &prefix);
            }
        }
    }

    /// Handles a message that contains its full text, which supersedes all earlier appends.
    fn on_full_text(&mut self, message: &Message) {
        let high = if message.state == Some(MessageState::Open) {
            message
                .json::<TextChunk>()
                .ok()
                .and_then(|chunk| chunk.ends.high)
        } else {
            None
        };
        if high.is_some() || !self.0.is_empty() {
            let key = MessageKey::new(&message.stream, &message.from, &message.id);
            self.set(key, high);
        }
    }

    /// Sets or clears a message's trailing high surrogate, and returns the previous one.
    fn set(&mut self, key: MessageKey, high: Option<u16>) -> Option<u16> {
        let previous = self.0.shift_remove(&key);
        if let Some(high) = high {
            if self.0.len() == MESSAGES_MAX {
                self.0.shift_remove_index(0);
            }
            self.0.insert(key, high);
        }
        previous
    }
}

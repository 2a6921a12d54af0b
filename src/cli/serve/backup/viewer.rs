//! Reduces the export of a room to what the client protocol shows one user.

use ringpost::id::UserId;
use ringpost_chat::{Key, MemberDetails, Number, SavedRow, SavedStream, Value, Version};
use ringpost_protocol::api::backup::Hidden;

/// A user's view of one room, whose rows arrive before its messages.
#[derive(Debug)]
pub struct Viewer<'a> {
    user: &'a UserId,
    /// The lowest version of a visible message, or `None` until the user's membership is found.
    visible_from: Option<Version>,
}

impl<'a> Viewer<'a> {
    pub fn new(user: &'a UserId) -> Self {
        Self {
            user,
            visible_from: None,
        }
    }

    /// Returns whether the rows so far make the user a member. If none does, the user has left the
    /// room, and the caller must discard them.
    pub fn is_member(&self) -> bool {
        self.visible_from.is_some()
    }

    /// Removes what the user cannot see.
    pub fn filter(&mut self, saved: &mut SavedStream, hidden: Hidden) {
        saved
            .rows
            .retain_mut(|row| match (&row.key, &row.state.value) {
                (Key::Member(user), Value::Member(member)) if user == self.user => {
                    let visible_from = member.visible_from();
                    self.visible_from = Some(visible_from);
                    // A receipt names a message.
                    row.receipt
                        .take_if(|it| hidden.history || it.version < visible_from);
                    true
                }
                (Key::Member(_), _) => {
                    redact(row);
                    !hidden.members
                }
                _ => true,
            });
        let visible_from = self.visible_from.filter(|_| !hidden.history);
        let messages = &mut saved.messages;
        messages.retain(|message| visible_from.is_some_and(|from| message.version >= from));
    }
}

/// Leaves another member with only what a list of members shows: its permissions, its data, its
/// receipts, and where its hidden history ends.
fn redact(row: &mut SavedRow) {
    let Value::Member(member) = &mut row.state.value else {
        return;
    };
    let details = MemberDetails {
        data: member.details.data.clone(),
        ..MemberDetails::default()
    };
    member.details = details.into();
    if !member.hides_history {
        member.since = Version::default();
    }
    // Where its unread messages start is private, so its line follows its receipt, or has no
    // position.
    if row.receipt.is_some() {
        (member.is_reader, member.count) = (true, 0);
    } else if !member.is_reader {
        member.count = Number::MAX;
    }
}

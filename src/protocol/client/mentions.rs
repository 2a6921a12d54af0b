//! The users that a request mentions.

use std::sync::Arc;

use ringpost_base::error::{ErrorCode, Rejection};
use ringpost_base::id::UserId;
use ringpost_chat::Mentions;

/// The users that a message or an edit mentions. A clone copies no text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MentionList(Arc<str>);

impl MentionList {
    /// Checks the number of users. One that is named twice counts once.
    ///
    /// # Errors
    /// [`ErrorCode::TooLarge`] for more than 50.
    pub fn new(users: &[UserId]) -> Result<Self, Rejection> {
        let users: indexmap::IndexSet<_> = users.iter().map(UserId::as_str).collect();
        if users.len() > Mentions::USERS_MAX {
            let message = format!(
                "a message may mention at most {} users",
                Mentions::USERS_MAX
            );
            return Err(Rejection::new(ErrorCode::TooLarge, message));
        }
        Ok(Self(Vec::from_iter(users).join("\n").into()))
    }

    /// Returns the users, as a message carries them.
    pub fn view(&self) -> Mentions<'_> {
        Mentions(&self.0)
    }
}

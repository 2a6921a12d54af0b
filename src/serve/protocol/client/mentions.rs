//! The validated `mentions` list of a request.

use std::sync::Arc;

use ringpost_chat::Mentions;
use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_common::id::UserId;

/// The users that a message or an edit mentions. Cloning is cheap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MentionList(Arc<str>);

impl MentionList {
    /// Creates a list, ignoring duplicates.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::TooLarge`] if there are more than 50 distinct users.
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

    /// Returns the list in the borrowed form that a message's metadata uses.
    pub fn view(&self) -> Mentions<'_> {
        Mentions(&self.0)
    }
}

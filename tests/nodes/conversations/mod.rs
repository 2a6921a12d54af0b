//! Conversations: members, unread counts, and messages that change.

mod calls;
mod changes;
mod lasting;
mod sessions;

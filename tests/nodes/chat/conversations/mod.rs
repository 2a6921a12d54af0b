//! Conversations: members, unread counts, message changes, data, preferences and reactions.

mod alerts;
pub mod around;
mod calls;
mod changes;
mod chat;
mod data;
mod lasting;
mod library;
mod reactions;
mod room_list;
mod sessions;

//! Conversations: members, unread counts, messages that change, data, settings and reactions.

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

//! Conversations: members, unread counts, message changes, data, preferences and reactions.

mod alerts;
pub mod around;
mod changes;
mod chat;
mod data;
mod durability;
mod library;
mod membership;
mod passive;
mod reactions;
mod room_list;
mod sessions;

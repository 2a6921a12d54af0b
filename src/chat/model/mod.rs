//! The chat data model: messages, streams, rows, events and the operations on them.
//!
//! Nothing here depends on the state of a whole partition.

pub mod budget;
pub mod data;
pub mod entry;
pub mod feed_event;
pub mod limits;
pub mod lookup;
pub mod member;
pub mod message;
pub mod meta;
pub mod number_set;
pub mod open_body;
pub mod operation;
pub mod part;
pub mod preview;
pub mod reactions;
pub mod resume;
pub mod revision;
pub mod row;
pub mod stream;
pub mod table;
pub mod tally;
pub mod timeline;
pub mod version;

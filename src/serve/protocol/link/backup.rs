//! The RPC that reads many of the archive's streams for a backup.

use ringpost_chat::{Cursor, Part};
use ringpost_common::id::StreamKey;
use ringpost_common::rpc::{Rpc, invalid};
use serde::{Deserialize, Deserializer, Serialize};

/// Maximum number of cursors in a [`SaveStreams`].
pub const SAVED_STREAMS_MAX: usize = 1024;

/// A value that an RPC carries in its protobuf form.
#[derive(Debug, Clone)]
pub struct Encoded<T>(pub T);

/// Like [`Request::Save`](super::Request::Save), for cursors in several archived streams that the
/// receiver owns. Replies with the part at each, or `None` where that request must be used instead.
/// A node of 0.6.0 does not know this one.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SaveStreams(#[serde(deserialize_with = "archived_cursors")] pub Vec<Encoded<Cursor>>);

impl Rpc for SaveStreams {
    const NAME: &'static str = "save_streams";
    type Reply = Vec<Option<Encoded<Part>>>;

    fn stream(&self) -> Option<StreamKey> {
        None
    }
}

fn archived_cursors<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Encoded<Cursor>>, D::Error> {
    let cursors = Vec::<Encoded<Cursor>>::deserialize(from)?;
    let are_archived = cursors.iter().all(|it| it.0.archived_stream().is_some());
    let is_valid = are_archived && cursors.len() <= SAVED_STREAMS_MAX;
    is_valid
        .then_some(cursors)
        .ok_or_else(|| invalid("cursors"))
}

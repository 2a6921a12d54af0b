//! Tells a client which of its rooms have changed, without sending it the others.
//!
//! A room's *tag* is a hash of everything that a list shows about it. The client sorts the tags that
//! it knows into buckets, and sends the sum of each. The node does the same with the current tags,
//! and returns those of the buckets whose sums differ.
//!
//! Unlike "changed since", this depends on no clock and no stored state. It therefore also finds
//! removals, imports and lost writes, and works on whichever node the client reconnects to.

use ringpost_chat::features::members::LIST_BYTES;
use ringpost_chat::features::summary::Summary;
use ringpost_common::id::RoomName;
use ringpost_protocol::client::conversation::{Difference, TAG_MODULUS};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Returns a room's tag. It leaves out the epochs, which a deploy changes in every room.
pub fn tag(room: &RoomName, summary: &Summary, shows_last: bool) -> u64 {
    let recency = summary.recency.filter(|_| shows_last).unwrap_or_default();
    let fields = [
        summary.permissions as u64,
        summary.prefs.alerts as u64,
        summary.data_digest,
        summary.data_bytes.into(),
        summary.unread,
        summary.mentions,
        summary.read.offset,
        summary.top.offset,
        summary.since.0,
        recency.version.0,
        if shows_last {
            summary.last_bytes.into()
        } else {
            0
        },
    ];
    let bytes = fields.map(u64::to_le_bytes);
    xxh3_64_with_seed(bytes.as_flattened(), xxh3_64(room.as_str().as_bytes())) % TAG_MODULUS
}

/// Compares the current tags with a client's `sums`, of which there must be at least one. Returns
/// `None` if the difference does not fit in a reply.
pub fn compare<'a>(
    tags: impl Iterator<Item = (&'a RoomName, u64)> + Clone,
    sums: &[u64],
) -> Option<Difference> {
    let bucket = |tag: u64| usize::try_from(tag % sums.len() as u64).expect("less than a length");
    let mut current = vec![0; sums.len()];
    for (_, tag) in tags.clone() {
        current[bucket(tag)] = (current[bucket(tag)] + tag) % TAG_MODULUS;
    }
    let differs = |bucket: usize| current[bucket] != sums[bucket];
    let tags = tags.filter(|(_, tag)| differs(bucket(*tag)));
    let difference = Difference {
        buckets: (0..sums.len()).filter(|index| differs(*index)).collect(),
        tags: tags.map(|(room, tag)| (room.clone(), tag)).collect(),
    };
    (difference.size() <= LIST_BYTES).then_some(difference)
}

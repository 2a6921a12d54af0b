//! Tracks how long an owner's conversations have been idle.

use std::collections::BTreeMap;

use ringpost_common::id::StreamKey;
use ringpost_replication::{Millis, Offset};

/// What an owner has observed about one active conversation.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Idle {
    /// When the room was last used, or when this owner first saw it.
    pub since_ms: Millis,
    /// The room's last change as of then.
    pub last_change: Offset,
    /// Whether a restore, or a member with too many active rooms, has asked for its passivation.
    pub is_wanted: bool,
}

/// One entry per active conversation of a partition. Each sweep rebuilds it.
///
/// Writes are not recorded here, which keeps this off the send path. A sweep detects them by
/// comparing [`Idle::last_change`].
pub(crate) type RoomUse = BTreeMap<StreamKey, Idle>;

//! Who reads what: the readers of streams, the listeners of rooms, and subscriptions to presence.

pub(crate) mod directory;
pub(crate) mod quotas;
pub(crate) mod repeats;
pub(crate) mod rooms;
pub(crate) mod roster;
pub(crate) mod watch;

//! The data that operators use to debug a user or room, and the bounded buffers that hold it.
//!
//! The user or room being inspected is called the *subject*. See `docs/reference/http-api.md` for
//! the endpoints built on this module.
//!
//! - `activity` defines the record of a single message or session event.
//! - `recent` retains the latest rejections and session closes. It is always on.
//! - `tail` collects all activity for a subject, but only while an operator is watching.
//! - `report` defines the queries that one node sends to the others, and their responses.

mod activity;
mod recent;
mod report;
mod tail;

pub use self::activity::{Activity, ActivityKind, Observation, truncate};
pub use self::recent::{RecentActivity, keep_latest};
pub use self::report::{
    ClientDetails, ClientInfo, Inspection, RoomRange, RoomRanking, RoomState, RoomSummary,
    RoomsInRange, SessionDetails, SubjectReport,
};
pub use self::tail::{TAILS_MAX, TailBatch, TailCursor, TailRequest, Tails};

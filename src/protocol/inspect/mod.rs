//! What operators can find out about a user or a room, and the bounded memory that it takes.
//!
//! | file | subject |
//! | --- | --- |
//! | `activity` | one thing that has happened to a message or a session |
//! | `recent` | the last refusals and closes, which a node always keeps |
//! | `tail` | all activity of a user or room, which a node keeps only while somebody asks for it |
//! | `report` | the questions of one node to the others, and their answers |

mod activity;
mod recent;
mod report;
mod tail;

pub use self::activity::{Activity, ActivityKind, Observation, cut};
pub use self::recent::{RecentActivity, keep_latest};
pub use self::report::Inspection;
pub use self::report::{
    ClientInfo, RoomRanking, RoomState, RoomSummary, SessionDetails, SubjectReport,
};
pub use self::tail::TailRequest;
pub use self::tail::{TAILS_MAX, TailBatch, TailCursor, Tails};

//! Requests from partition owners to the archive. A separate task queries the database, so no lock
//! is held while they run.

use ringpost_chat::ListQuery;
use ringpost_chat::features::import::Portion;
use ringpost_chat::{ArchivePage, Coverage, Cursor, Lookup, ReadMark, RestorePart};
use ringpost_common::id::RoomName;
use ringpost_common::id::UserId;
use ringpost_messaging::limits::cpu::CpuCounter;
use ringpost_messaging::subsystem::Response;

use super::continuation::Continuation;

/// Capacity of the archive request queue. When it is full, pages are served from memory alone, and
/// changes to archived messages wait.
pub(super) const REQUESTS_MAX: usize = 1024;

/// A request from a partition owner to the archive.
#[derive(Debug)]
pub enum ArchiveRequest {
    /// Completes a history page with archived messages.
    Page {
        /// The page, prefilled with the messages that the stream holds in memory.
        page: Box<ArchivePage>,
        /// How much of the page those messages cover.
        coverage: Coverage,
        /// The requesting user, for fair scheduling. `None` for a backend request.
        user: Option<UserId>,
        /// Must be [resumed](super::Router::resume) with the completed page.
        reply_to: Continuation,
    },
    /// Looks up the message that a change targets. The result goes to
    /// [`Router::complete_lookup`](super::Router::complete_lookup).
    Lookup(Box<Lookup>),
    /// Lists a user's passive rooms. `reply_to` must be resumed with the reply to
    /// [`ListUserRooms`](ringpost_chat::features::passive_list::ListUserRooms).
    List {
        query: Box<ListQuery>,
        reply_to: Continuation,
    },
    /// Corrects a member's unread count. `reply_to` must be resumed with `response` in any case.
    CountRead {
        read: ReadMark,
        response: Response,
        reply_to: Continuation,
    },
    /// Reads the part of a backup at a [`Bookmark::Archived`](ringpost_chat::Bookmark::Archived).
    /// `reply_to` must be resumed with it.
    Save {
        cursor: Box<Cursor>,
        reply_to: Continuation,
    },
    /// Serves [`SaveStreams`](ringpost_protocol::link::SaveStreams).
    SaveStreams {
        cursors: Vec<Cursor>,
        reply_to: Continuation,
    },
    /// Compares a part with the archive, and passes it to [`restore`](super::ArchivePort::restore).
    Restore {
        part: RestorePart,
        reply_to: Continuation,
    },
    /// Imports rooms. `reply_to` must be resumed with the reply to
    /// [`ImportRooms`](ringpost_chat::features::import::ImportRooms).
    Import {
        portions: Vec<Portion>,
        /// Whether to write nothing.
        is_check: bool,
        reply_to: Continuation,
    },
    /// Makes a room active. It must end with
    /// [`end_activation`](super::ArchivePort::end_activation).
    Activate {
        room: RoomName,
        /// It ends with `NoMember` instead if this user is not a member.
        member: Option<UserId>,
        /// Who pays for the load.
        account: Option<CpuCounter>,
    },
    /// Serves [`GiveUpRooms`](ringpost_protocol::link::GiveUpRooms).
    GiveUp(Continuation),
}

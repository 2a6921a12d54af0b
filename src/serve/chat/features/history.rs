//! Reads the committed messages of a stream: where a reader resumes, what it receives next, and
//! pages of history.

use std::ops::Deref;

use ringpost_common::error::Outcome;
use ringpost_common::id::{StreamKey, UserId};
use ringpost_common::rpc::{bounded_list, invalid, safe_integer};
use ringpost_replication::{Offset, Position};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::context::Context;
use crate::model::{Entry, Message, MessageName, Resume, Resumed, Stream, Version};
use crate::state::Replica;
use crate::transaction::Residency;
use crate::transaction::View;

/// Who is reading a stream. The default is an unspecified user who can see all messages.
#[derive(Debug, Clone, Copy, Default)]
pub struct Viewer<'a> {
    /// Messages with a lower version are hidden, and so are their changes.
    pub visible_from: Version,
    /// The user, whose own reactions are always listed, no matter how many others precede them.
    pub user: Option<&'a UserId>,
}

/// A stream that this node serves, as one viewer sees it.
#[derive(Debug, Clone, Copy)]
pub struct Served<'a> {
    pub view: View<'a>,
    /// `None` if the stream has no messages.
    pub stream: Option<&'a Stream>,
    pub viewer: Viewer<'a>,
}

impl<'a> Deref for Served<'a> {
    type Target = View<'a>;

    fn deref(&self) -> &View<'a> {
        &self.view
    }
}

impl<'a> Served<'a> {
    pub(crate) fn new(view: View<'a>, key: &StreamKey) -> Self {
        Self {
            view,
            stream: view.replica.stream(key),
            viewer: Viewer::default(),
        }
    }

    /// Opens a stream for reading.
    pub fn open(view: View<'a>, key: &StreamKey) -> Result<Self, Outcome> {
        (!view.owner.is_new)
            .then(|| Self::new(view, key))
            .ok_or(Outcome::Busy)
    }

    /// Returns the last committed message with this name.
    pub fn named(&self, name: &MessageName) -> Option<&Entry> {
        let named = self.stream?.named(name.sender(), name.id());
        named
            .filter(|entry| entry.offset <= self.committed)
            .max_by_key(|entry| entry.offset)
    }

    /// Returns whether a position is in the current epoch and past the commit offset.
    pub fn is_ahead(&self, at: Position) -> bool {
        let last = self.position(self.committed);
        let is_current_epoch = at.epoch == last.epoch || at == Position::in_any_epoch(at.offset);
        is_current_epoch && at.offset > last.offset
    }

    /// Returns the offset of the last committed operation that added, changed or dropped one of the
    /// stream's messages. For an empty stream, returns the partition's commit offset.
    pub fn top(&self) -> Offset {
        let last = self.stream.and_then(|stream| {
            let last = stream
                .after(0)
                .rfind(|entry| entry.offset <= self.committed)?;
            let changed = stream.last_change(self.committed);
            Some(last.offset.max(changed).max(stream.low_watermark))
        });
        last.map_or(self.committed, |last| last.min(self.committed))
    }
}

/// Returns how many of the messages with these `sizes` fit on a page, and their total size.
///
/// The first one is included regardless of size, or a reader could never get past it.
pub fn fitting(
    sizes: impl Iterator<Item = usize>,
    count: usize,
    bytes_max: usize,
) -> (usize, usize) {
    let mut taken = 0;
    let mut bytes = 0;
    for size in sizes.take(count) {
        (taken, bytes) = (taken + 1, bytes + size);
        if bytes >= bytes_max {
            break;
        }
    }
    (taken, bytes)
}

/// A page of a stream's messages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct StreamHistory {
    /// The requested position in the current history.
    pub position: Position,
    /// Whether no message after the position is missing. When paging backward, whether the position
    /// is known.
    pub recovered: bool,
    /// The messages and their offsets, oldest first. When paging forward, this includes changes.
    #[serde(deserialize_with = "bounded_list")]
    pub messages: Vec<(Offset, Message)>,
    /// The position from which to continue.
    pub upto: Position,
    /// The lowest offset after which the stream has nothing, in the epoch of `upto`.
    #[serde(deserialize_with = "safe_integer")]
    pub top: Offset,
    /// When paging backward, whether the page starts with the first message only because the
    /// conversation has dropped earlier ones.
    pub is_truncated: bool,
}

// `remote = "Self"` derives inherent methods, which these impls wrap to validate across fields.
impl Serialize for StreamHistory {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Self::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for StreamHistory {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let page = Self::deserialize(deserializer)?;
        let offsets = page.messages.iter().map(|(offset, _)| *offset);
        let with_bounds = [0].into_iter().chain(offsets).chain([page.upto.offset + 1]);
        let is_valid = with_bounds.is_sorted_by(|one, next| one < next);
        is_valid
            .then_some(page)
            .ok_or_else(|| invalid("order of messages"))
    }
}

impl StreamHistory {
    /// Returns an empty page for a reader that skips all existing messages. The reader continues
    /// from `known` if that is later.
    #[must_use]
    pub fn skipped(self, known: Position) -> Self {
        let mut end = self.upto;
        end.offset = end.offset.max(self.top);
        if known.epoch == end.epoch {
            end = end.max(known);
        }
        Self {
            position: end,
            upto: end,
            messages: Vec::new(),
            ..self
        }
    }
}

/// Returns about `bytes_max` bytes of a reader's next messages and changes, and the offset through
/// which the reader then has everything. The page is truncated only if it reaches `bytes_max`.
/// `taken` is called with each item's entry.
///
/// A reader receives a message with its current text, and again at the offset of its last change.
/// After a truncated page, it may therefore have text from beyond its position, which an append
/// would duplicate. To prevent that, it receives appends only for text that it got after
/// `exact_after`, and the caller must ensure that no page has been truncated since. Pass `None` for
/// a reader that is not live, which receives neither appends nor individual reactions.
pub fn next_messages(
    served: &Served<'_>,
    cursor: Offset,
    exact_after: Option<Offset>,
    bytes_max: usize,
    mut taken: impl FnMut(&Entry),
) -> (Vec<(Offset, Message)>, Offset) {
    let mut messages = Vec::new();
    let mut bytes = 0;
    let stream = served.stream.into_iter();
    let events = stream.flat_map(|stream| {
        // A loaded message may be visible although the stored ones before it are not.
        let hidden = stream.hidden_through(served.viewer.visible_from);
        let hidden = stream
            .loaded
            .first()
            .map_or(hidden, |first| hidden.min(first.offset));
        stream.events_after(cursor.max(hidden))
    });
    for (offset, entry) in events.take_while(|(offset, _)| *offset <= served.committed) {
        if entry.version < served.viewer.visible_from {
            continue;
        }
        if bytes >= bytes_max {
            let last = messages.last().map_or(cursor, |(offset, _)| *offset);
            return (messages, last);
        }
        let reader = served.viewer.user;
        if let Some(message) =
            entry.for_reader(offset, cursor, served.committed, exact_after, reader)
        {
            taken(entry);
            bytes += message.size();
            messages.push((offset, message));
        }
    }
    (messages, cursor.max(served.committed))
}

/// Returns the offset from which a reader starts. See [`resume`].
///
/// # Errors
///
/// Returns [`Outcome::Busy`] if the owner cannot tell yet.
pub fn subscribe(
    ctx: &Context<'_>,
    view: View<'_>,
    key: &StreamKey,
    from: Resume,
    is_reader: bool,
) -> Result<Resumed, Outcome> {
    let history = view.replica.history();
    let from = from
        .position()
        .map_or(from, |at| Resume::After(view.resolve(key, at)));
    let is_ahead = |at| history.is_ahead(at, view.committed, view.status.is_fresh);
    match view.residency(ctx, key) {
        Residency::Active => {}
        Residency::Passive(_) if is_reader && may_stay_subscribed(ctx, view, key, from) => {}
        Residency::Activating => return Err(Outcome::Busy),
        Residency::Passive(_) | Residency::Unsynced => return Err(Outcome::Unreachable),
    }
    if ctx.is_cut_off || view.is_removing(key) || from.position().is_some_and(is_ahead) {
        return Err(ctx.rejection(ctx.partition(key)));
    }
    Ok(resume(view.replica, key, from, view.committed, is_reader))
}

/// Returns whether a room is passive, and has nothing to deliver to a reader that resumes `from` a
/// position. Such a reader needs no activation.
pub fn may_stay_subscribed(
    ctx: &Context<'_>,
    view: View<'_>,
    key: &StreamKey,
    from: Resume,
) -> bool {
    let history = view.replica.history();
    let is_current = |top| {
        from.position().is_some_and(|at| {
            at.offset >= top && history.contains(at) && !history.has_loss_after(at)
        })
    };
    matches!(view.residency(ctx, key), Residency::Passive(top) if is_current(top))
}

/// Returns the offset from which a client resumes. A client with an unknown position receives all
/// stored messages. `is_reader` means that the client has stayed subscribed since its position.
pub fn resume(
    replica: &Replica,
    key: &StreamKey,
    from: Resume,
    committed: Offset,
    is_reader: bool,
) -> Resumed {
    let stream = replica.stream(key);
    let history = replica.history();
    let (after, recovered) = match from {
        Resume::Now => (committed, None),
        Resume::Unread => (stream.map_or(0, |stream| stream.read), None),
        Resume::After(position) if history.contains(position) => {
            // The default low watermark rises whenever any stream in the partition expires. It must
            // not indicate a gap to a client that reads a new room from the start, or that has
            // stayed subscribed.
            let low_watermark = if is_reader || position == Position::START {
                replica.streams().last_dropped(key)
            } else {
                replica.streams().low_watermark(key)
            };
            // `Position::START` is valid in every cluster, including the source of a backup. A
            // restored stream may lack messages from both before and after the backup.
            let is_restored = || replica.streams().messages(key).any(Entry::is_restored);
            let has_gap = low_watermark > position.offset
                || history.has_loss_after(position)
                || (position == Position::START && !is_reader && is_restored());
            (position.offset, Some(!has_gap))
        }
        Resume::After(_) | Resume::Unknown => (0, Some(false)),
    };
    // Advance to just before the next message or change that the client lacks, so that its position
    // stays valid for longer.
    let next = stream.and_then(|stream| stream.events_after(after).next());
    Resumed {
        cursor: next.map_or(committed, |(next, _)| committed.min(next - 1)),
        recovered,
    }
}

/// Returns about `bytes_max` bytes of the messages and changes after a position, and at least one
/// if there are any. Appends are not included.
pub fn after(
    ctx: &Context<'_>,
    view: View<'_>,
    key: &StreamKey,
    resume: Resume,
    bytes_max: usize,
    viewer: Viewer<'_>,
) -> Result<StreamHistory, Outcome> {
    let resumed = subscribe(ctx, view, key, resume, false)?;
    let served = Served::open(view, key)?;
    let served = Served { viewer, ..served };
    let (messages, cursor) = next_messages(&served, resumed.cursor, None, bytes_max, |_| ());
    Ok(StreamHistory {
        position: served.position(resumed.cursor),
        recovered: resumed.recovered.unwrap_or(true),
        upto: served.position(cursor),
        top: served.top(),
        is_truncated: false,
        messages,
    })
}

/// Returns up to `count` messages, and about `bytes_max` bytes, that precede a position. If the
/// position is unknown, returns the newest messages. The resulting position has offset 0 if there
/// are no older messages.
pub fn latest(
    view: View<'_>,
    key: &StreamKey,
    before: Option<Position>,
    count: usize,
    bytes_max: usize,
    viewer: Viewer<'_>,
) -> Result<StreamHistory, Outcome> {
    let served = Served::open(view, key)?;
    let wanted = before.map(|at| served.replica.history().with_epoch(at));
    let before = wanted.filter(|at| served.is_ahead(*at) || served.replica.history().contains(*at));
    let end = before.map_or(served.committed, |at| at.offset.saturating_sub(1));
    let end = end.min(served.committed);
    let stream = served.stream.into_iter();
    let mut older = stream
        .flat_map(|stream| stream.visible(viewer.visible_from, end))
        .rev();
    let mut messages = Vec::new();
    let mut bytes = 0;
    let next = older.find(|entry| {
        let is_full = messages.len() >= count || bytes >= bytes_max;
        if !is_full {
            let message = entry.shown(served.committed, viewer.user);
            bytes += message.size();
            messages.push((entry.offset, message));
        }
        is_full
    });
    messages.reverse();
    let tally = view.replica.rows().tally(key);
    let dropped = tally.map_or_default(|tally| tally.newest_dropped);
    let has_dropped = dropped > Version::default() && dropped >= viewer.visible_from;
    Ok(StreamHistory {
        position: next.map_or(Position::START, |entry| served.position(entry.offset)),
        recovered: before == wanted,
        messages,
        upto: served.position(end),
        top: served.top(),
        is_truncated: has_dropped && next.is_none(),
    })
}

/// Like [`latest`], but centers the page on the last message with this name.
///
/// # Errors
///
/// Returns [`Outcome::NotFound`] if no such message is visible to the viewer.
pub fn around(
    view: View<'_>,
    key: &StreamKey,
    name: &MessageName,
    count: usize,
    bytes_max: usize,
    viewer: Viewer<'_>,
) -> Result<StreamHistory, Outcome> {
    let served = Served::open(view, key)?;
    let is_visible = |version| version >= viewer.visible_from;
    let target = served.named(name).filter(|entry| is_visible(entry.version));
    let (stream, target) = served.stream.zip(target).ok_or(Outcome::NotFound)?;
    let later = || {
        stream
            .after(target.offset)
            .take_while(|entry| entry.offset <= served.committed)
            .filter(|entry| is_visible(entry.version))
    };
    let sizes = later().map(|entry| entry.shown(served.committed, viewer.user).size());
    let (taken, bytes) = fitting(sizes, count / 2, bytes_max / 2);
    // The page is filled from its end, and must reach the target.
    let bytes_max = bytes_max.max(bytes + 1);
    let before = later().nth(taken).map(|next| served.position(next.offset));
    latest(view, key, before, count, bytes_max, viewer)
}

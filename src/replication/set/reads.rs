//! The read path: resolves the offset at which a reader resumes, and builds history pages.

use ringpost_base::config::millis;
use ringpost_base::error::Outcome;
use ringpost_base::id::StreamKey;
use ringpost_chat::{
    MessageName, Position, Resume, Resumed, Served, StreamHistory, Viewer, later_half,
    next_messages,
};

use super::{PartitionSet, rejection};
use crate::context::Context;
use crate::machine::Partition;

impl<T> PartitionSet<T> {
    /// Returns the offset from which a reader of this stream starts; see
    /// [`ringpost_chat::PartitionLog::resume`].
    pub fn subscribe(
        &self,
        ctx: &Context<'_>,
        key: &StreamKey,
        resume: Resume,
        is_reader: bool,
    ) -> Result<Resumed, Outcome> {
        let partition = ctx.partition(key);
        let resumed = self
            .of(partition)
            .subscribe(millis(ctx.now), key, resume, is_reader);
        let resumed = resumed.filter(|_| !ctx.is_cut_off);
        resumed.ok_or_else(|| rejection(ctx, partition))
    }

    /// See [`crate::Partition::refresh`].
    pub fn refresh(&mut self, ctx: &Context<'_>, key: &StreamKey) {
        self.change(ctx, ctx.partition(key), Partition::refresh);
    }

    /// Tells `waiter` one outcome: [`Outcome::Done`] if what this node serves of a stream is up to
    /// date, and else why it cannot tell; see [`Partition::confirm`].
    pub fn confirm(&mut self, ctx: &Context<'_>, key: &StreamKey, waiter: T) {
        let partition = ctx.partition(key);
        self.change(ctx, partition, |machine, step| {
            if machine.served().is_some() && ctx.has_majority {
                machine.confirm(step, waiter);
            } else {
                machine.wait(step, waiter, vec![(0, rejection(ctx, partition))]);
            }
        });
    }

    /// Returns the messages and changes after a position, without appends: about `bytes_max` bytes,
    /// and at least one if there is any.
    pub fn history(
        &self,
        ctx: &Context<'_>,
        key: &StreamKey,
        resume: Resume,
        bytes_max: usize,
        viewer: Viewer<'_>,
    ) -> Result<StreamHistory, Outcome> {
        let resumed = self.subscribe(ctx, key, resume, false)?;
        let served = self.served(ctx, key).ok_or(Outcome::Busy)?;
        let served = Served { viewer, ..served };
        let (messages, cursor) = next_messages(&served, resumed.cursor, None, bytes_max, |_| ());
        Ok(StreamHistory {
            position: served.position(resumed.cursor),
            recovered: resumed.recovered.unwrap_or(true),
            upto: served.position(cursor),
            top: served.top(),
            messages,
        })
    }

    /// Returns the last messages before a position, or of all if the position is unknown: at most
    /// `count`, and about `bytes_max` bytes. The offset of the result's position is 0 if there are
    /// no older messages.
    pub fn latest(
        &self,
        ctx: &Context<'_>,
        key: &StreamKey,
        before: Option<Position>,
        count: usize,
        bytes_max: usize,
        viewer: Viewer<'_>,
    ) -> Result<StreamHistory, Outcome> {
        let served = self.served_or_rejection(ctx, key)?;
        let wanted = before.map(|at| served.replica.with_epoch(at));
        let before =
            wanted.filter(|at| served.is_ahead(*at) || served.replica.history().contains(*at));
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
        Ok(StreamHistory {
            position: next.map_or(Position::START, |entry| served.position(entry.offset)),
            recovered: before == wanted,
            messages,
            upto: served.position(end),
            top: served.top(),
        })
    }

    /// Like [`Self::latest`], for the page around the last message with this name.
    ///
    /// # Errors
    /// [`Outcome::NotFound`] if the viewer cannot see such a message.
    pub fn around(
        &self,
        ctx: &Context<'_>,
        key: &StreamKey,
        name: &MessageName,
        count: usize,
        bytes_max: usize,
        viewer: Viewer<'_>,
    ) -> Result<StreamHistory, Outcome> {
        let served = self.served_or_rejection(ctx, key)?;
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
        let (taken, bytes_max) = later_half(sizes, count, bytes_max);
        let before = later().nth(taken).map(|next| served.position(next.offset));
        self.latest(ctx, key, before, count, bytes_max, viewer)
    }

    /// Like [`Self::served`], but returns the outcome for the request if this node does not serve
    /// the stream.
    pub fn served_or_rejection(
        &self,
        ctx: &Context<'_>,
        key: &StreamKey,
    ) -> Result<Served<'_>, Outcome> {
        self.served(ctx, key)
            .ok_or_else(|| rejection(ctx, ctx.partition(key)))
    }

    /// Returns a stream that this node serves, or `None` while its readers have to subscribe again.
    pub fn served(&self, ctx: &Context<'_>, key: &StreamKey) -> Option<Served<'_>> {
        let partition = ctx.partition(key);
        let (replica, committed) = self.of(partition).served()?;
        let is_open = !self.opened.contains(&partition);
        is_open.then(|| Served {
            replica,
            stream: replica.stream(key),
            amendments: replica.amendments(key),
            committed,
            viewer: Viewer::default(),
        })
    }
}

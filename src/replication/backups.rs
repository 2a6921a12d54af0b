//! Caches stream listings between the requests of a running backup.
//!
//! A listing records the streams that a backup has yet to visit in one partition. It is only a
//! cache: if a listing is evicted, the owner lists the streams again.

use std::collections::VecDeque;

use ringpost_base::config::millis;
use ringpost_base::error::Outcome;
use ringpost_chat::{ClockReading, Cursor, Listing, Millis, Offset, Part, PartitionLog};
use ringpost_cluster::ring::PartitionId;

use super::context::Context;

/// Maximum number of listings in a shard. One more replaces the oldest.
const LISTINGS_MAX: usize = 4;
/// Time after which a backup that does not ask for its next part is taken to have ended.
const IDLE_MS: Millis = 30_000;

/// The listing of one backup in one partition.
#[derive(Debug)]
struct CachedListing {
    backup: u64,
    partition: PartitionId,
    used: Millis,
    listing: Listing,
}

/// The listings of the backups that are within a partition of one shard, the least recently used
/// first.
#[derive(Debug, Default)]
pub(super) struct Listings(VecDeque<CachedListing>);

impl Listings {
    /// Returns the part of a replica at a cursor.
    ///
    /// # Errors
    /// [`Outcome::Busy`] if the next entry is not committed.
    pub fn read(
        &mut self,
        ctx: &Context<'_>,
        replica: &PartitionLog,
        committed: Offset,
        cursor: &Cursor,
    ) -> Result<Part, Outcome> {
        let monotonic_ms = millis(ctx.now);
        let unix_ms = ctx.unix_ms();
        let mut listing = self.take(cursor);
        let now = ClockReading {
            monotonic_ms,
            unix_ms,
        };
        let (streams, next) = replica.save(now, committed, cursor.place.clone(), &mut listing);
        let next = next.map(|place| Cursor { place, ..*cursor });
        if let Some(next) = &next {
            if next == cursor {
                return Err(Outcome::Busy);
            }
            self.keep(monotonic_ms, next, listing);
        }
        Ok(Part {
            streams,
            next,
            may_lack: false,
        })
    }

    /// Removes and returns the listing for a cursor, or an empty one. Backups do not share
    /// listings, because an older listing would lack the streams that were created since.
    fn take(&mut self, cursor: &Cursor) -> Listing {
        let fits = |cached: &CachedListing| {
            (cached.backup, cached.partition) == (cursor.backup, cursor.partition)
        };
        let cached = self
            .0
            .iter()
            .position(fits)
            .and_then(|at| self.0.remove(at));
        cached.map(|cached| cached.listing).unwrap_or_default()
    }

    /// Keeps a listing for the next part.
    fn keep(&mut self, now: Millis, next: &Cursor, listing: Listing) {
        if self.0.len() >= LISTINGS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(CachedListing {
            backup: next.backup,
            partition: next.partition,
            used: now,
            listing,
        });
    }

    /// Forgets the listings of backups that have ended.
    pub fn expire(&mut self, now: Millis) {
        self.0.retain(|cached| now < cached.used + IDLE_MS);
    }
}

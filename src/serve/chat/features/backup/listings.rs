//! Caches stream listings between the requests of a running backup.
//!
//! A listing records the streams that a backup has yet to visit in one partition. It is only a
//! cache: if a listing is evicted, the owner lists the streams again.

use std::collections::VecDeque;

use ringpost_cluster::ring::PartitionId;
use ringpost_common::error::Outcome;
use ringpost_replication::{Millis, Offset};

use crate::context::Context;
use crate::features::backup;
use crate::features::backup::{ClockReading, Cursor, Listing, Part};
use crate::state::Replica;

/// Maximum number of listings per shard. Beyond it, the least recently used one is evicted.
const LISTINGS_MAX: usize = 4;
/// Time without a request after which a backup is assumed to have ended.
const IDLE_MS: Millis = 30_000;

#[derive(Debug)]
struct CachedListing {
    backup: u64,
    partition: PartitionId,
    used: Millis,
    listing: Listing,
}

/// A shard's cached listings, least recently used first.
#[derive(Debug, Default)]
pub(crate) struct Listings(VecDeque<CachedListing>);

impl Listings {
    /// Returns the part of a replica at a cursor.
    ///
    /// # Errors
    ///
    /// Returns [`Outcome::Busy`] if the next row is not committed yet.
    pub fn read(
        &mut self,
        ctx: &Context<'_>,
        replica: &Replica,
        committed: Offset,
        cursor: &Cursor,
    ) -> Result<Part, Outcome> {
        let monotonic_ms = ctx.now_ms();
        let unix_ms = ctx.unix_ms();
        let mut listing = self.take(cursor);
        let now = ClockReading {
            monotonic_ms,
            unix_ms,
        };
        let (streams, next) =
            backup::save(replica, now, committed, cursor.place.clone(), &mut listing);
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

    /// Takes the listing for a cursor, or an empty one. Backups do not share listings, because an
    /// older one would lack newly created streams.
    fn take(&mut self, cursor: &Cursor) -> Listing {
        let fits = |cached: &CachedListing| {
            (cached.backup, cached.partition) == (cursor.backup, cursor.partition)
        };
        let cached = self
            .0
            .iter()
            .position(fits)
            .and_then(|at| self.0.remove(at));
        cached.map_or_default(|cached| cached.listing)
    }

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

    /// Discards the listings of backups that have ended.
    pub fn expire(&mut self, now: Millis) {
        self.0.retain(|cached| now < cached.used + IDLE_MS);
    }
}

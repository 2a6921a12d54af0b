//! Disk space reserved for the Raft log, so that a node can keep voting after messages or other
//! programs have filled its disk. `CockroachDB` calls this a ballast file.

use std::io::{Seek as _, SeekFrom, Write as _};
use std::path::Path;

use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};

use super::data_dir;

pub(super) const RESERVE: &str = "map.reserve";
/// A map snapshot takes about 0.5 MiB. Replacing the log needs room for a second snapshot, and the
/// log keeps growing until then.
const RESERVE_BYTES: u64 = 2 * 1024 * 1024;
/// The part of the reserve that appends may not use, so that the log can always be compacted.
const COMPACTION_BYTES: u64 = RESERVE_BYTES / 2;
/// Allowance for block rounding and file system metadata.
const SLACK_BYTES: u64 = 16 * 1024;

/// Shrinks the reserve if the disk has no room for a write of `bytes`.
///
/// It releases only as much as is needed, because the journal would consume the rest. Errors are
/// ignored, and left for the write itself to report.
pub(super) fn make_room(directory: &Path, bytes: u64, is_compaction: bool) {
    let needed = bytes + SLACK_BYTES;
    let free = data_dir::free_bytes(directory).unwrap_or(needed);
    let path = directory.join(RESERVE);
    if free < needed
        && let Ok(reserve) = path.metadata()
    {
        let remaining = reserve.len().saturating_sub(needed - free);
        if is_compaction || remaining >= COMPACTION_BYTES {
            let _ = data_dir::truncate(&path, remaining);
        }
    }
}

/// Grows the reserve to its full size, or as far as the disk allows.
pub(super) fn refill(directory: &Path) {
    let _ = data_dir::open_file(&directory.join(RESERVE)).and_then(|mut file| {
        let shortfall = RESERVE_BYTES.saturating_sub(file.seek(SeekFrom::End(0))?);
        // Use random data, because zeros would take no space on a compressing file system.
        let mut filler = vec![0; usize::try_from(shortfall).unwrap_or_default()];
        SmallRng::seed_from_u64(rand::random()).fill_bytes(&mut filler);
        file.write_all(&filler)
    });
}

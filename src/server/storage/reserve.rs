//! Disk space that is set aside for the Raft log, so that a node keeps voting when messages or
//! other programs have filled its disk. `CockroachDB` calls this a ballast file.

use std::io::{Seek as _, SeekFrom, Write as _};
use std::path::Path;

use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};

use super::data_dir;

pub(super) const RESERVE: &str = "map.reserve";
/// A snapshot of the map takes about 0.5 MiB. Replacing the log needs room for a second one, and
/// the log grows until then.
const RESERVE_BYTES: u64 = 2 * 1024 * 1024;
/// Part of the reserve that appends leave alone, so that the log can always be compacted.
const COMPACTION_BYTES: u64 = RESERVE_BYTES / 2;
/// Allowance for block rounding and file system metadata.
const SLACK_BYTES: u64 = 16 * 1024;

/// Shrinks the reserve if the disk lacks room for a write of `bytes`. It releases no more than
/// that, because the journal would take the rest. Errors are left to the write itself.
pub(super) fn make_room(directory: &Path, bytes: u64, is_compaction: bool) {
    let needed = bytes + SLACK_BYTES;
    let free = data_dir::free_bytes(directory).unwrap_or(needed);
    let path = directory.join(RESERVE);
    if free < needed
        && let Ok(reserve) = path.metadata()
    {
        let left = reserve.len().saturating_sub(needed - free);
        if is_compaction || left >= COMPACTION_BYTES {
            let _ = data_dir::cut(&path, left);
        }
    }
}

/// Grows the reserve to its full size, or as far as the disk allows.
pub(super) fn refill(directory: &Path) {
    let _ = data_dir::open_file(&directory.join(RESERVE)).and_then(|mut file| {
        let lacking = RESERVE_BYTES.saturating_sub(file.seek(SeekFrom::End(0))?);
        // Zeros would take no space on a file system that compresses.
        let mut filler = vec![0; usize::try_from(lacking).unwrap_or_default()];
        SmallRng::seed_from_u64(rand::random()).fill_bytes(&mut filler);
        file.write_all(&filler)
    });
}

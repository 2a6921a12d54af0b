//! Disk space reserved for the Raft log, so that a node can keep voting after messages or other
//! programs have filled its disk. `CockroachDB` calls this a ballast file.

use std::io::{Seek as _, SeekFrom, Write as _};
use std::path::Path;

use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};

use super::data_dir;

pub(super) const RESERVE: &str = "map.reserve";
/// Allowance for block rounding and file system metadata.
const SLACK_BYTES: u64 = 16 * 1024;

/// Returns the reserve's full size, which is at least 2 MiB. A map snapshot takes about 128 bytes
/// per partition. Replacing the log needs room for a second snapshot, and the log keeps growing
/// until then.
fn full_bytes(partitions: u32) -> u64 {
    512 * u64::from(partitions.max(4096))
}

/// Shrinks the reserve if the disk has no room for a write of `bytes`.
///
/// It releases only as much as is needed, because the journal would consume the rest. Errors are
/// ignored, and left for the write itself to report.
pub(super) fn make_room(directory: &Path, partitions: u32, bytes: u64, is_compaction: bool) {
    let needed = bytes + SLACK_BYTES;
    let free = data_dir::free_bytes(directory).unwrap_or(needed);
    let path = directory.join(RESERVE);
    if free < needed
        && let Ok(reserve) = path.metadata()
    {
        let remaining = reserve.len().saturating_sub(needed - free);
        // Appends may use only half of the reserve, so that the log can always be compacted.
        if is_compaction || remaining >= full_bytes(partitions) / 2 {
            let _ = data_dir::truncate(&path, remaining);
        }
    }
}

/// Grows the reserve to its full size, or as far as the disk allows.
pub(super) fn refill(directory: &Path, partitions: u32) {
    let _ = data_dir::open_file(&directory.join(RESERVE)).and_then(|mut file| {
        let shortfall = full_bytes(partitions).saturating_sub(file.seek(SeekFrom::End(0))?);
        // Use random data, because zeros would take no space on a compressing file system.
        let mut filler = vec![0; usize::try_from(shortfall).unwrap_or_default()];
        SmallRng::seed_from_u64(rand::random()).fill_bytes(&mut filler);
        file.write_all(&filler)
    });
}

//! Detects the process's memory limit, and derives default settings from it.

use std::fs::read_to_string;
use std::path::Path;

/// The memory to budget per connection. An idle TLS connection uses 10 KiB in the process and 4 KB
/// in the kernel, which also counts toward a container's limit. The rest covers its state and I/O
/// buffers.
const CONNECTION_BYTES: u64 = 16 * 1024;

/// Returns the tightest memory limit, in bytes, of this process's cgroup and its ancestors, or
/// `None` if there is no limit. Only cgroup v2 on Linux is supported.
pub fn limit() -> Option<u64> {
    const CGROUP_ROOT: &str = "/sys/fs/cgroup";
    let cgroups = read_to_string("/proc/self/cgroup").unwrap_or_default();
    let relative_path = cgroups.lines().find_map(|line| line.strip_prefix("0::/"));
    let cgroup = Path::new(CGROUP_ROOT).join(relative_path.unwrap_or_default());
    let limit = |group: &Path| {
        let limit = read_to_string(group.join("memory.max")).ok()?;
        limit.trim().parse().ok()
    };
    // The limit may exceed the machine's physical memory.
    let tightest: u64 = cgroup.ancestors().filter_map(limit).min()?;
    Some(physical_memory().map_or(tightest, |physical| physical.min(tightest)))
}

fn physical_memory() -> Option<u64> {
    let meminfo = read_to_string("/proc/meminfo").ok()?;
    let kib = meminfo
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:")?.strip_suffix("kB"));
    Some(kib?.trim().parse::<u64>().ok()? * 1024)
}

/// Returns the memory available to this process in bytes: its cgroup limit if it has one, or else
/// the machine's total memory.
pub fn usable() -> Option<u64> {
    limit().or_else(physical_memory)
}

/// Returns the default `--max-connections` for a memory limit of `limit` bytes, a quarter of which
/// is allotted to connections.
pub fn connections_within(limit: u64) -> u64 {
    limit / 4 / CONNECTION_BYTES
}

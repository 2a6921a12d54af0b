//! The memory that this process may use, and the settings that fit into it.

use std::fs::read_to_string;
use std::path::Path;

/// Memory of one connection, in bytes. An idle one with TLS has 10 KiB in the process and 4 KB in the kernel, which a container's
/// limit counts, too. The rest is for its rooms and for what it reads and writes.
const CONNECTION_BYTES: u64 = 16 * 1024;

/// Returns the least memory limit of this process's control groups, in bytes, if it has one. It knows version 2 on Linux.
pub fn limit() -> Option<u64> {
    const GROUPS: &str = "/sys/fs/cgroup";
    let own = read_to_string("/proc/self/cgroup").unwrap_or_default();
    let own = own.lines().find_map(|line| line.strip_prefix("0::/"));
    let own = Path::new(GROUPS).join(own.unwrap_or_default());
    let limit = |group: &Path| {
        let limit = read_to_string(group.join("memory.max")).ok()?;
        limit.trim().parse().ok()
    };
    // A limit may be higher than what the machine has.
    let least: u64 = own.ancestors().filter_map(limit).min()?;
    Some(of_machine().map_or(least, |machine| machine.min(least)))
}

fn of_machine() -> Option<u64> {
    let machine = read_to_string("/proc/meminfo").ok()?;
    let kib = machine
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:")?.strip_suffix("kB"));
    Some(kib?.trim().parse::<u64>().ok()? * 1024)
}

/// Returns the bytes that this process may use: its limit, or all of the machine.
pub(super) fn usable() -> Option<u64> {
    limit().or_else(of_machine)
}

/// Returns the defaults that follow a memory limit of so many bytes, by the keys of their settings. Stored data gets half of it,
/// and connections a quarter. The last quarter is for messages on their way, and for the copies that a node takes over.
pub fn defaults_within(limit: u64) -> [(&'static str, u64); 2] {
    [
        ("max_node_inbox_bytes", limit / 2),
        ("max_connections", limit / 4 / CONNECTION_BYTES),
    ]
}

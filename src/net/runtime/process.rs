//! Reads the process's own resource usage, for the standard Prometheus metrics.

use std::fs;
use std::time::Duration;

use ringpost_base::metrics::shared::ProcessReadings;

/// Returns the number of open file descriptors. This takes time in proportion to that number.
pub fn count_open_files() -> Option<usize> {
    // Subtract the descriptor that is used to read the directory itself.
    let entries = fs::read_dir("/proc/self/fd").ok()?;
    Some(entries.count().saturating_sub(1))
}

/// Returns the limit on open file descriptors, if the system has one.
pub fn open_files_max() -> Option<u64> {
    #[cfg(unix)]
    return Some(rlimit::Resource::NOFILE.get().ok()?.0);
    #[cfg(not(unix))]
    None
}

/// Reads only from `/proc/self`, because systemd's `ProcSubset=pid` hides the rest of `/proc`.
pub fn read_process(started_unix_ms: u64, open_fds: Option<usize>) -> ProcessReadings {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let status = read("/proc/self/status");
    ProcessReadings {
        start_time_seconds: Duration::from_millis(started_unix_ms),
        // The kernel always reports 100 ticks per second to user space, whatever its internal
        // frequency.
        cpu_seconds: cpu_ticks(&read("/proc/self/stat"))
            .map(|ticks| Duration::from_millis(10 * ticks)),
        resident_memory_bytes: status_bytes(&status, "VmRSS:"),
        virtual_memory_bytes: status_bytes(&status, "VmSize:"),
        open_fds,
        max_fds: open_fds.and_then(|_| open_files_max()),
    }
}

/// Returns user plus system time, which are fields 14 and 15 of `/proc/self/stat`. Field 2 is the
/// process name in parentheses, and may itself contain spaces and parentheses.
fn cpu_ticks(stat: &str) -> Option<u64> {
    let (_, after_name) = stat.rsplit_once(')')?;
    let mut times = after_name.split_ascii_whitespace().skip(11);
    let mut next = || times.next()?.parse::<u64>().ok();
    Some(next()? + next()?)
}

/// Parses a `/proc/self/status` line such as `VmRSS: 1234 kB` into bytes.
fn status_bytes(status: &str, name: &str) -> Option<u64> {
    let value = status.lines().find_map(|line| line.strip_prefix(name))?;
    let kib: u64 = value.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1024)
}

#[cfg(test)]
mod tests {
    use ringpost_base::metrics::exposition::Exposition;

    use super::*;

    const STAT: &str = "42 (a (b) c) S 1 42 42 0 -1 4194560 1000 0 0 0 150 50 0 0 20 0 9 0 12345 \
                        1000000 500 18446744073709551615 1 1";

    #[test]
    fn parses_cpu_time_regardless_of_the_process_name() {
        assert_eq!(cpu_ticks(STAT), Some(200));
        assert_eq!(cpu_ticks(""), None);
    }

    #[test]
    fn reports_the_start_time_without_system_wide_proc_files() {
        let mut exposition = Exposition::new();
        read_process(1_700_000_123_450, None).expose(&mut exposition);
        let text = exposition.finish();
        let start = "process_start_time_seconds 1700000123.45\n";
        assert!(text.contains(start), "{text}");
    }

    #[test]
    fn memory_is_reported_in_bytes() {
        let status = "Name:\ta\nVmSize:\t  20 kB\nVmRSS:\t    1234 kB\n";
        assert_eq!(status_bytes(status, "VmRSS:"), Some(1234 * 1024));
        assert_eq!(status_bytes(status, "VmHWM:"), None);
    }
}

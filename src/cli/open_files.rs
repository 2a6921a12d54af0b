//! Raises the file descriptor limit for commands that hold many connections.

/// Raises the open file limit as far as the system allows. Returns a warning if it is still too low
/// for `connections`.
pub fn raise_open_files(connections: usize) -> Option<String> {
    /// Descriptors reserved for everything else: data files, peer links and API requests.
    const RESERVED: u64 = 1024;
    let needed = (connections as u64).saturating_add(RESERVED);
    let allowed = rlimit::increase_nofile_limit(u64::MAX).ok()?;
    (allowed < needed).then(|| {
        format!(
            "this process may open {allowed} files, but {connections} connections need {needed}: \
             raise the hard limit (ulimit -Hn, LimitNOFILE=)"
        )
    })
}

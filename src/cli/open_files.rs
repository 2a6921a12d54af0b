//! The limit of open files, for commands that hold many connections.

/// Raises the limit of open files as far as the system allows. Returns a sentence if connections need more.
pub fn raise_open_files(connections: usize) -> Option<String> {
    /// Files besides connections: a node's own files, links to peers, calls of the API.
    const OTHERS: u64 = 1024;
    let wanted = connections as u64 + OTHERS;
    let allowed = rlimit::increase_nofile_limit(u64::MAX).ok()?;
    (allowed < wanted).then(|| {
        format!(
            "this process may open {allowed} files, and {connections} connections need {wanted}: raise the hard limit \
             (ulimit -Hn, LimitNOFILE=)"
        )
    })
}

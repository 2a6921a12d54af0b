//! Opens load test sessions, and classifies their errors for the report.

use std::io::{self, ErrorKind};
use std::time::Duration;

use ringpost_client::{Client, Error, Event, Options, Stats, Target};
use tokio::time::timeout;

use super::args::BenchArgs;
use crate::cli::address;

impl BenchArgs {
    /// Opens session `number` and waits until it is connected. Sessions are assigned to the nodes
    /// round-robin, with the other nodes as fallbacks.
    pub async fn open(&self, number: usize, user: &str) -> Result<Client, Error> {
        let first = number % self.node.len();
        let mut nodes: Vec<_> = self.node.iter().map(Target::to_string).collect();
        nodes.rotate_left(first);
        let mut options = Options::for_user(user);
        options.fallback_urls = nodes.split_off(1);
        options.loopback_only = !self.yes;
        options.root_certificates = self.ca.clone().unwrap_or_default();
        options.connect_timeout = self.connect_timeout;
        options.close_timeout = Duration::ZERO;
        options.outstanding_max = 65_536;
        // Disable deduplication, so that the test can count duplicates.
        options.seen_max = 0;
        // Test users are not members of any conversation.
        options.catch_up = false;
        // Backing off would change the offered load. The test counts rejections instead.
        options.wait_out_overload = false;
        let opening = timeout(self.connect_timeout, Client::connect(&nodes[0], options));
        let client = opening.await.map_err(|_| Error::Timeout {
            node: self.node[first].clone(),
            after: self.connect_timeout,
        })??;
        while !matches!(client.next().await, Some(Event::Connected { .. }) | None) {}
        Ok(client)
    }
}

/// Sums the redirects, moves and reconnects of all clients.
pub fn stats(clients: &[Client]) -> Stats {
    let mut sum = Stats::default();
    for stats in clients.iter().map(Client::stats) {
        sum.redirects += stats.redirects;
        sum.moves += stats.moves;
        sum.reconnects += stats.reconnects;
    }
    sum
}

/// Returns the label that an error is counted under, such as `refused` or `http_503`.
pub fn code(error: &Error) -> String {
    let code = match error {
        Error::Rejected { status, .. } => return format!("http_{status}"),
        Error::Closed { code, .. } => return format!("close_{code}"),
        Error::Connect { os_error, .. } => {
            let errno = os_error.unwrap_or_default();
            match io::Error::from_raw_os_error(errno).kind() {
                ErrorKind::ConnectionRefused => "refused",
                ErrorKind::ConnectionReset => "reset",
                ErrorKind::TimedOut => "timeout",
                ErrorKind::AddrNotAvailable => "no_free_port",
                // `EMFILE` has no corresponding `ErrorKind`.
                _ if cfg!(unix) && errno == 24 => "too_many_open_files",
                _ => "io",
            }
        }
        Error::Timeout { .. } => "timeout",
        Error::Broken { .. } => "broken",
        Error::BadRedirect { .. } => "redirect",
        _ => "handshake",
    };
    code.to_owned()
}

/// Formats a connection error, adding a hint where one applies.
pub fn explain(error: &Error) -> String {
    match error {
        Error::BadRedirect { .. } => {
            format!("{error} on this machine (pass --yes to allow others)")
        }
        _ => address::explain(error, true),
    }
}

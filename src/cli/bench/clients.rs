//! Opens the sessions of a load test, and counts and explains what happens to them.

use std::io::{self, ErrorKind};
use std::time::Duration;

use ringpost::client::{Client, Error, Event, Options, Stats, Target};
use tokio::time::timeout;

use super::args::BenchArgs;
use crate::cli::address;

impl BenchArgs {
    /// Opens a session. The sessions begin at the nodes in turn.
    pub async fn open(&self, number: usize, user: &str) -> Result<Client, Error> {
        let turn = number % self.node.len();
        let mut nodes: Vec<_> = self.node.iter().map(Target::to_string).collect();
        nodes.rotate_left(turn);
        let mut options = Options::for_user(user);
        options.also = nodes.split_off(1);
        options.loopback_only = !self.yes;
        options.root_certificates = self.ca.clone().unwrap_or_default();
        options.connect_timeout = self.connect_timeout;
        options.close_timeout = Duration::ZERO;
        options.outstanding_max = 65_536;
        // The test itself looks for repeats.
        options.seen_max = 0;
        // Its users are members of no room.
        options.catch_up = false;
        // The test counts refusals, and its load must not depend on them.
        options.wait_out_overload = false;
        let opening = timeout(self.connect_timeout, Client::connect(&nodes[0], options));
        let client = opening.await.map_err(|_| Error::Timeout {
            node: self.node[turn].clone(),
            after: self.connect_timeout,
        })??;
        while !matches!(client.next().await, Some(Event::Connected { .. }) | None) {}
        Ok(client)
    }
}

/// Adds up the redirects, moves and reconnects of all clients.
pub fn stats(clients: &[Client]) -> Stats {
    let mut sum = Stats::default();
    for stats in clients.iter().map(Client::stats) {
        sum.redirects += stats.redirects;
        sum.moves += stats.moves;
        sum.reconnects += stats.reconnects;
    }
    sum
}

/// The name under which an error is counted: `refused`, `http_503`, `close_1012`, …
pub fn code(error: &Error) -> String {
    let code = match error {
        Error::Rejected { status, .. } => return format!("http_{status}"),
        Error::Closed { code, .. } => return format!("close_{code}"),
        Error::Connect { os_error, .. } => {
            let number = os_error.unwrap_or_default();
            match io::Error::from_raw_os_error(number).kind() {
                ErrorKind::ConnectionRefused => "refused",
                ErrorKind::ConnectionReset => "reset",
                ErrorKind::TimedOut => "timeout",
                ErrorKind::AddrNotAvailable => "no_free_port",
                // EMFILE has no kind of its own.
                _ if cfg!(unix) && number == 24 => "too_many_open_files",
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

/// Explains why a session could not be opened.
pub fn explain(error: &Error) -> String {
    match error {
        Error::BadRedirect { .. } => format!("{error}, on this machine unless there is --yes"),
        _ => address::explain(error, true),
    }
}

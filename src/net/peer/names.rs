//! Resolves the names of seeds and peers in the background.
//!
//! A lookup cannot be canceled, and takes 5 s or more if the first name server is down. So no caller
//! owns one: each gets the latest result, and at most one lookup per name is in progress.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use dns_lookup::LookupErrorKind;
use ringpost_base::config::address::dialable_host;
use ringpost_base::util::lock::locked;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// The shortest time between the starts of two lookups of one name.
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// How long a caller waits for a new result, rather than use the previous one.
const PATIENCE: Duration = Duration::from_millis(200);
/// How long a name that nobody asks for is remembered.
const UNUSED_MAX: Duration = Duration::from_secs(600);

/// The latest result for a name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resolution {
    /// Empty if the name does not exist. While the resolver fails, the last that it returned.
    pub addresses: Vec<SocketAddr>,
    pub outcome: Outcome,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Outcome {
    /// The first lookup is in progress.
    #[default]
    Pending,
    Resolved,
    /// The resolver has failed for this reason, so the name may have other addresses.
    Failed(String),
}

#[derive(Debug, Default)]
pub struct Names(Mutex<HashMap<String, Arc<watch::Sender<Entry>>>>);

#[derive(Debug, Default)]
struct Entry {
    resolution: Resolution,
    /// When the last lookup started, and whether it is still in progress.
    started_at: Option<Instant>,
    is_running: bool,
}

impl Names {
    /// Returns what is known about `host:port` now, and starts a lookup if one is due.
    pub fn latest(&self, name: &str) -> Resolution {
        literal(name).unwrap_or_else(|| self.refresh(name).borrow().resolution.clone())
    }

    /// Like [`Self::latest`], but waits for the first result, and briefly for a newer one.
    pub async fn resolve(&self, name: &str) -> Resolution {
        if let Some(resolution) = literal(name) {
            return resolution;
        }
        let mut entry = self.refresh(name);
        let started_at = entry.borrow().started_at.unwrap_or_else(Instant::now);
        let _ = timeout_at(started_at + PATIENCE, entry.wait_for(|it| !it.is_running)).await;
        // Fails only if the runtime is shutting down.
        let _ = entry
            .wait_for(|it| it.resolution.outcome != Outcome::Pending)
            .await;
        entry.borrow().resolution.clone()
    }

    fn refresh(&self, name: &str) -> watch::Receiver<Entry> {
        let is_older = |entry: &Entry, age| entry.started_at.is_none_or(|at| at.elapsed() >= age);
        let mut names = locked(&self.0);
        if !names.contains_key(name) {
            names.retain(|_, entry| !is_older(&entry.borrow(), UNUSED_MAX));
            names.insert(name.to_owned(), Arc::default());
        }
        let entry = &names[name];
        let is_due = entry.send_if_modified(|entry| {
            let is_due = !entry.is_running && is_older(entry, REFRESH_INTERVAL);
            if is_due {
                (entry.started_at, entry.is_running) = (Some(Instant::now()), true);
            }
            is_due
        });
        if is_due {
            let (entry, name) = (Arc::clone(entry), name.to_owned());
            tokio::task::spawn_blocking(move || {
                let result = look_up(&name);
                entry.send_modify(|entry| entry.record(result));
            });
        }
        entry.subscribe()
    }
}

impl Entry {
    fn record(&mut self, result: io::Result<Vec<SocketAddr>>) {
        self.is_running = false;
        self.resolution.outcome = match result {
            Ok(addresses) => {
                self.resolution.addresses = addresses;
                Outcome::Resolved
            }
            Err(error) => Outcome::Failed(error.to_string()),
        };
    }
}

impl Resolution {
    /// Explains why the name has no address, or may have others.
    pub fn problem(&self) -> Option<String> {
        match &self.outcome {
            Outcome::Pending => Some("its name is still being looked up".to_owned()),
            Outcome::Failed(error) => Some(format!("its name cannot be resolved: {error}")),
            Outcome::Resolved if self.addresses.is_empty() => {
                Some("its name cannot be resolved: it does not exist".to_owned())
            }
            Outcome::Resolved => None,
        }
    }
}

fn literal(name: &str) -> Option<Resolution> {
    Some(Resolution {
        addresses: vec![name.parse().ok()?],
        outcome: Outcome::Resolved,
    })
}

fn look_up(name: &str) -> io::Result<Vec<SocketAddr>> {
    let host = dialable_host(name).map_err(io::Error::other)?;
    let port = name.rsplit(':').next().and_then(|port| port.parse().ok());
    let port = port.expect("a dialable address has a port");
    match dns_lookup::lookup_host(host) {
        Ok(ips) => Ok(ips.map(|ip| SocketAddr::new(ip, port)).collect()),
        Err(error) => match error.kind() {
            LookupErrorKind::NoName | LookupErrorKind::NoData => Ok(Vec::new()),
            _ => Err(error.into()),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_name_is_pending_until_its_lookup_has_ended_in_the_background() {
        let names = Names::default();
        assert_eq!(names.latest("10.0.0.1:7").outcome, Outcome::Resolved);
        let resolution = names.resolve("localhost:7").await;
        assert!(resolution.addresses.contains(&([127, 0, 0, 1], 7).into()));
        assert_eq!(names.latest("localhost:7"), resolution);
    }

    #[test]
    fn a_failing_resolver_leaves_the_addresses_but_a_name_that_is_gone_does_not() {
        let mut entry = Entry::default();
        entry.record(Ok(vec![([10, 0, 0, 1], 7).into()]));
        entry.record(Err(io::Error::other("SERVFAIL")));
        assert_eq!(entry.resolution.addresses.len(), 1);
        assert!(entry.resolution.problem().unwrap().contains("SERVFAIL"));
        entry.record(Ok(Vec::new()));
        assert!(entry.resolution.addresses.is_empty());
    }
}

//! Limits connections, so that a full node can still pass messages to its users.
//!
//! Each connection takes a file descriptor, and an outgoing one also takes one of the local ports
//! that exist for each destination. If clients took the last of either, every delivery would fail.
//! So a reserve is kept. WebSockets and event streams get none of it, and clients' other requests
//! only half.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use ringpost_base::util::lock::locked;

use crate::rules::member::ProcessId;
use crate::rules::reuse::Usage;

/// How many connections are kept free for requests, unless that is more than a quarter of all.
const RESERVE: usize = 1024;

/// The node that a connection leads to, or `None` for this node's app.
type Destination = Option<ProcessId>;

pub struct Capacity {
    /// The number of connections that the open file limit allows outside the reserve.
    by_files: usize,
    /// The same for the local ports of each destination that needs them.
    by_ports: usize,
    /// An eighth of the reserved files, and a quarter of the reserved ports. A full node keeps that
    /// many idle connections for deliveries, and strangers on the admin port may take as many.
    pub spare: usize,
    app_needs_ports: bool,
    counts: Mutex<Counts>,
}

#[derive(Default)]
struct Counts {
    /// All incoming and outgoing connections, except those for heartbeats.
    files: usize,
    by_destination: HashMap<Destination, usize>,
}

impl Capacity {
    /// Takes the limits of this process, each `None` if it is unknown.
    pub fn new(files: Option<u64>, ports: Option<u64>, app_needs_ports: bool) -> Arc<Self> {
        let split = |all: Option<u64>, reserve: usize| {
            let all = all.and_then(|all| usize::try_from(all).ok());
            let all = all.unwrap_or(usize::MAX);
            let reserve = reserve.min(all / 4);
            (all - reserve, reserve)
        };
        let (by_files, file_reserve) = split(files, 2 * RESERVE);
        let (by_ports, port_reserve) = split(ports, RESERVE);
        Arc::new(Self {
            by_files,
            by_ports,
            spare: (file_reserve / 8).min(port_reserve / 4).max(1),
            app_needs_ports,
            counts: Mutex::default(),
        })
    }

    fn needs_ports(&self, destination: Option<&ProcessId>) -> bool {
        destination.is_some() || self.app_needs_ports
    }

    /// Counts an incoming connection until the returned value is dropped.
    pub fn count_incoming(self: &Arc<Self>) -> Incoming {
        locked(&self.counts).files += 1;
        Incoming(Arc::clone(self))
    }

    /// Fails if a client's new connection would leave too few files for deliveries and probes.
    pub fn admit_client(&self) -> Result<(), String> {
        check_files(locked(&self.counts).files, self.by_files + 2 * self.spare)
    }

    /// Returns why new streams are rejected, at least for one destination.
    pub fn why_full(&self) -> Option<String> {
        let counts = locked(&self.counts);
        let mut destinations = counts.by_destination.keys().chain([&None]);
        destinations.find_map(|destination| self.check(&counts, destination, 0).err())
    }

    /// Fails if there is no room for another connection for this purpose.
    pub fn admit(&self, usage: Usage, destination: Destination) -> Result<(), String> {
        let from_reserve = match usage {
            Usage::DELIVERY => return Ok(()),
            Usage::Request(_) => 2 * self.spare,
            Usage::Stream => 0,
        };
        self.check(&locked(&self.counts), &destination, from_reserve)
    }

    /// Fails if the connections have used up all but the reserve, and `extra` ports and twice as
    /// many files from that.
    fn check(
        &self,
        counts: &Counts,
        destination: &Destination,
        extra: usize,
    ) -> Result<(), String> {
        check_files(counts.files, self.by_files + 2 * extra)?;
        let count = *counts.by_destination.get(destination).unwrap_or(&0);
        if count >= self.by_ports + extra && self.needs_ports(destination.as_ref()) {
            return Err(format!(
                "{count} connections are all that the local ports allow \
                 (net.ipv4.ip_local_port_range)"
            ));
        }
        Ok(())
    }

    /// Counts an outgoing connection until the returned slot is dropped.
    pub fn count_outgoing(self: &Arc<Self>, destination: Destination) -> Slot {
        let counts = &mut *locked(&self.counts);
        counts.files += 1;
        *counts.by_destination.entry(destination).or_default() += 1;
        let capacity = Arc::clone(self);
        Slot {
            capacity,
            destination,
        }
    }

    /// Returns the name of each resource, how much of it is in use, and its limit. For ports, that
    /// is the fullest destination.
    pub fn usage(&self) -> [(&'static str, usize, usize); 2] {
        let counts = locked(&self.counts);
        let all = counts.by_destination.iter();
        let ports = all.filter_map(|(to, count)| self.needs_ports(to.as_ref()).then_some(*count));
        [
            ("files", counts.files, self.by_files),
            ("ports", ports.max().unwrap_or(0), self.by_ports),
        ]
    }
}

fn check_files(files: usize, limit: usize) -> Result<(), String> {
    if files < limit {
        return Ok(());
    }
    Err(format!(
        "{files} connections are all that the open file limit allows (ulimit -n)"
    ))
}

pub struct Incoming(Arc<Capacity>);

impl Drop for Incoming {
    fn drop(&mut self) {
        locked(&self.0.counts).files -= 1;
    }
}

pub struct Slot {
    capacity: Arc<Capacity>,
    destination: Destination,
}

impl Drop for Slot {
    fn drop(&mut self) {
        let counts = &mut *locked(&self.capacity.counts);
        counts.files -= 1;
        let count = counts.by_destination.get_mut(&self.destination);
        let count = count.expect("this slot is counted");
        *count -= 1;
        if *count == 0 {
            counts.by_destination.remove(&self.destination);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill_with(capacity: &Arc<Capacity>, usage: Usage, to: Option<&str>) -> Vec<Slot> {
        let to = to.map(|id| ProcessId(id.len() as u64));
        let open = || {
            capacity
                .admit(usage, to)
                .ok()
                .map(|()| capacity.count_outgoing(to))
        };
        std::iter::from_fn(open).collect()
    }

    fn fill(capacity: &Arc<Capacity>, to: Option<&str>) -> Vec<Slot> {
        fill_with(capacity, Usage::Stream, to)
    }

    #[test]
    fn clients_requests_leave_half_of_the_reserve_to_deliveries() {
        for (files, ports, expected) in [(2048, 28_232, 1792), (1 << 20, 28_232, 27_720)] {
            let capacity = Capacity::new(Some(files), Some(ports), true);
            let requests = fill_with(&capacity, Usage::Request(None), None);
            assert_eq!(requests.len(), expected);
            assert!(capacity.admit(Usage::Stream, None).is_err());
            assert_eq!(capacity.admit(Usage::DELIVERY, None), Ok(()));
        }
    }

    #[test]
    fn each_destination_has_its_own_ports_and_all_share_the_files() {
        let capacity = Capacity::new(Some(40_000), Some(28_232), true);
        let (app, peer) = (fill(&capacity, None), fill(&capacity, Some("n2")));
        assert_eq!((app.len(), peer.len()), (27_208, 37_952 - 27_208));
        drop(app);
        assert_eq!(fill(&capacity, Some("n2")).len(), 27_208 - peer.len());
    }

    #[test]
    fn a_unix_socket_needs_only_the_files_that_incoming_connections_leave() {
        let capacity = Capacity::new(Some(4000), Some(500), false);
        let incoming: Vec<_> = (0..1000).map(|_| capacity.count_incoming()).collect();
        assert_eq!(fill(&capacity, None).len(), 3000 - incoming.len());
        assert_eq!(fill(&capacity, Some("n2")).len(), 375);
    }
}

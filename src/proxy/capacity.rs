//! Limits long-lived connections, so that a full node can still pass requests to its users.
//!
//! Each WebSocket or event stream takes two file descriptors, and one of the local ports that exist
//! for each destination. If streams took the last of either, every delivery would fail. So a
//! reserve is kept, and whatever else outsiders can keep open gets only a part of it.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use ringpost_base::util::lock::locked;

use crate::rules::member::ProcessId;

/// How many connections are kept free for requests, unless that is more than a quarter of all.
const RESERVE: usize = 1024;

/// The node that a stream leads to, or `None` for this node's app.
type Destination = Option<ProcessId>;

pub struct Capacity {
    /// The number of incoming connections and streams that the open file limit allows together.
    by_files: usize,
    /// The number of streams that the local ports allow, for each destination that needs them.
    by_ports: usize,
    /// How many connections each kind that may be idle can take from the reserve: those to the app,
    /// and those of strangers on the admin port. Clients get twice that.
    pub spare: usize,
    app_needs_ports: bool,
    streams: Mutex<Counts>,
}

#[derive(Default)]
struct Counts {
    /// The incoming connections on all ports, and the outgoing one of each stream.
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
            streams: Mutex::default(),
        })
    }

    fn needs_ports(&self, destination: Option<&ProcessId>) -> bool {
        destination.is_some() || self.app_needs_ports
    }

    /// Counts an incoming connection until the returned value is dropped.
    pub fn count_incoming(self: &Arc<Self>) -> Incoming {
        locked(&self.streams).files += 1;
        Incoming(Arc::clone(self))
    }

    /// Fails if a client's new connection would leave too few files for deliveries and probes.
    pub fn admit_client(&self) -> Result<(), String> {
        check_files(locked(&self.streams).files, self.by_files + 2 * self.spare)
    }

    /// Returns why new streams are rejected, at least for one destination.
    pub fn why_full(&self) -> Option<String> {
        let streams = locked(&self.streams);
        let mut destinations = streams.by_destination.keys().chain([&None]);
        destinations.find_map(|destination| self.check(&streams, destination).err())
    }

    /// Fails if there is no room for a new stream.
    fn check(&self, streams: &Counts, destination: &Destination) -> Result<(), String> {
        check_files(streams.files, self.by_files)?;
        let count = *streams.by_destination.get(destination).unwrap_or(&0);
        if count >= self.by_ports && self.needs_ports(destination.as_ref()) {
            return Err(format!(
                "{count} streams are all that the local ports allow (net.ipv4.ip_local_port_range)"
            ));
        }
        Ok(())
    }

    /// Counts a new stream until the returned slot is dropped.
    pub fn reserve(self: &Arc<Self>, destination: Destination) -> Result<Slot, String> {
        let streams = &mut *locked(&self.streams);
        self.check(streams, &destination)?;
        streams.files += 1;
        *streams.by_destination.entry(destination).or_default() += 1;
        let capacity = Arc::clone(self);
        Ok(Slot {
            capacity,
            destination,
        })
    }

    /// Returns the name of each resource, how much of it is in use, and its limit. For ports, that
    /// is the fullest destination.
    pub fn usage(&self) -> [(&'static str, usize, usize); 2] {
        let streams = locked(&self.streams);
        let all = streams.by_destination.iter();
        let counts = all.filter_map(|(to, count)| self.needs_ports(to.as_ref()).then_some(*count));
        [
            ("files", streams.files, self.by_files),
            ("ports", counts.max().unwrap_or(0), self.by_ports),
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
        locked(&self.0.streams).files -= 1;
    }
}

pub struct Slot {
    capacity: Arc<Capacity>,
    destination: Destination,
}

impl Drop for Slot {
    fn drop(&mut self) {
        let streams = &mut *locked(&self.capacity.streams);
        streams.files -= 1;
        let count = streams.by_destination.get_mut(&self.destination);
        let count = count.expect("this slot is counted");
        *count -= 1;
        if *count == 0 {
            streams.by_destination.remove(&self.destination);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(capacity: &Arc<Capacity>, to: Option<&str>) -> Vec<Slot> {
        let to = to.map(|id| ProcessId(id.len() as u64));
        std::iter::from_fn(|| capacity.reserve(to).ok()).collect()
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

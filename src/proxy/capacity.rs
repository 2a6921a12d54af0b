//! Limits long-lived connections, so that a full node can still pass requests to its users.
//!
//! Each WebSocket or event stream takes two file descriptors, and one of the local ports that exist
//! for each destination. If streams took the last of either, every delivery would fail.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use ringpost_base::id::NodeId;
use ringpost_base::util::lock::locked;

use crate::rules::target::Refusal;

/// How many connections are kept free for requests, unless that is more than a quarter of all.
const RESERVE: usize = 1024;

/// The node that a stream leads to, or `None` for this node's app.
type Destination = Option<NodeId>;

pub struct Capacity {
    /// The number of streams that the open file limit allows.
    by_files: usize,
    /// The number of streams that the local ports allow, for each destination that needs them.
    by_ports: usize,
    app_needs_ports: bool,
    streams: Mutex<Streams>,
}

#[derive(Default)]
struct Streams {
    total: usize,
    by_destination: HashMap<Destination, usize>,
}

impl Capacity {
    /// Takes the limits of this process, each `None` if it is unknown.
    pub fn new(files: Option<u64>, ports: Option<u64>, app_needs_ports: bool) -> Arc<Self> {
        let usable = |connections: Option<u64>| {
            let all = connections.and_then(|it| usize::try_from(it).ok());
            all.map_or(usize::MAX, |all| all - RESERVE.min(all / 4))
        };
        Arc::new(Self {
            by_files: usable(files.map(|files| files / 2)),
            by_ports: usable(ports),
            app_needs_ports,
            streams: Mutex::default(),
        })
    }

    fn needs_ports(&self, destination: Option<&NodeId>) -> bool {
        destination.is_some() || self.app_needs_ports
    }

    /// Counts a new stream until the returned slot is dropped.
    pub fn reserve(self: &Arc<Self>, destination: Destination) -> Result<Slot, Refusal> {
        let streams = &mut *locked(&self.streams);
        let count = *streams.by_destination.get(&destination).unwrap_or(&0);
        if streams.total >= self.by_files {
            return Err(Refusal::Full(format!(
                "{} streams are all that the open file limit allows (ulimit -n)",
                streams.total
            )));
        }
        if count >= self.by_ports && self.needs_ports(destination.as_ref()) {
            return Err(Refusal::Full(format!(
                "{count} streams are all that the local ports allow (net.ipv4.ip_local_port_range)"
            )));
        }
        streams.total += 1;
        streams
            .by_destination
            .insert(destination.clone(), count + 1);
        let capacity = Arc::clone(self);
        Ok(Slot {
            capacity,
            destination,
        })
    }

    /// Returns the name of each resource, the streams that use it, and their limit. For ports, that
    /// is the fullest destination.
    pub fn usage(&self) -> [(&'static str, usize, usize); 2] {
        let streams = locked(&self.streams);
        let all = streams.by_destination.iter();
        let counts = all.filter_map(|(to, count)| self.needs_ports(to.as_ref()).then_some(*count));
        [
            ("files", streams.total, self.by_files),
            ("ports", counts.max().unwrap_or(0), self.by_ports),
        ]
    }
}

pub struct Slot {
    capacity: Arc<Capacity>,
    destination: Destination,
}

impl Drop for Slot {
    fn drop(&mut self) {
        let streams = &mut *locked(&self.capacity.streams);
        streams.total -= 1;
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
        let to = to.map(|id| NodeId::new(id).unwrap());
        std::iter::from_fn(|| capacity.reserve(to.clone()).ok()).collect()
    }

    #[test]
    fn each_destination_has_its_own_ports_and_all_share_the_files() {
        let capacity = Capacity::new(Some(80_000), Some(28_232), true);
        let (app, peer) = (fill(&capacity, None), fill(&capacity, Some("n2")));
        assert_eq!((app.len(), peer.len()), (27_208, 38_976 - 27_208));
        drop(app);
        assert_eq!(fill(&capacity, Some("n2")).len(), 27_208 - peer.len());
    }

    #[test]
    fn a_unix_socket_needs_no_ports() {
        let capacity = Capacity::new(Some(4000), Some(500), false);
        assert_eq!(fill(&capacity, None).len(), 1500);
        assert_eq!(fill(&capacity, Some("n2")).len(), 375);
    }
}

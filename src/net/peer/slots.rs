//! Connection limits for the peer port, which keep unauthenticated clients from crowding out peers.
//!
//! A connection is *pending* until one of its RPCs passes the [`PeerGate`](super::PeerGate), and
//! *admitted* afterward. Admitting it at the end of the handshake would be too early, because
//! without TLS any HTTP/2 client gets that far. Pending connections have a separate budget, in
//! which a new connection evicts the oldest.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use ringpost_base::util::networks::address_key;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::listen::pre_auth::{Reservation, SharedPreAuthBudget};

/// Maximum number of pending connections. Each buffers at most 64 KiB of TLS handshake data.
const PENDING_MAX: usize = 1024;
/// Beyond this limit, an address evicts its own pending connections, so a single host cannot evict
/// a distant peer.
///
/// The limit is high because unauthenticated clients may share a peer's address and reconnect
/// immediately. The peer must then finish its handshake before this many newer connections arrive.
const PENDING_PER_ADDRESS_MAX: usize = PENDING_MAX / 2;
/// Maximum number of admitted connections. RPCs on any further connection are rejected. A peer uses
/// up to three, or twice that while replacing them, and a cluster has at most a few hundred nodes.
const ADMITTED_MAX: usize = 1024;

/// The connection limits for one peer port.
pub(super) struct Slots {
    pending: SharedPreAuthBudget,
    admitted: Arc<Semaphore>,
}

impl Slots {
    pub fn new() -> Self {
        Self {
            pending: SharedPreAuthBudget::new(PENDING_MAX, PENDING_PER_ADDRESS_MAX),
            admitted: Arc::new(Semaphore::new(ADMITTED_MAX)),
        }
    }

    /// Registers a new connection as pending, which may evict an older one.
    pub fn reserve(&self, ip: IpAddr) -> Slot {
        let reservation = self.pending.reserve(Some(address_key(ip)));
        reservation.resize(1);
        Slot {
            reservation,
            admitted: Arc::clone(&self.admitted),
            permit: OnceLock::new(),
        }
    }
}

/// One connection's share of the limits, released on drop.
pub(super) struct Slot {
    reservation: Reservation,
    admitted: Arc<Semaphore>,
    permit: OnceLock<OwnedSemaphorePermit>,
}

impl Slot {
    /// Protects the connection from eviction. Returns false, leaving it pending, if too many
    /// connections are already admitted.
    pub fn admit(&self) -> bool {
        if self.permit.get().is_none() {
            let Ok(permit) = Arc::clone(&self.admitted).try_acquire_owned() else {
                return false;
            };
            self.permit.get_or_init(|| permit);
            self.reservation.release();
        }
        true
    }

    /// Completes when the connection is evicted and must be closed. Returns the reason to log.
    pub async fn evicted(&self) -> &'static str {
        self.reservation.evicted.cancelled().await;
        "too many connections have not identified themselves as nodes, and this was the oldest"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: [u8; 4] = [10, 0, 0, 1];

    fn is_evicted(slot: &Slot) -> bool {
        slot.reservation.evicted.is_cancelled()
    }

    fn host(network: u16, host: u16) -> IpAddr {
        [0x2001, 0xdb8, 0, network, 0, 0, 0, host].into()
    }

    #[test]
    fn one_host_evicts_only_its_own_connections() {
        let slots = Slots::new();
        let peer = slots.reserve(PEER.into());
        let unauthenticated: Vec<_> = (0..2000).map(|n| slots.reserve(host(0, n))).collect();
        assert!(!is_evicted(&peer));
        let (old, new) = unauthenticated.split_at(2000 - PENDING_PER_ADDRESS_MAX);
        assert!(old.iter().all(is_evicted) && !new.iter().any(is_evicted));
    }

    #[test]
    fn many_hosts_evict_pending_connections_but_not_admitted_ones() {
        let slots = Slots::new();
        let [admitted, pending] = [PEER; 2].map(|ip| slots.reserve(ip.into()));
        assert!(admitted.admit());
        let unauthenticated: Vec<_> = (0..2000).map(|n| slots.reserve(host(n, 0))).collect();
        assert!(is_evicted(&pending) && !is_evicted(&admitted));
        let open = unauthenticated.iter().filter(|slot| !is_evicted(slot));
        assert_eq!(open.count(), PENDING_MAX);
    }

    #[test]
    fn admitted_connections_are_limited_and_each_counts_once() {
        let slots = Slots::new();
        let admitted = || Some(slots.reserve(PEER.into())).filter(|s| s.admit() && s.admit());
        let mut peers: Vec<_> = std::iter::from_fn(admitted).collect();
        assert_eq!(peers.len(), ADMITTED_MAX);
        peers.pop();
        assert!(admitted().is_some());
    }
}

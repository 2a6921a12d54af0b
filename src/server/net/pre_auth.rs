//! Reservations of connections that are not authenticated yet, in a [`PreAuthBudget`].

use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use ringpost_base::util::lock::locked;
use ringpost_messaging::limits::pre_auth::PreAuthBudget;
use tokio_util::sync::{CancellationToken, DropGuard};

/// The budget of one listening address.
#[derive(Clone)]
pub(crate) struct SharedPreAuthBudget(Arc<Mutex<PreAuthBudget<DropGuard>>>);

/// One connection's part of the budget, until this value is dropped.
pub(crate) struct Reservation {
    strangers: SharedPreAuthBudget,
    id: u64,
    /// Cancelled when the connection is evicted to make room for others. It must then be closed.
    pub evicted: CancellationToken,
}

impl SharedPreAuthBudget {
    /// See [`PreAuthBudget::new`].
    pub fn new(total_max: usize, per_address_max: usize) -> Self {
        let budget = PreAuthBudget::new(total_max, per_address_max);
        Self(Arc::new(Mutex::new(budget)))
    }

    /// Returns a reservation of no bytes. `address` is `None` if the address has no limit of its own.
    pub fn reserve(&self, address: Option<IpAddr>) -> Reservation {
        let evicted = CancellationToken::new();
        let id = locked(&self.0).add(address, evicted.clone().drop_guard());
        Reservation {
            strangers: self.clone(),
            id,
            evicted,
        }
    }

    /// Evicts the oldest reservation. Returns whether there was one.
    pub fn evict_oldest(&self) -> bool {
        locked(&self.0).evict_oldest()
    }
}

impl Reservation {
    /// Sets the bytes that the connection holds. That may evict other connections.
    pub fn resize(&self, bytes: usize) {
        locked(&self.strangers.0).resize(self.id, bytes);
    }

    /// Leaves the budget. The connection cannot be evicted afterwards.
    pub fn release(&self) {
        if let Some(guard) = locked(&self.strangers.0).remove(self.id) {
            guard.disarm();
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.release();
    }
}

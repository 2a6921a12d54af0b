//! A thread-safe wrapper around [`PreAuthBudget`], which bounds the resources that connections can
//! hold before they authenticate.

mod budget;

use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use ringpost_base::util::lock::locked;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::budget::PreAuthBudget;

/// The budget for one listener. Clones share the same budget.
#[derive(Clone)]
pub struct SharedPreAuthBudget(Arc<Mutex<PreAuthBudget<DropGuard>>>);

/// One connection's claim on the budget, released on drop.
pub struct Reservation {
    budget: SharedPreAuthBudget,
    id: u64,
    /// Canceled when the connection is evicted to make room for others. The connection must then be
    /// closed.
    pub evicted: CancellationToken,
}

impl SharedPreAuthBudget {
    /// Creates an empty budget. See [`PreAuthBudget::new`] for the limits.
    pub fn new(total_max: usize, per_address_max: usize) -> Self {
        let budget = PreAuthBudget::new(total_max, per_address_max);
        Self(Arc::new(Mutex::new(budget)))
    }

    /// Creates a zero-byte reservation. Pass `None` for an address that is exempt from the
    /// per-address limit.
    pub fn reserve(&self, address: Option<IpAddr>) -> Reservation {
        let evicted = CancellationToken::new();
        // The budget evicts an entry by dropping it, and dropping the guard cancels the token.
        let id = locked(&self.0).add(address, evicted.clone().drop_guard());
        Reservation {
            budget: self.clone(),
            id,
            evicted,
        }
    }

    /// Evicts the oldest reservation. Returns `false` if there is none.
    pub fn evict_oldest(&self) -> bool {
        locked(&self.0).evict_oldest()
    }
}

impl Reservation {
    /// Updates the number of bytes that the connection holds, which may evict other connections.
    pub fn resize(&self, bytes: usize) {
        locked(&self.budget.0).resize(self.id, bytes);
    }

    /// Releases the reservation, after which the connection can no longer be evicted.
    pub fn release(&self) {
        if let Some(guard) = locked(&self.budget.0).remove(self.id) {
            guard.disarm();
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.release();
    }
}

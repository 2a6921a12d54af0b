//! A memory budget for connections that have not yet authenticated.
//!
//! Each such connection registers as a *holder*, reports its size as it grows, and is removed when
//! it no longer needs the memory.
//!
//! When the budget is exceeded, the oldest holders are evicted, because a legitimate client needs
//! its memory only briefly. Rejecting the newest instead would let a few stalled requests lock
//! everyone else out.
//!
//! To limit the number of connections rather than their memory, give each one a size of 1.

use std::collections::VecDeque;
use std::net::IpAddr;

/// Tracks the connections that hold memory, oldest first. Evicting a holder drops its `T`.
///
/// Operations scan all holders, so callers must keep their number to a few thousand.
#[derive(Debug)]
pub struct PreAuthBudget<T> {
    total_max: usize,
    per_address_max: usize,
    holders: VecDeque<Holder<T>>,
    next_id: u64,
}

#[derive(Debug)]
struct Holder<T> {
    id: u64,
    /// `None` if the address is exempt from the per-address limit.
    address: Option<IpAddr>,
    bytes: usize,
    handle: T,
}

impl<T> PreAuthBudget<T> {
    /// Creates a budget with the given total and per-address limits, in bytes.
    pub fn new(total_max: usize, per_address_max: usize) -> Self {
        Self {
            total_max,
            per_address_max,
            holders: VecDeque::new(),
            next_id: 0,
        }
    }

    /// Adds a holder with a size of zero, and returns its ID.
    pub fn add(&mut self, address: Option<IpAddr>, handle: T) -> u64 {
        self.next_id += 1;
        self.holders.push_back(Holder {
            id: self.next_id,
            address,
            bytes: 0,
            handle,
        });
        self.next_id
    }

    /// Sets a holder's size, and evicts other holders until the limits are met. Holders from the
    /// same address are evicted first if that address is over its limit.
    pub fn resize(&mut self, id: u64, bytes: usize) {
        let Some(holder) = self.holders.iter_mut().find(|holder| holder.id == id) else {
            return;
        };
        holder.bytes = bytes;
        if let address @ Some(_) = holder.address {
            self.evict(id, self.per_address_max, |holder| holder.address == address);
        }
        self.evict(id, self.total_max, |_| true);
    }

    /// Evicts a group's oldest holders, except `spared`, until the group uses at most `bytes_max`.
    fn evict(&mut self, spared: u64, bytes_max: usize, is_in_group: impl Fn(&Holder<T>) -> bool) {
        let group = self.holders.iter().filter(|holder| is_in_group(holder));
        let mut excess = group
            .map(|holder| holder.bytes)
            .sum::<usize>()
            .saturating_sub(bytes_max);
        self.holders.retain(|holder| {
            let is_evicted = excess > 0 && holder.id != spared && is_in_group(holder);
            if is_evicted {
                excess = excess.saturating_sub(holder.bytes);
            }
            !is_evicted
        });
    }

    /// Evicts the oldest holder. Returns `false` if there are none.
    pub fn evict_oldest(&mut self) -> bool {
        self.holders.pop_front().is_some()
    }

    /// Removes a holder and returns its `T`, or `None` if it was already evicted.
    pub fn remove(&mut self, id: u64) -> Option<T> {
        let index = self
            .holders
            .binary_search_by_key(&id, |holder| holder.id)
            .ok()?;
        self.holders.remove(index).map(|holder| holder.handle)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_from_the_same_address_first() {
        let mut budget = PreAuthBudget::new(100, 40);
        let mut hold = |address: Option<u8>, bytes| {
            let id = budget.add(address.map(|last| IpAddr::from([10, 0, 0, last])), ());
            budget.resize(id, bytes);
            budget
                .holders
                .iter()
                .map(|holder| holder.id)
                .collect::<Vec<_>>()
        };
        hold(Some(1), 30);
        hold(Some(2), 20);
        assert_eq!(hold(Some(2), 20), [1, 2, 3]);
        assert_eq!(hold(Some(2), 20), [1, 3, 4]);
        assert_eq!(hold(None, 50), [3, 4, 5]);
        // A single holder may exceed the limits.
        assert_eq!(hold(Some(3), 500), [6]);
        assert_eq!((budget.remove(1), budget.remove(6)), (None, Some(())));
        assert!(!budget.evict_oldest());
    }
}

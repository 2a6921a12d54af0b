//! A budget for the memory that connections hold before they are authenticated.
//!
//! When it is exceeded, the oldest holders are evicted, because an honest client needs its share only for
//! a moment. If the newest were refused instead, a few requests that never end would keep all others out.
//!
//! To limit the number of connections instead, give each a size of 1.

use std::collections::VecDeque;
use std::net::IpAddr;

/// The holders of memory, the oldest first. Evicting a holder drops its `T`. Each
/// operation scans all holders, so callers must keep them to a few thousand.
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
    /// `None` if the address has no limit of its own.
    address: Option<IpAddr>,
    bytes: usize,
    handle: T,
}

impl<T> PreAuthBudget<T> {
    /// Creates a budget with these limits for all addresses and for each, in bytes.
    pub fn new(total_max: usize, per_address_max: usize) -> Self {
        Self {
            total_max,
            per_address_max,
            holders: VecDeque::new(),
            next_id: 0,
        }
    }

    /// Adds a holder with a size of 0 bytes, and returns its id.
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

    /// Sets the bytes of a holder, and evicts others until the limits hold: first of its own address, then of any.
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

    /// Evicts the oldest holders of a group, except `spared`, until the group has at most `bytes_max`.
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

    /// Evicts the oldest holder. Returns whether there was one.
    pub fn evict_oldest(&mut self) -> bool {
        self.holders.pop_front().is_some()
    }

    /// Removes a holder, and returns its `T` unless it was evicted.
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
    fn an_address_evicts_its_own_oldest_holders_before_those_of_others() {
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

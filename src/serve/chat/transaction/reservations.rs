//! Reserves room slots for users who are being added, so that concurrent calls cannot exceed the
//! per-user room limit.

use std::collections::BTreeMap;
use std::time::Duration;

use ringpost_common::id::{RoomName, UserId};

#[derive(Debug)]
struct Reservation {
    room: RoomName,
    /// Number of calls holding the slot.
    holds: u32,
    until: Duration,
}

/// The reserved slots of one partition's users. Bounded by the number of calls in flight across the
/// cluster.
#[derive(Debug, Default)]
pub(crate) struct Reservations(BTreeMap<UserId, Vec<Reservation>>);

impl Reservations {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns how many slots a user has reserved for rooms other than `room`.
    pub fn count_others(&self, user: &UserId, room: &RoomName) -> usize {
        let slots = self.0.get(user).into_iter().flatten();
        slots.filter(|slot| slot.room != *room).count()
    }

    /// Holds a slot for one more call, until `until` at the latest.
    pub fn hold(&mut self, user: &UserId, room: RoomName, until: Duration) {
        let slots = self.0.entry(user.clone()).or_default();
        if let Some(slot) = slots.iter_mut().find(|slot| slot.room == room) {
            slot.holds = slot.holds.saturating_add(1);
            slot.until = until;
        } else {
            slots.push(Reservation {
                room,
                holds: 1,
                until,
            });
        }
    }

    /// Releases one call's hold. The slot is freed once no call holds it.
    pub fn release(&mut self, user: &UserId, room: &RoomName) {
        self.retain(user, |slot| {
            if slot.room == *room {
                slot.holds -= 1;
            }
            slot.holds > 0
        });
    }

    /// Frees a slot regardless of its holds, because the index now contains the room.
    pub fn end(&mut self, user: &UserId, room: &RoomName) {
        self.retain(user, |slot| slot.room != *room);
    }

    pub fn expire(&mut self, now: Duration) {
        self.0.retain(|_, slots| {
            slots.retain(|slot| now < slot.until);
            !slots.is_empty()
        });
    }

    fn retain(&mut self, user: &UserId, keep: impl FnMut(&mut Reservation) -> bool) {
        if let Some(slots) = self.0.get_mut(user) {
            slots.retain_mut(keep);
            if slots.is_empty() {
                self.0.remove(user);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slot_is_held_until_last_release_or_expiry() {
        let user = UserId::new("u").unwrap();
        let [a, b] = ["a", "b"].map(|name| RoomName::new(name).unwrap());
        let mut held = Reservations::default();
        let until = Duration::from_secs(1);
        held.hold(&user, a.clone(), until);
        held.hold(&user, a.clone(), until);
        assert_eq!(
            (held.count_others(&user, &a), held.count_others(&user, &b)),
            (0, 1)
        );
        held.release(&user, &a);
        assert_eq!(held.count_others(&user, &b), 1);
        held.release(&user, &a);
        assert!(held.0.is_empty());
        held.hold(&user, a, until);
        held.expire(until);
        assert!(held.0.is_empty());
    }
}

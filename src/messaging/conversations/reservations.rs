//! The places among a user's rooms that are held for additions under way, so that concurrent calls keep the limit.

use std::collections::BTreeMap;
use std::time::Duration;

use ringpost_base::id::{RoomName, UserId};

#[derive(Debug)]
struct Reservation {
    room: RoomName,
    /// Number of calls that hold it.
    holders: u32,
    until: Duration,
}

/// The held places of the users of one shard. The calls that nodes have under way bound their number.
#[derive(Debug, Default)]
pub struct Reservations(BTreeMap<UserId, Vec<Reservation>>);

impl Reservations {
    /// Returns the number of a user's places that are held for other rooms than this one.
    pub fn others(&self, user: &UserId, room: &RoomName) -> usize {
        let places = self.0.get(user).into_iter().flatten();
        places.filter(|place| place.room != *room).count()
    }

    /// Holds a place for one more call, at most `until` this time.
    pub fn hold(&mut self, user: &UserId, room: RoomName, until: Duration) {
        let places = self.0.entry(user.clone()).or_default();
        if let Some(place) = places.iter_mut().find(|place| place.room == room) {
            (place.holders, place.until) = (place.holders.saturating_add(1), until);
        } else {
            let holders = 1;
            places.push(Reservation {
                room,
                holders,
                until,
            });
        }
    }

    /// Gives up the hold of one call. The place is free when no other holds it.
    pub fn release(&mut self, user: &UserId, room: &RoomName) {
        self.retain(user, |place| {
            place.holders -= u32::from(place.room == *room);
            place.holders > 0
        });
    }

    /// Ends all holds of a place, because the index has the room now.
    pub fn end(&mut self, user: &UserId, room: &RoomName) {
        self.retain(user, |place| place.room != *room);
    }

    /// Frees the places whose calls are over.
    pub fn expire(&mut self, now: Duration) {
        self.0.retain(|_, places| {
            places.retain(|place| now < place.until);
            !places.is_empty()
        });
    }

    fn retain(&mut self, user: &UserId, stays: impl FnMut(&mut Reservation) -> bool) {
        if let Some(places) = self.0.get_mut(user) {
            places.retain_mut(stays);
            if places.is_empty() {
                self.0.remove(user);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_is_held_until_its_last_call_gives_up_or_its_time_is_over() {
        let user = UserId::new("u").unwrap();
        let [a, b] = ["a", "b"].map(|name| RoomName::new(name).unwrap());
        let (mut held, until) = (Reservations::default(), Duration::from_secs(1));
        held.hold(&user, a.clone(), until);
        held.hold(&user, a.clone(), until);
        assert_eq!((held.others(&user, &a), held.others(&user, &b)), (0, 1));
        held.release(&user, &a);
        assert_eq!(held.others(&user, &b), 1);
        held.release(&user, &a);
        assert!(held.0.is_empty());
        held.hold(&user, a, until);
        held.expire(until);
        assert!(held.0.is_empty());
    }
}

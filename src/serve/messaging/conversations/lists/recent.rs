//! Keeps a room list's order between two of its pages.
//!
//! Sorting involves all of a user's active rooms, so doing it for every page would make a whole
//! list quadratic. Only the order is kept. A page's content is always read for that page.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringpost_base::util::lock::locked;
use ringpost_common::id::{SessionId, UserId};
use ringpost_protocol::client::conversation::RoomCursor;

use super::order::Order;

/// How long an order is used. This bounds how stale a later page's `unread` total can be.
pub const LIFETIME: Duration = Duration::from_secs(2);
/// Maximum number of rooms in all orders, at about 70 bytes each. When it is reached, no order is
/// added, and the next page sorts again.
pub const ROOMS_MAX: usize = 200_000;
/// The same, for a user whose orders already have this many rooms.
const USER_ROOMS_MAX: usize = ROOMS_MAX / 10;

/// Identifies the request that an order can answer.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct NextPage {
    pub user: UserId,
    /// A session hears of every change after its login, so it must not get an order from before.
    pub session: Option<SessionId>,
    pub after: RoomCursor,
}

/// The orders of the room lists that are being read from this node.
#[derive(Debug, Clone, Default)]
pub struct RecentOrders(Arc<Mutex<Orders>>);

#[derive(Debug, Default)]
struct Orders {
    /// Each order, and when it was sorted.
    by_page: BTreeMap<NextPage, (Order, Duration)>,
    rooms: usize,
    swept_at: Duration,
}

impl RecentOrders {
    /// Keeps an order for a page, unless a newer one is there.
    pub(super) fn put(&self, page: NextPage, order: Order, sorted_at: Duration, now: Duration) {
        let orders = &mut *locked(&self.0);
        if now >= orders.swept_at + LIFETIME {
            orders.swept_at = now;
            orders.by_page.retain(|_, (_, at)| now < *at + LIFETIME);
            orders.rooms = orders.by_page.values().map(|(it, _)| weight(it)).sum();
        }
        let previous = orders.by_page.get(&page);
        if previous.is_some_and(|(_, at)| *at > sorted_at) {
            return;
        }
        orders.remove(&page);
        if orders.rooms + weight(&order) <= ROOMS_MAX && orders.user_rooms(&page) < USER_ROOMS_MAX {
            orders.rooms += weight(&order);
            orders.by_page.insert(page, (order, sorted_at));
        }
    }

    /// Returns whether a session's next page will probably find its order.
    pub fn has(&self, user: &UserId, session: SessionId, after: &RoomCursor) -> bool {
        locked(&self.0).by_page.contains_key(&NextPage {
            user: user.clone(),
            session: Some(session),
            after: after.clone(),
        })
    }

    /// Removes the order for a page, and returns it with the time that it was sorted.
    pub(super) fn take(&self, page: &NextPage, now: Duration) -> Option<(Order, Duration)> {
        let found = locked(&self.0).remove(page);
        found.filter(|(_, sorted_at)| now < *sorted_at + LIFETIME)
    }
}

impl Orders {
    /// Returns the size of all orders of a page's user, which are adjacent to it.
    fn user_rooms(&self, page: &NextPage) -> usize {
        let is_own = |(other, _): &(&NextPage, _)| other.user == page.user;
        let before = self.by_page.range(..page).rev().take_while(is_own);
        let after = self.by_page.range(page..).take_while(is_own);
        before.chain(after).map(|(_, (it, _))| weight(it)).sum()
    }

    fn remove(&mut self, page: &NextPage) -> Option<(Order, Duration)> {
        let found = self.by_page.remove(page)?;
        self.rooms -= weight(&found.0);
        Some(found)
    }
}

/// Returns an order's size in rooms. Its key and totals count as a few.
fn weight(order: &Order) -> usize {
    order.rooms.capacity() + order.totals.unavailable.len() + 4
}

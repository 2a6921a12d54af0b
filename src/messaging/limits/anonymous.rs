//! The ids of anonymous clients, and the limits for their sessions and subscriptions on one node.
//!
//! An anonymous client gets a new id with each connection, so limits for each user would not restrict it. The clients of one
//! address therefore share an *account*, which is the first part of their ids and counts as one user; see
//! [`ringpost_base::id::account_of`]. An attacker can have many addresses, so all accounts together also get only a part of the node.

use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;

use ringpost_base::id::{SessionId, UserId, account_of};
use ringpost_base::util::map::Map;

/// The first subscriptions of each session do not count towards the limit for all accounts together, so
/// that a few greedy clients cannot lock out everybody else. The limit of sessions bounds their total.
const FREE_SUBSCRIPTIONS: usize = 8;
/// Beyond the free ones, all accounts together may have as many subscriptions as this number of users.
const USERS: usize = 4;

/// Makes the ids of anonymous clients. The account is a hash with a random key, so an id does not reveal the address.
#[derive(Debug, Default)]
pub struct AnonymousIds(RandomState);

impl AnonymousIds {
    /// Returns an id for a client. Without an `address` that limits apply to, the client gets an account of its own.
    pub fn issue(&self, address: Option<IpAddr>, random: u64) -> UserId {
        let account = self.0.hash_one(address.ok_or(random));
        UserId::anonymous(account, random)
    }
}

/// The limit that an anonymous client has reached. Nothing was counted, and a retry may succeed when others have left.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AnonymousLimit {
    #[error("this address has as many anonymous sessions as are allowed")]
    SessionsOfAddress,
    #[error("this node has as many anonymous sessions as are allowed")]
    SessionsOfNode,
    #[error("the anonymous clients of this address have as many subscriptions as are allowed")]
    SubscriptionsOfAddress,
    #[error("the anonymous clients of this node have as many subscriptions as are allowed")]
    SubscriptionsOfNode,
}

/// The anonymous sessions of a node.
#[derive(Debug)]
pub struct AnonymousSessions {
    of_address_max: usize,
    of_node_max: usize,
    /// For each session, the highest number of rooms and presence subscriptions that it has had at
    /// a time. The peak counts, because a session's memory does not shrink when it leaves a room.
    peaks: Map<SessionId, usize>,
    accounts: Map<Box<str>, Account>,
    /// The sum of all peaks, without [`FREE_SUBSCRIPTIONS`] of each.
    subscriptions: usize,
}

#[derive(Debug, Default)]
struct Account {
    sessions: usize,
    /// The sum of the peaks of its sessions.
    subscriptions: usize,
}

impl AnonymousSessions {
    /// Creates the counters. One address may have as many sessions as one user, and all
    /// addresses together half of the node's connections.
    pub fn new(sessions_per_user_max: usize, connections_max: usize) -> Self {
        Self {
            of_address_max: sessions_per_user_max,
            of_node_max: connections_max.div_ceil(2),
            peaks: Map::default(),
            accounts: Map::default(),
            subscriptions: 0,
        }
    }

    /// Returns whether there is no anonymous session.
    pub fn is_empty(&self) -> bool {
        self.accounts.is_empty()
    }

    /// Counts a new session until [`Self::close`].
    pub fn open(&mut self, user: &UserId, session: SessionId) -> Result<(), AnonymousLimit> {
        let account = account_of(user.as_str());
        if self
            .accounts
            .get(account)
            .is_some_and(|counts| counts.sessions >= self.of_address_max)
        {
            return Err(AnonymousLimit::SessionsOfAddress);
        }
        if self.peaks.len() >= self.of_node_max {
            return Err(AnonymousLimit::SessionsOfNode);
        }
        self.accounts.entry(account.into()).or_default().sessions += 1;
        self.peaks.insert(session, 0);
        Ok(())
    }

    /// Lets a session have `count` rooms and presence subscriptions. `of_user_max` is the limit for one user.
    pub fn subscribe(
        &mut self,
        (user, session): (&UserId, SessionId),
        count: usize,
        of_user_max: usize,
    ) -> Result<(), AnonymousLimit> {
        let account = self.accounts.get_mut(account_of(user.as_str()));
        let peak = self.peaks.get_mut(&session).filter(|peak| **peak < count);
        let (Some(account), Some(peak)) = (account, peak) else {
            return Ok(());
        };
        let of_account = account.subscriptions + count - *peak;
        let of_node = self.subscriptions + beyond_free(count) - beyond_free(*peak);
        if of_account > of_user_max {
            return Err(AnonymousLimit::SubscriptionsOfAddress);
        }
        if of_node > of_user_max.saturating_mul(USERS) {
            return Err(AnonymousLimit::SubscriptionsOfNode);
        }
        (*peak, account.subscriptions, self.subscriptions) = (count, of_account, of_node);
        Ok(())
    }

    /// Records the end of a session. It has no effect for one that was refused.
    pub fn close(&mut self, user: &UserId, session: SessionId) {
        let name = account_of(user.as_str());
        let (Some(peak), Some(account)) = (
            self.peaks.swap_remove(&session),
            self.accounts.get_mut(name),
        ) else {
            return;
        };
        self.subscriptions -= beyond_free(peak);
        account.subscriptions -= peak;
        account.sessions -= 1;
        if account.sessions == 0 {
            self.accounts.swap_remove(name);
        }
    }
}

fn beyond_free(subscriptions: usize) -> usize {
    subscriptions.saturating_sub(FREE_SUBSCRIPTIONS)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(address: u64, number: u64) -> (UserId, SessionId) {
        (UserId::anonymous(address, number), SessionId(number))
    }

    #[test]
    fn the_ids_of_one_address_differ_and_share_an_account() {
        let ids = AnonymousIds::default();
        let (here, there) = ("192.0.2.1".parse().ok(), "192.0.2.2".parse().ok());
        let clients = [(here, 1), (here, 2), (there, 3), (None, 4), (None, 5)];
        let users = clients.map(|(address, random)| ids.issue(address, random));
        let accounts = users.each_ref().map(|user| account_of(user.as_str()));
        assert!(users[0] != users[1] && accounts[0] == accounts[1]);
        assert!(accounts[1] != accounts[2] && accounts[3] != accounts[4]);
    }

    #[test]
    fn an_address_has_the_sessions_of_one_user_and_all_have_half_of_the_node() {
        let mut sessions = AnonymousSessions::new(2, 6);
        let clients = [
            client(1, 1),
            client(1, 2),
            client(1, 3),
            client(2, 4),
            client(3, 5),
        ];
        let rejections = clients
            .each_ref()
            .map(|(user, id)| sessions.open(user, *id).err());
        let (address, node) = (
            AnonymousLimit::SessionsOfAddress,
            AnonymousLimit::SessionsOfNode,
        );
        assert_eq!(rejections, [None, None, Some(address), None, Some(node)]);
        for (user, id) in &clients {
            sessions.close(user, *id);
        }
        assert!(sessions.accounts.is_empty() && sessions.peaks.is_empty());
    }

    #[test]
    fn subscriptions_are_bounded_for_an_address_and_for_all_but_a_few_are_always_left() {
        let mut sessions = AnonymousSessions::new(10, 100);
        let mut subscribe = |address, number, count| {
            let (user, id) = client(address, number);
            sessions.open(&user, id).unwrap();
            sessions.subscribe((&user, id), count, 100).err()
        };
        for address in 1..=4 {
            assert_eq!(subscribe(address, address, 100), None);
        }
        assert_eq!(
            subscribe(1, 5, 1),
            Some(AnonymousLimit::SubscriptionsOfAddress)
        );
        assert_eq!(subscribe(5, 6, 40), None);
        assert_eq!(
            subscribe(6, 7, 9),
            Some(AnonymousLimit::SubscriptionsOfNode)
        );
        assert_eq!(subscribe(6, 8, FREE_SUBSCRIPTIONS), None);
        let (user, id) = client(1, 1);
        sessions.close(&user, id);
        assert_eq!(sessions.subscribe((&user, SessionId(5)), 100, 100), Ok(()));
    }
}

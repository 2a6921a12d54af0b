//! ID generation and per-node limits for anonymous clients.
//!
//! An anonymous client gets a new user ID on every connection, so per-user limits would not
//! constrain it. Instead, all clients from one address share an *account*, which forms the first
//! part of their IDs and counts as a single user. See [`ringpost_common::id::account_of`]. Because an
//! attacker can control many addresses, all accounts combined are also limited to a fraction of the
//! node's capacity.

use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;

use ringpost_base::util::map::Map;
use ringpost_common::id::{SessionId, UserId, account_of};

/// Number of subscriptions per session that are exempt from the node-wide limit, so that a few
/// greedy clients cannot lock everyone else out. The session limit bounds their total.
const FREE_SUBSCRIPTIONS: usize = 8;
/// The node-wide limit on non-exempt subscriptions, as a multiple of the per-user limit.
const NODE_LIMIT_IN_USERS: usize = 4;

/// Generates user IDs for anonymous clients. The account is a randomly keyed hash of the address,
/// so an ID does not reveal the address.
#[derive(Debug, Default)]
pub struct AnonymousIds(RandomState);

impl AnonymousIds {
    /// Returns a new ID. `address` is `None` for a client that is exempt from per-address limits,
    /// which gets its own account.
    pub fn issue(&self, address: Option<IpAddr>, random: u64) -> UserId {
        // Hash the address if there is one, and otherwise the random number.
        let account = self.0.hash_one(address.ok_or(random));
        UserId::anonymous(account, random)
    }
}

/// A limit that an anonymous client has reached. Nothing was counted, and a retry may succeed after
/// other clients have left.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AnonymousLimit {
    #[error("too many anonymous sessions from this address")]
    SessionsPerAddress,
    #[error("too many anonymous sessions on this node")]
    SessionsPerNode,
    #[error("anonymous clients from this address have too many subscriptions")]
    SubscriptionsPerAddress,
    #[error("anonymous clients on this node have too many subscriptions")]
    SubscriptionsPerNode,
}

/// Tracks a node's anonymous sessions and their subscriptions.
#[derive(Debug)]
pub struct AnonymousSessions {
    per_address_max: usize,
    per_node_max: usize,
    /// Each session's peak number of rooms and presence subscriptions. The limits apply to the peak
    /// because a session's memory does not shrink when it leaves a room.
    peaks: Map<SessionId, usize>,
    accounts: Map<Box<str>, Account>,
    /// The sum of all peaks, excluding each session's [`FREE_SUBSCRIPTIONS`].
    subscriptions: usize,
}

#[derive(Debug, Default)]
struct Account {
    sessions: usize,
    /// The sum of the peaks of this account's sessions.
    subscriptions: usize,
}

impl AnonymousSessions {
    /// Creates an empty tracker. Each address may have as many sessions as one user, and all
    /// addresses combined may use half of the node's connections.
    pub fn new(sessions_per_user_max: usize, connections_max: usize) -> Self {
        Self {
            per_address_max: sessions_per_user_max,
            per_node_max: connections_max.div_ceil(2),
            peaks: Map::default(),
            accounts: Map::default(),
            subscriptions: 0,
        }
    }

    /// Returns `true` if there are no anonymous sessions.
    pub fn is_empty(&self) -> bool {
        self.accounts.is_empty()
    }

    /// Admits a new session, which counts against the limits until [`Self::close`].
    pub fn open(&mut self, user: &UserId, session: SessionId) -> Result<(), AnonymousLimit> {
        let account = account_of(user.as_str());
        if self
            .accounts
            .get(account)
            .is_some_and(|counts| counts.sessions >= self.per_address_max)
        {
            return Err(AnonymousLimit::SessionsPerAddress);
        }
        if self.peaks.len() >= self.per_node_max {
            return Err(AnonymousLimit::SessionsPerNode);
        }
        self.accounts.entry(account.into()).or_default().sessions += 1;
        self.peaks.insert(session, 0);
        Ok(())
    }

    /// Checks and records that a session now has `count` rooms and presence subscriptions.
    /// `per_user_max` is the limit for one user.
    pub fn subscribe(
        &mut self,
        user: &UserId,
        session: SessionId,
        count: usize,
        per_user_max: usize,
    ) -> Result<(), AnonymousLimit> {
        let account = self.accounts.get_mut(account_of(user.as_str()));
        // Only a new peak changes the totals.
        let peak = self.peaks.get_mut(&session).filter(|peak| **peak < count);
        let (Some(account), Some(peak)) = (account, peak) else {
            return Ok(());
        };
        let account_total = account.subscriptions + count - *peak;
        let node_total = self.subscriptions + beyond_free(count) - beyond_free(*peak);
        if account_total > per_user_max {
            return Err(AnonymousLimit::SubscriptionsPerAddress);
        }
        if node_total > per_user_max.saturating_mul(NODE_LIMIT_IN_USERS) {
            return Err(AnonymousLimit::SubscriptionsPerNode);
        }
        *peak = count;
        account.subscriptions = account_total;
        self.subscriptions = node_total;
        Ok(())
    }

    /// Records that a session has ended. Does nothing if the session was rejected.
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
    fn ids_from_one_address_are_distinct_but_share_an_account() {
        let ids = AnonymousIds::default();
        let here = "192.0.2.1".parse().ok();
        let there = "192.0.2.2".parse().ok();
        let clients = [(here, 1), (here, 2), (there, 3), (None, 4), (None, 5)];
        let users = clients.map(|(address, random)| ids.issue(address, random));
        let accounts = users.each_ref().map(|user| account_of(user.as_str()));
        assert!(users[0] != users[1] && accounts[0] == accounts[1]);
        assert!(accounts[1] != accounts[2] && accounts[3] != accounts[4]);
    }

    #[test]
    fn limits_sessions_per_address_and_per_node() {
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
        let address = AnonymousLimit::SessionsPerAddress;
        let node = AnonymousLimit::SessionsPerNode;
        assert_eq!(rejections, [None, None, Some(address), None, Some(node)]);
        for (user, id) in &clients {
            sessions.close(user, *id);
        }
        assert!(sessions.accounts.is_empty() && sessions.peaks.is_empty());
    }

    #[test]
    fn limits_subscriptions_but_always_allows_a_few() {
        let mut sessions = AnonymousSessions::new(10, 100);
        let mut subscribe = |address, number, count| {
            let (user, id) = client(address, number);
            sessions.open(&user, id).unwrap();
            sessions.subscribe(&user, id, count, 100).err()
        };
        for address in 1..=4 {
            assert_eq!(subscribe(address, address, 100), None);
        }
        assert_eq!(
            subscribe(1, 5, 1),
            Some(AnonymousLimit::SubscriptionsPerAddress)
        );
        assert_eq!(subscribe(5, 6, 40), None);
        assert_eq!(
            subscribe(6, 7, 9),
            Some(AnonymousLimit::SubscriptionsPerNode)
        );
        assert_eq!(subscribe(6, 8, FREE_SUBSCRIPTIONS), None);
        let (user, id) = client(1, 1);
        sessions.close(&user, id);
        assert_eq!(sessions.subscribe(&user, SessionId(5), 100, 100), Ok(()));
    }
}

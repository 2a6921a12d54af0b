//! What the seeds' addresses prove: that a ring may be started, and that a member has left DNS.

use std::collections::{BTreeMap, BTreeSet};

use super::messages::Entry;
use super::round::{Outcome, Round};
use crate::rules::member::Address;

/// The seeds, as far as they have been resolved.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct SeedList {
    /// Whether any seed is a name, rather than an address.
    pub has_names: bool,
    /// Each address, and whether its silence blocks a start.
    pub addresses: BTreeMap<Address, bool>,
    /// The seeds whose lookup has failed or is in progress, with the reason.
    pub unresolved: BTreeMap<String, String>,
}

/// Why a node is not serving, as `/readyz` reports it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("the node is looking for its seeds")]
    Searching,
    #[error(
        "the node is looking for its seeds, none of which is serving; it will not start a ring, \
         because it has not reached itself at one of its own --seeds"
    )]
    NotASeed,
    #[error("the node will not start a ring while its seed {0} is unknown: {1}")]
    Unresolved(String, String),
    #[error(
        "cannot join the seed {0}: {1}. This node will not start a second ring: to change \
         --cluster, --stateless or the protocol version, or the secret without rotation, stop all \
         nodes first"
    )]
    Rejected(Address, String),
    #[error(
        "no answer from the peer at {0} has acknowledged this node, so it cannot reach this one: \
         check --advertise-peer, and any firewall in front of this node's peer port"
    )]
    Unreached(Address),
    #[error(
        "the node is waiting for {0}, which does not answer but may have keys. If its machine is \
         gone for good, and not merely cut off from this one, run `ringpost remove {0}` at this node"
    )]
    Silent(Address),
}

#[derive(Debug, Default)]
pub struct Seeds {
    pub list: SeedList,
    /// The seed address that is this node's own, once it has answered there.
    pub own_listing: Option<Address>,
    /// Whether this node has reached itself at any seed address, even through a load balancer.
    pub has_reached_itself: bool,
    /// The addresses and names at which the operator says that nothing runs.
    pub excused: BTreeSet<Address>,
}

impl Seeds {
    pub fn is_empty(&self) -> bool {
        !self.list.has_names && self.list.addresses.is_empty()
    }

    /// Returns whether this node has reached itself only through an address that is not its own.
    pub fn has_balancer(&self) -> bool {
        self.has_reached_itself && self.own_listing.is_none()
    }

    pub fn lists(&self, address: &str) -> bool {
        self.list.addresses.contains_key(address)
    }

    /// Returns whether the seeds' names used to resolve to a member and no longer do, but still
    /// resolve to this node.
    pub fn has_delisted(&self, listing: Option<&Address>) -> bool {
        self.list.unresolved.is_empty()
            && listing.is_some_and(|address| !self.lists(address))
            && self.own_listing.as_ref().is_some_and(|it| self.lists(it))
    }

    /// Checks that no ring can be hiding anywhere, given that no serving node has answered.
    /// `remembered` is the last serving roster that this node saw, without removed members.
    pub fn check_start<'a>(
        &self,
        round: &Round,
        mut remembered: impl Iterator<Item = &'a Entry>,
    ) -> Result<(), Obstacle> {
        let is_excused = |address: &str| self.excused.contains(address);
        if let Some((seed, why)) = self.list.unresolved.iter().find(|it| !is_excused(it.0)) {
            return Err(Obstacle::Unresolved(seed.clone(), why.clone()));
        }
        for (address, is_required) in &self.list.addresses {
            let address = Address::clone(address);
            return Err(match round.outcomes.get(&address) {
                Some(Outcome::Rejected(why)) => Obstacle::Rejected(address, why.clone()),
                Some(Outcome::Answered {
                    acknowledges: false,
                }) => Obstacle::Unreached(address),
                Some(Outcome::Own | Outcome::Refused | Outcome::Answered { .. }) => continue,
                None => Obstacle::Searching,
                Some(_) if !is_required || is_excused(&address) => continue,
                Some(Outcome::Pending | Outcome::Silent) => Obstacle::Silent(address),
            });
        }
        // A firewall can refuse connections too, so a member that is known must answer.
        let is_missing = |entry: &&Entry| {
            let outcome = round.outcomes.get(&entry.address);
            !matches!(outcome, Some(Outcome::Answered { .. } | Outcome::Own))
                && !is_excused(&entry.address)
                && !self.has_delisted(entry.listing.as_ref())
        };
        if let Some(entry) = remembered.find(is_missing) {
            return Err(Obstacle::Silent(entry.address.clone()));
        }
        if self.is_empty() || self.has_reached_itself {
            Ok(())
        } else {
            Err(Obstacle::NotASeed)
        }
    }
}

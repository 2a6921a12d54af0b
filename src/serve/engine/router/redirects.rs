//! Redirect URLs, and the tickets that authenticate redirected clients.

use std::iter;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use ringpost_base::id::NodeId;
use ringpost_base::util::lock::locked;
use ringpost_cluster::ring::view::{Member, View};
use ringpost_common::config::Redirect;
use ringpost_messaging::auth::login::ticket::TICKET_MS;
use ringpost_messaging::auth::login::{BadTicket, Principal, SpentTickets, TicketKey};
use ringpost_protocol::client::redirect;

use super::topology::Topology;
use crate::clock::NodeClock;

/// Builds redirect URLs for handshakes and open sessions, and redeems the tickets they contain.
#[derive(Debug)]
pub struct Redirects {
    mode: Redirect,
    /// `None` if authentication is disabled.
    tickets: Option<Tickets>,
    clock: NodeClock,
    /// Whether the notice about a shared URL has been logged.
    has_logged_shared_url: AtomicBool,
}

/// This node's ticket key, and the tickets already redeemed here.
#[derive(Debug)]
struct Tickets {
    key: TicketKey,
    spent: Mutex<SpentTickets>,
}

impl Redirects {
    /// `ticket_key` must be random, or `None` if authentication is disabled.
    pub(super) fn new(mode: Redirect, ticket_key: Option<TicketKey>, clock: NodeClock) -> Self {
        let spent = Mutex::default();
        Self {
            mode,
            tickets: ticket_key.map(|key| Tickets { key, spent }),
            clock,
            has_logged_shared_url: AtomicBool::new(false),
        }
    }

    /// Returns the key that peers use to issue tickets for this node, or `None` if authentication
    /// is disabled.
    pub fn ticket_key(&self) -> Option<&TicketKey> {
        self.tickets.as_ref().map(|tickets| &tickets.key)
    }

    /// Returns whether clients can be redirected to `node`.
    ///
    /// If the node shares its URL with other members, a redirected client could reach any of them,
    /// so clients stay where they are, as with `--redirect never`.
    pub fn can_redirect_to(&self, view: &View, node: &NodeId) -> bool {
        self.mode == Redirect::Auto && view.sharing_url_with(node).next().is_none()
    }

    /// Returns the member whose URL `owner`'s clients should use: the owner itself, or this node if
    /// it never redirects.
    pub fn entry_node_for<'a>(&self, owner: &'a Member, view: &'a View) -> Option<&'a Member> {
        let is_here = || {
            view.sharing_url_with(&view.me)
                .any(|member| member.id == owner.id)
        };
        if self.mode == Redirect::Auto || is_here() {
            Some(owner)
        } else {
            view.me()
        }
    }

    /// Returns the URL for a client that will move to `node` within `after_ms`, with `onward` as
    /// its query string.
    ///
    /// Returns `None` if a required ticket cannot be issued, because the node's key is not known
    /// yet or the claims are too large. The client then stays where it is.
    pub fn redirect_url(
        &self,
        topology: &Topology,
        principal: &Principal,
        node: &Member,
        onward: &str,
        after_ms: u64,
    ) -> Option<String> {
        let url = redirect::target_url(&node.url, onward);
        let Some(tickets) = &self.tickets else {
            return Some(url);
        };
        let ends_at = self.clock.unix_ms() + after_ms + TICKET_MS;
        let key = if node.id == topology.view.me {
            &tickets.key
        } else {
            key_of(topology, &node.id)?
        };
        let ticket = key.issue(principal, &node.id, ends_at, rand::random())?;
        Some(format!("{url}&ticket={ticket}"))
    }

    /// Marks a ticket as used and returns its principal.
    ///
    /// Tickets issued for other members with the same URL are also accepted, because a load
    /// balancer picks the member. Each member only remembers the tickets that it redeemed itself.
    pub fn redeem_ticket(&self, topology: &Topology, ticket: &str) -> Result<Principal, BadTicket> {
        let tickets = self.tickets.as_ref().ok_or(BadTicket::Wrong)?;
        let spent = &mut locked(&tickets.spent);
        let now = self.clock.unix_ms();
        let me = &topology.view.me;
        // Try our own key, then those of the members that share our URL. `Wrong` may only mean that
        // the ticket is for another member, so we keep going. Any other result is final.
        let others = topology.view.sharing_url_with(me);
        let others = others.filter_map(|member| Some((&member.id, key_of(topology, &member.id)?)));
        let keys = iter::once((me, &tickets.key)).chain(others);
        keys.map(|(node, key)| key.redeem(ticket, node, now, spent))
            .find(|redeemed| !matches!(redeemed, Err(BadTicket::Wrong)))
            .unwrap_or(Err(BadTicket::Wrong))
    }

    /// Logs once if other members advertise the same URL as this node.
    pub(super) fn note_shared_url(&self, view: &View) {
        let others: Vec<&str> = view
            .sharing_url_with(&view.me)
            .map(|member| member.id.as_str())
            .collect();
        if !others.is_empty() && !self.has_logged_shared_url.swap(true, Ordering::Relaxed) {
            let url = view.me().map_or("", |me| &*me.url);
            tracing::info!(node = %view.me, url, others = others.join(", "),
                "other nodes have the same --advertise-url: clients are not redirected, \
                 but served by the node that they reach");
        }
    }
}

fn key_of<'t>(topology: &'t Topology, node: &NodeId) -> Option<&'t TicketKey> {
    topology.link(node)?.ticket_key.get()
}

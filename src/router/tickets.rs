//! Redirects, and the tickets with which clients log in at the next node.

use std::iter;
use std::sync::Mutex;
use std::sync::atomic::Ordering;

use super::state::Router;
use super::state::topology::Topology;
use crate::auth::login::ticket::TICKET_MS;
use crate::auth::login::{BadTicket, Principal, SpentTickets, TicketKey};
use crate::config::Redirect;
use crate::id::NodeId;
use crate::ring::view::{Member, View};
use crate::util::lock::locked;
use crate::websocket::handshake::redirect;

/// The ticket key of this node, and the tickets that were used.
#[derive(Debug)]
pub(super) struct Tickets {
    key: TicketKey,
    spent: Mutex<SpentTickets>,
}

impl Router {
    /// Returns this router with tickets, for nodes that authenticate users. `key` is random.
    pub(crate) fn with_tickets(mut self, key: TicketKey) -> Self {
        let spent = Mutex::default();
        self.tickets = Some(Tickets { key, spent });
        self
    }

    /// Returns the key of tickets for this node, which its peers get. `None` if users need no authentication.
    pub fn ticket_key(&self) -> Option<&TicketKey> {
        self.tickets.as_ref().map(|tickets| &tickets.key)
    }

    /// Returns whether clients are ever redirected to a node. If it shares its URL with other members, a redirected
    /// client could reach any of them. So clients stay where they are, as with `--redirect never`.
    pub fn redirects_to(&self, node: &NodeId) -> bool {
        self.config.node.redirect == Redirect::Auto
            && self.topology.load().view.at_url_of(node).next().is_none()
    }

    /// Returns the member whose URL clients of this owner must use: the owner, or this node if it never redirects.
    pub fn entrance_to<'a>(&self, owner: &'a Member, view: &'a View) -> Option<&'a Member> {
        let is_here = || view.at_url_of(&self.me).any(|member| member.id == owner.id);
        if self.config.node.redirect == Redirect::Auto || is_here() {
            Some(owner)
        } else {
            view.me()
        }
    }

    /// Returns the URL for a client that moves to another node within `after_ms`, with the query `onward`. The client
    /// stays where it is if a ticket is needed, but the node's key is still unknown or the claims are too large.
    pub fn onward_url(
        &self,
        principal: &Principal,
        node: &Member,
        onward: &str,
        after_ms: u64,
    ) -> Option<String> {
        let url = redirect::target_url(&node.url, onward);
        let Some(tickets) = &self.tickets else {
            return Some(url);
        };
        let ends_at = self.unix_ms() + after_ms + TICKET_MS;
        let key = match self.key_of(&node.id) {
            None if node.id == self.me => tickets.key.clone(),
            key => key?,
        };
        let ticket = key.issue(principal, &node.id, ends_at, rand::random())?;
        Some(format!("{url}&ticket={ticket}"))
    }

    /// Returns the user of a ticket, and marks the ticket as used. Tickets for members with the same URL are valid here
    /// too, because a load balancer chooses the member. Each member remembers only the tickets that were used there.
    pub(crate) fn redeem_ticket(&self, ticket: &str) -> Result<Principal, BadTicket> {
        let tickets = self.tickets.as_ref().ok_or(BadTicket::Wrong)?;
        let spent = &mut locked(&tickets.spent);
        let now = self.unix_ms();
        let topology = self.topology.load();
        let others = topology.view.at_url_of(&self.me);
        let others = others.filter_map(|member| Some((&member.id, self.key_of(&member.id)?)));
        let keys = iter::once((&self.me, tickets.key.clone())).chain(others);
        keys.map(|(node, key)| key.redeem(ticket, node, now, spent))
            .find(|redeemed| !matches!(redeemed, Err(BadTicket::Wrong)))
            .unwrap_or(Err(BadTicket::Wrong))
    }

    /// Logs once that other members have the URL of this node.
    pub(super) fn note_shared_url(&self, topology: &Topology) {
        let view = &topology.view;
        let others: Vec<&str> = view.at_url_of(&self.me).map(|it| it.id.as_str()).collect();
        if !others.is_empty() && !self.said_shared_url.swap(true, Ordering::Relaxed) {
            let url = view.me().map_or("", |me| &*me.url);
            tracing::info!(node = %self.me, url, others = others.join(", "),
                "other nodes have the same --advertise-url: clients are not redirected, \
                 but served by the node that they reach");
        }
    }

    fn key_of(&self, node: &NodeId) -> Option<TicketKey> {
        self.topology.load().link(node)?.ticket_key.get().cloned()
    }
}

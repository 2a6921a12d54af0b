//! Tickets: proofs for another node that a user has shown a valid token.
//!
//! A redirected client gets a ticket in its new URL. It cannot rely on its token, because most HTTP libraries drop the
//! `Authorization` header when a redirect leads to another host. A ticket is valid once, for a short time, at one node.
//!
//! Each node makes a new key at every start and sends it to the other nodes. A restart thus invalidates all earlier tickets,
//! so the list of spent tickets need not be stored. A ticket is a JSON Web Token that is signed with this key by HS256.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;
use ringpost_base::id::{NodeId, UserId};
use ringpost_base::util::json::parse_object;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::{Principal, SessionClaims};

/// The header of all tickets, `{"typ":"JWT","alg":"HS256"}`, and the dot behind it.
const HEADER: &str = "eyJ0eXAiOiJKV1QiLCJhbGciOiJIUzI1NiJ9.";
/// Time for which the ticket of a redirect is valid, in milliseconds.
pub const TICKET_MS: u64 = 30_000;
/// A ticket that expires later than this from now is refused, in milliseconds. It
/// allows for [`TICKET_MS`], the longest drain, and clocks that differ.
const AHEAD_MS_MAX: u64 = 25 * 60 * 60 * 1000;
/// Maximum size of the claims in a ticket, in bytes, since the ticket is part of a URL.
const CLAIMS_BYTES_MAX: usize = 2048;
/// Time for which a used ticket is remembered after its expiry, in milliseconds: the clock may be set back.
const REMEMBERED_MS: u64 = 60_000;
/// Maximum number of remembered tickets, about 50 bytes each. Beyond it tickets are refused; tokens still work.
const SPENT_MAX: usize = 1_000_000;

/// The secret that signs and verifies the tickets for one node. The node makes it at its start, and tells its peers.
#[derive(Clone, PartialEq, Eq)]
pub struct TicketKey(pub [u8; 32]);

/// The content of a ticket. Times are in milliseconds since the Unix epoch.
#[derive(Serialize, Deserialize)]
struct Ticket {
    node: String,
    user: String,
    ends_at: u64,
    token_ends_at: Option<u64>,
    nonce: u128,
    /// Kept as text, so that the extra level of the ticket cannot push deeply nested claims over the parser's depth limit.
    claims: Option<Box<RawValue>>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_of_backend: bool,
}

/// Why a ticket is refused. The client can still use its token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BadTicket {
    /// The ticket is malformed, or was made for another node or another process of this node.
    #[error("the ticket is not for this node; start again with a token")]
    Wrong,
    #[error("the ticket has expired; start again with a token")]
    Expired,
    #[error("the ticket was used before; start again with a token")]
    Spent,
    #[error("too many tickets in a short time; start again with a token")]
    TooMany,
}

impl TicketKey {
    /// Issues a ticket for the node `owner`. Each needs a new nonce. Returns `None` if the claims are too long.
    pub fn issue(
        &self,
        principal: &Principal,
        owner: &NodeId,
        ends_at: u64,
        nonce: u128,
    ) -> Option<String> {
        if !principal.fits_into_ticket() {
            return None;
        }
        let claims = principal.claims.as_ref();
        let claims = claims.map(|claims| RawValue::from_string(claims.json.to_string()));
        let ticket = Ticket {
            node: owner.to_string(),
            user: principal.user.to_string(),
            ends_at,
            token_ends_at: principal.expires_at,
            nonce,
            is_of_backend: principal.is_of_backend,
            claims: claims.transpose().ok()?,
        };
        let claims = URL_SAFE_NO_PAD.encode(serde_json::to_vec(&ticket).ok()?);
        let signed = format!("{HEADER}{claims}");
        let signature = hmac::sign(&self.hmac(), signed.as_bytes());
        Some(format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }

    fn hmac(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &self.0)
    }

    fn verify(&self, ticket: &str) -> Option<Ticket> {
        let (signed, signature) = ticket.rsplit_once('.')?;
        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        hmac::verify(&self.hmac(), signed.as_bytes(), &signature).ok()?;
        let claims = URL_SAFE_NO_PAD.decode(signed.strip_prefix(HEADER)?).ok()?;
        serde_json::from_slice(&claims).ok()
    }

    /// Verifies and spends a ticket. `owner` is this node.
    pub fn redeem(
        &self,
        ticket: &str,
        owner: &NodeId,
        now: u64,
        spent: &mut SpentTickets,
    ) -> Result<Principal, BadTicket> {
        let ticket = self.verify(ticket).ok_or(BadTicket::Wrong)?;
        if ticket.node != owner.as_str() || ticket.ends_at > now.saturating_add(AHEAD_MS_MAX) {
            return Err(BadTicket::Wrong);
        }
        if ticket.ends_at <= now || ticket.token_ends_at.is_some_and(|end| end <= now) {
            return Err(BadTicket::Expired);
        }
        let user = UserId::new(&ticket.user).map_err(|_| BadTicket::Wrong)?;
        let claims = ticket
            .claims
            .map(|claims| parse_object(claims.get().as_bytes()));
        let claims = claims.transpose().map_err(|_| BadTicket::Wrong)?;
        // Spend the ticket last, so that only valid tickets take memory.
        spent.spend(ticket.nonce, ticket.ends_at, now)?;
        Ok(Principal {
            user,
            expires_at: ticket.token_ends_at,
            is_of_backend: ticket.is_of_backend,
            claims: claims.map(|claims| Arc::new(SessionClaims::new(&claims))),
        })
    }
}

impl Principal {
    /// Returns whether the claims are short enough for a URL.
    pub fn fits_into_ticket(&self) -> bool {
        self.claims
            .as_ref()
            .is_none_or(|claims| claims.json.len() <= CLAIMS_BYTES_MAX)
    }
}

impl fmt::Debug for TicketKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TicketKey")
    }
}

/// The expiry and the nonce of each used ticket.
#[derive(Debug, Default)]
pub struct SpentTickets(BTreeSet<(u64, u128)>);

impl SpentTickets {
    fn spend(&mut self, nonce: u128, ends_at: u64, now: u64) -> Result<(), BadTicket> {
        while self
            .0
            .first()
            .is_some_and(|(ends_at, _)| ends_at + REMEMBERED_MS <= now)
        {
            self.0.pop_first();
        }
        if self.0.len() >= SPENT_MAX {
            return Err(BadTicket::TooMany);
        }
        let is_new = self.0.insert((ends_at, nonce));
        is_new.then_some(()).ok_or(BadTicket::Spent)
    }
}

#[cfg(test)]
mod tests;

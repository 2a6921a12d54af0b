//! Redirect tickets, which prove to another node that a user has presented a valid token.
//!
//! A redirected client receives a ticket in its new URL. It cannot rely on its token, because most
//! HTTP libraries drop the `Authorization` header when they follow a redirect to another host. A
//! ticket is short-lived, single-use, and valid on only one node.
//!
//! A ticket is a JSON Web Token signed with HS256, using the target node's key. Each node generates
//! a new key at startup and sends it to its peers. A restart therefore invalidates all earlier
//! tickets, so the list of spent tickets does not need to be persisted.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ringpost_base::id::NodeId;
use ringpost_base::util::json::parse_object;
use ringpost_base::util::raw_json::OwnedJson;
use ringpost_common::id::UserId;
use serde::{Deserialize, Serialize};

use super::{Principal, SessionClaims};

/// The encoded header of every ticket, `{"typ":"JWT","alg":"HS256"}`, followed by a dot.
const HEADER: &str = "eyJ0eXAiOiJKV1QiLCJhbGciOiJIUzI1NiJ9.";
/// Lifetime of a redirect ticket, in milliseconds.
pub const TICKET_MS: u64 = 30_000;
/// Tickets that expire further in the future than this are rejected, in milliseconds. The value
/// allows for [`TICKET_MS`], the longest drain, and clock skew.
const AHEAD_MS_MAX: u64 = 25 * 60 * 60 * 1000;
/// Maximum size of a ticket's claims in bytes, because the ticket must fit in a URL.
const CLAIMS_BYTES_MAX: usize = 2048;
/// How long a spent ticket is remembered after it expires, in milliseconds, in case the clock is
/// set back.
const REMEMBERED_MS: u64 = 60_000;
/// Maximum number of spent tickets to remember, at about 50 bytes each. Beyond this, tickets are
/// rejected, but tokens still work.
const SPENT_MAX: usize = 1_000_000;

/// The secret that signs and verifies one node's tickets. The node generates it at startup and
/// shares it with its peers.
#[derive(Clone, PartialEq, Eq)]
pub struct TicketKey(pub [u8; 32]);

/// A ticket's payload. The field names are part of the format that nodes exchange. Times are in
/// Unix milliseconds.
#[derive(Serialize, Deserialize)]
struct Ticket {
    node: String,
    user: String,
    ends_at: u64,
    token_ends_at: Option<u64>,
    nonce: u128,
    /// Kept as raw JSON, so that the ticket's extra nesting level cannot push deeply nested claims
    /// over the parser's depth limit.
    claims: Option<OwnedJson>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_of_backend: bool,
}

/// Why a ticket was rejected. The client can still authenticate with its token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BadTicket {
    /// The ticket is malformed, was issued for another node, or predates this node's last restart.
    #[error("the ticket is not for this node; start again with a token")]
    Wrong,
    #[error("the ticket has expired; start again with a token")]
    Expired,
    #[error("the ticket has already been used; start again with a token")]
    Spent,
    #[error("too many tickets in a short time; start again with a token")]
    TooMany,
}

impl TicketKey {
    /// Issues a ticket for the node `owner`. `nonce` must be unique. Returns `None` if the claims
    /// are too large.
    pub fn issue(
        &self,
        principal: &Principal,
        owner: &NodeId,
        ends_at: u64,
        nonce: u128,
    ) -> Option<String> {
        if !principal.fits_in_ticket() {
            return None;
        }
        let claims = principal.claims.as_ref();
        let claims = claims.map(|claims| serde_json::from_str(&claims.json));
        let ticket = Ticket {
            node: owner.to_string(),
            user: principal.user.to_string(),
            ends_at,
            token_ends_at: principal.expires_at,
            nonce,
            is_of_backend: principal.is_from_backend,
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

    /// Verifies a ticket and marks it as spent. `owner` is the local node.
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
        // Spend the ticket last, so that only valid tickets consume memory.
        spent.spend(ticket.nonce, ticket.ends_at, now)?;
        Ok(Principal {
            user,
            expires_at: ticket.token_ends_at,
            is_from_backend: ticket.is_of_backend,
            claims: claims.map(|claims| Arc::new(SessionClaims::new(&claims))),
        })
    }
}

impl Principal {
    /// Returns whether the claims are small enough to fit in a URL.
    pub fn fits_in_ticket(&self) -> bool {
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

/// The expiry time and nonce of each spent ticket.
#[derive(Debug, Default)]
pub struct SpentTickets(BTreeSet<(u64, u128)>);

impl SpentTickets {
    fn spend(&mut self, nonce: u128, ends_at: u64, now: u64) -> Result<(), BadTicket> {
        // Forget the tickets that expired a while ago. `redeem` rejects them by their expiry time.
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
        if !self.0.insert((ends_at, nonce)) {
            return Err(BadTicket::Spent);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;

//! Fuzzes the verification of client tickets and tokens.

use ringpost::config::UserAuthConfig;
use ringpost::id::{NodeId, UserId};
use ringpost_messaging::auth::login::{BadTicket, Keyring, SpentTickets, TicketKey};
use ringpost_protocol::client::query::Query;

/// A marker placed around each secret, so that a leak can be told apart from ordinary words in an
/// error message.
const MARKER: &str = "qx7";
/// Milliseconds since the Unix epoch.
const NOW: u64 = 1_700_000_000_000;

/// The input is a ticket, as it appears in a query string.
pub fn ticket(data: &[u8]) {
    if let Ok(ticket) = std::str::from_utf8(data) {
        assert_not_leaked("ticket", ticket);
        let key = TicketKey([7; 32]);
        let me = NodeId::new("n2").expect("valid");
        let mut spent = SpentTickets::default();
        if let Ok(principal) = key.redeem(ticket, &me, NOW, &mut spent) {
            // A valid ticket cannot be forged without the key, so this must be a corpus seed.
            assert_eq!(principal.user.as_str(), "alice");
            let again = key.redeem(ticket, &me, NOW, &mut spent);
            assert_eq!(again, Err(BadTicket::Spent));
        }
    }
}

/// The input is a token, as it appears in a query string.
pub fn token(data: &[u8]) {
    if let Ok(token) = std::str::from_utf8(data) {
        assert_not_leaked("token", token);
        let mut keys = Keyring::default();
        keys.add_secret(&[b's'; 32]).expect("a long secret");
        let policy = UserAuthConfig::default();
        if let Ok(token) = keys.verify(token, &policy, NOW) {
            // Only the corpus seeds have valid signatures. One of them has a numeric `sub`.
            let user = token.user.as_ref().map(UserId::as_str);
            assert!(matches!(user, Some("alice" | "5")), "{user:?}");
        }
        let marked = format!("{MARKER}{token}{MARKER}");
        let error = keys.verify(&marked, &policy, NOW);
        let error = error.expect_err("the marker must invalidate the signature");
        assert!(!error.to_string().contains(MARKER), "{error}");
    }
    // Also try the input as a key file. Those are not secret, so errors may quote them.
    let _ = Keyring::default().add_file(data);
}

/// Asserts that a parameter's value is neither forwarded in a redirect nor quoted in an error
/// message.
fn assert_not_leaked(name: &str, value: &str) {
    if value.contains('&') {
        return;
    }
    let raw = format!("user=alice&{name}={MARKER}{value}{MARKER}&epoch=e");
    let onward = Query::onward(&raw);
    assert_eq!(onward, "user=alice&epoch=e&hop=1");
    let error = Query::parse(&raw).expect_err("`epoch` without `offset` must fail");
    assert!(!error.message.contains(MARKER), "{error}");
}

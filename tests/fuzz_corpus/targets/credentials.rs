//! Tickets and tokens of clients.

use ringpost::config::UserTrust;
use ringpost::id::{NodeId, UserId};
use ringpost_messaging::auth::login::{BadTicket, Keyring, SpentTickets, TicketKey};
use ringpost_protocol::client::query::Query;

/// Surrounds a secret, so that the secret cannot be mistaken for a word of an error message.
const MARK: &str = "qx7";
/// Milliseconds since the Unix epoch.
const NOW: u64 = 1_700_000_000_000;

/// Input: a ticket, as in a query.
pub fn ticket(data: &[u8]) {
    if let Ok(ticket) = std::str::from_utf8(data) {
        never_repeated("ticket", ticket);
        let (key, me) = (TicketKey([7; 32]), NodeId::new("n2").expect("valid"));
        let mut spent = SpentTickets::default();
        if let Ok(principal) = key.redeem(ticket, &me, NOW, &mut spent) {
            // Only the holder of the key can make a valid ticket, so this one is a seed of the corpus.
            assert_eq!(principal.user.as_str(), "alice");
            let again = key.redeem(ticket, &me, NOW, &mut spent);
            assert_eq!(again, Err(BadTicket::Spent));
        }
    }
}

/// Input: a token, as in a query.
pub fn token(data: &[u8]) {
    if let Ok(token) = std::str::from_utf8(data) {
        never_repeated("token", token);
        let mut keys = Keyring::default();
        keys.add_secret(&[b's'; 32]).expect("a long secret");
        let policy = UserTrust::default();
        if let Ok(token) = keys.verify(token, &policy, NOW) {
            // Only the seeds of the corpus have a valid signature. One has a number as its `sub`.
            let user = token.user.as_ref().map(UserId::as_str);
            assert!(matches!(user, Some("alice" | "5")), "{user:?}");
        }
        let marked = format!("{MARK}{token}{MARK}");
        let bad = keys.verify(&marked, &policy, NOW);
        let bad = bad.expect_err("the signature is for other bytes");
        assert!(!bad.to_string().contains(MARK), "{bad}");
    }
    // A file of keys may contain anything. It is no secret, so errors may quote it.
    let _ = Keyring::default().add_file(data);
}

/// Checks that the value of a parameter is neither sent to the owner nor quoted in an error message.
fn never_repeated(name: &str, value: &str) {
    if value.contains('&') {
        return;
    }
    let raw = format!("user=alice&{name}={MARK}{value}{MARK}&epoch=e");
    let onward = Query::onward(&raw);
    assert_eq!(onward, "user=alice&epoch=e&hop=1");
    let bad = Query::parse(&raw).expect_err("an incomplete position");
    assert!(!bad.message.contains(MARK), "{bad}");
}

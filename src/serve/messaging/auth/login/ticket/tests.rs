use proptest::prelude::*;

use super::*;

const NOW: u64 = 1_700_000_000_000;

fn owner(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

fn key() -> TicketKey {
    TicketKey([7; 32])
}

fn alice() -> Principal {
    Principal {
        is_from_backend: true,
        user: UserId::new("alice").unwrap(),
        expires_at: Some(NOW + 90_000),
        claims: None,
    }
}

/// Issues a ticket with [`key`].
fn issue(principal: &Principal, owner: &NodeId, ends_at: u64, nonce: u128) -> String {
    key().issue(principal, owner, ends_at, nonce).unwrap()
}

fn redeemed(ticket: &str, spent: &mut SpentTickets) -> Result<Principal, BadTicket> {
    key().redeem(ticket, &owner("n2"), NOW, spent)
}

#[test]
fn a_ticket_can_be_used_once() {
    let mut spent = SpentTickets::default();
    let ticket = issue(&alice(), &owner("n2"), NOW + TICKET_MS, 1);
    assert_eq!(redeemed(&ticket, &mut spent), Ok(alice()));
    assert_eq!(redeemed(&ticket, &mut spent), Err(BadTicket::Spent));
    let another = issue(&alice(), &owner("n2"), NOW + TICKET_MS, 2);
    assert_eq!(redeemed(&another, &mut spent), Ok(alice()));
}

#[test]
fn a_ticket_is_valid_for_one_process_of_one_node() {
    let mut spent = SpentTickets::default();
    let elsewhere = issue(&alice(), &owner("n3"), NOW + 1, 1);
    assert_eq!(redeemed(&elsewhere, &mut spent), Err(BadTicket::Wrong));
    let before = TicketKey([8; 32]).issue(&alice(), &owner("n2"), NOW + 1, 1);
    let before = before.unwrap();
    assert_eq!(redeemed(&before, &mut spent), Err(BadTicket::Wrong));
    assert!(spent.0.is_empty());
}

#[test]
fn a_ticket_expires_on_its_own_or_with_its_token() {
    let mut spent = SpentTickets::default();
    let late = issue(&alice(), &owner("n2"), NOW, 1);
    assert_eq!(redeemed(&late, &mut spent), Err(BadTicket::Expired));
    let expired = Principal {
        expires_at: Some(NOW),
        ..alice()
    };
    let ticket = issue(&expired, &owner("n2"), NOW + 1, 1);
    assert_eq!(redeemed(&ticket, &mut spent), Err(BadTicket::Expired));
    let far = issue(&alice(), &owner("n2"), NOW + AHEAD_MS_MAX + 1, 1);
    assert_eq!(redeemed(&far, &mut spent), Err(BadTicket::Wrong));
}

#[test]
fn a_ticket_contains_the_claims_unless_they_are_too_long() {
    let mut spent = SpentTickets::default();
    let with = |text: &str| {
        let claims = serde_json::json!({"sub": "alice", "role": text});
        Principal {
            claims: Some(Arc::new(SessionClaims::new(claims.as_object().unwrap()))),
            expires_at: None,
            ..alice()
        }
    };
    let ticket = issue(&with("admin"), &owner("n2"), NOW + 1, 1);
    assert_eq!(redeemed(&ticket, &mut spent), Ok(with("admin")));
    let long = with(&"x".repeat(CLAIMS_BYTES_MAX));
    let none = key().issue(&long, &owner("n2"), NOW + 1, 2);
    assert_eq!(none, None);
}

#[test]
fn evicts_spent_tickets_after_they_expire() {
    let mut spent = SpentTickets::default();
    for number in 0..10_000_u64 {
        let now = NOW + number * 100;
        let nonce = number.into();
        spent.spend(nonce, now + TICKET_MS, now).unwrap();
        assert_eq!(
            spent.spend(nonce, now + TICKET_MS, now),
            Err(BadTicket::Spent)
        );
        // The loop spends ten tickets per second.
        let remembered = (TICKET_MS + REMEMBERED_MS) / 100;
        assert!(spent.0.len() as u64 <= remembered);
    }
}

#[test]
fn debug_output_does_not_contain_the_key() {
    assert_eq!(format!("{:?}", TicketKey([65; 32])), "TicketKey");
}

proptest! {
    #[test]
    fn rejects_tampered_tickets(at in 0_usize..500, by in 1_u8..10, user in "[a-z]{1,40}") {
        let principal = Principal { user: UserId::new(&user).unwrap(), ..alice() };
        let ticket = issue(&principal, &owner("n2"), NOW + 1, 1);
        let mut changed = ticket.clone().into_bytes();
        let at = at % changed.len();
        changed[at] = b'0' + (changed[at] + by) % 10;
        let changed = String::from_utf8(changed).unwrap();
        prop_assume!(changed != ticket);
        prop_assert_eq!(redeemed(&changed, &mut SpentTickets::default()), Err(BadTicket::Wrong));
        prop_assert_eq!(redeemed(&ticket, &mut SpentTickets::default()), Ok(principal));
    }

    #[test]
    fn rejects_arbitrary_text(text in any::<String>()) {
        prop_assert!(redeemed(&text, &mut SpentTickets::default()).is_err());
    }
}

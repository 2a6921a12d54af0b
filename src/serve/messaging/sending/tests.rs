use std::time::Duration;

use ringpost_common::error::ErrorCode;
use ringpost_common::id::SessionId;

use super::*;
use crate::subsystem::testing::TestNode;

impl Sender for char {
    fn is_gone(&self) -> bool {
        false
    }

    fn read_at(&self) -> Option<Duration> {
        None
    }

    fn account(&self) -> Option<&CpuCounter> {
        None
    }
}

/// Queues messages with the given IDs for a user owned by `n2`.
fn sending(node: &TestNode, ids: &[&str]) -> Sending<char> {
    let mut sending = Sending::default();
    let user = node.user_at("n2");
    let messages = ids
        .iter()
        .map(|id| ('s', Message::new(&user, id, "1", 0, false)));
    let queue = (StreamKey::from(&user), Source::Session(SessionId(1)));
    sending.send(&node.ctx(), queue, messages, SendCondition::Always, None);
    sending
}

/// Drains the receipts, and returns each with the number of messages that it covers.
fn receipts(sending: &mut Sending<char>) -> Vec<(usize, Receipt)> {
    let all = std::iter::from_fn(|| sending.next_receipts());
    all.map(|receipts| (receipts.messages.len(), receipts.receipt))
        .collect()
}

#[test]
fn batches_messages_and_groups_receipts_by_outcome() {
    let node = TestNode::among(&["n1", "n2"]);
    let mut sending = sending(&node, &["a", "b", "c"]);
    let request = sending.next_request(&node.ctx()).unwrap();
    assert_eq!(
        (request.to.as_str(), request.request.forwarded()),
        ("n2", Some((3, 3)))
    );
    assert!(sending.next_request(&node.ctx()).is_none());

    let body = ReplyBody::Appended {
        replicas: 2,
        outcomes: vec![Outcome::Done, Outcome::Done, Outcome::Repeated],
        positions: Vec::new(),
    };
    sending.resume(&node.ctx(), &request.then.unwrap(), &Response::done(body));
    let accepted = |duplicate| Receipt::Accepted {
        replicas: 2,
        duplicate,
    };
    assert_eq!(
        receipts(&mut sending),
        [(2, accepted(false)), (1, accepted(true))]
    );
    assert_eq!(
        (node.counters.accepted.get(), node.counters.duplicates.get()),
        (2, 1)
    );
    assert!(sending.is_idle());
}

#[test]
fn retries_on_a_busy_link_until_the_deadline() {
    let mut node = TestNode::among(&["n1", "n2"]);
    let mut sending = sending(&node, &["a"]);
    let deadline = node.ctx().deadline();
    let mut attempts = 0;
    while node.now < deadline {
        if let Some(request) = sending.next_request(&node.ctx()) {
            sending.resume(&node.ctx(), &request.then.unwrap(), &Outcome::Busy.into());
            attempts += 1;
        }
        assert_eq!(receipts(&mut sending), []);
        node.now += Duration::from_millis(50);
        sending.tick(&node.ctx(), false);
    }
    assert!(attempts > 10, "{attempts}");
    assert_eq!(receipts(&mut sending), [(1, ErrorCode::Unreachable.into())]);
}

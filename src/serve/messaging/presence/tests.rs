use ringpost_base::id::Generation;
use ringpost_protocol::link::{CheckOnline, Online};

use super::*;
use crate::subsystem::Caller;
use crate::subsystem::testing::{TestNode, TestSession};

/// A fake in which no user is online and `n2` has listeners in every room.
struct ListenersAtN2;

impl Readership for ListenersAtN2 {
    fn is_online(&self, _: &StreamKey) -> bool {
        false
    }

    fn other_nodes(&self, _: &StreamKey) -> Vec<NodeId> {
        vec![NodeId::new("n2").unwrap()]
    }
}

/// Drains the effects, applying this node's reports to itself. Returns a description of all other
/// effects.
fn run_effects(node: &TestNode, presence: &mut Presence<TestSession>) -> Vec<String> {
    let ctx = node.ctx();
    let mut effects = Vec::new();
    while let Some(effect) = presence.next_effect() {
        match effect {
            Effect::Request(PeerRequest {
                to,
                request:
                    Request::Members {
                        room,
                        extent,
                        members,
                    },
                then,
                ..
            }) if to == *ctx.me() => {
                let me = PeerId {
                    node: to,
                    generation: Generation(1),
                };
                let outcome =
                    presence.handle_report(&ctx, &ListenersAtN2, &me, &room, extent, &members);
                presence.resume(&ctx, then.unwrap(), &outcome.into());
            }
            Effect::Request(request) => effects.push(format!("report to {}", request.to)),
            Effect::Announce(to, _) => effects.push(format!("announce to {to}")),
            Effect::Confirmed(..) => effects.push("confirmed".to_owned()),
            Effect::UserChanged { user, joined, .. } => {
                let verb = if joined { "joined" } else { "left" };
                effects.push(format!("{user} {verb}"));
            }
            Effect::Notice(_) => effects.push("notice".to_owned()),
        }
    }
    effects
}

#[test]
fn user_joins_with_first_session_and_leaves_with_last() {
    let node = TestNode::among(&["n1", "n2"]);
    let mut presence = Presence::default();
    let room = node.room_at("n1");
    let alice = UserId::new("alice").unwrap();
    // Every session is reported to n2, but only the first announces the user.
    let mut join = |id| {
        presence.join(
            &node.ctx(),
            &TestSession::new(id, &alice),
            &room,
            JoinPresence::default(),
        );
        run_effects(&node, &mut presence)
    };
    assert_eq!(
        join(1),
        [
            "report to n2",
            "alice joined",
            "announce to n2",
            "confirmed"
        ]
    );
    assert_eq!(join(2), ["report to n2", "confirmed"]);
    assert_eq!(presence.user_count(&room), 1);

    // The user leaves only with the last session.
    presence.leave(&node.ctx(), &room, SessionId(1), PresenceState::Left);
    assert!(!run_effects(&node, &mut presence).contains(&"alice left".to_owned()));
    presence.leave(&node.ctx(), &room, SessionId(2), PresenceState::Left);
    assert_eq!(
        run_effects(&node, &mut presence),
        ["report to n2", "alice left", "announce to n2"]
    );
}

#[test]
fn disconnected_holder_receives_report_on_reconnect() {
    let mut node = TestNode::among(&["n1", "n2"]);
    let mut presence = Presence::default();
    node.is_connected = false;
    let session = TestSession::new(1, &node.user_at("n1"));
    presence.join(
        &node.ctx(),
        &session,
        &node.room_at("n2"),
        JoinPresence::default(),
    );
    presence.tick(&node.ctx(), &ListenersAtN2, Set::default());
    assert!(run_effects(&node, &mut presence).is_empty());

    node.is_connected = true;
    presence.resync_with(&node.ctx(), &NodeId::new("n2").unwrap());
    assert_eq!(run_effects(&node, &mut presence), ["report to n2"]);
}

#[test]
fn online_query_needs_responses_from_all_owners() {
    let node = TestNode::among(&["n1", "n2"]);
    let users = vec![node.user_at("n1"), node.user_at("n2")];
    let complete = vec![(users[0].clone(), true), (users[1].clone(), false)];
    for (n2_response, expected) in [
        (Ok(Online(vec![false])), Some(complete)),
        (Err(Outcome::Unknown), None),
    ] {
        let (mut queries, (sender, result)) = (Queries::default(), std::sync::mpsc::channel());
        let caller = Caller::new(move |online| sender.send(online).unwrap());
        queries.begin(&node.ctx(), Query::Online(users.clone(), caller));
        // The query completes only after both responses. If n2's is missing, the entire query
        // fails.
        for reply in [Ok(Online(vec![true])), n2_response] {
            assert!(result.try_recv().is_err());
            let pending = queries.next_request().unwrap().then.unwrap();
            queries.resume(&node.ctx(), pending, Response::of::<CheckOnline>(reply));
        }
        assert_eq!(result.try_recv(), Ok(expected));
    }
}

use ringpost_base::id::Generation;

use super::*;
use crate::subsystem::Caller;
use crate::subsystem::testing::{TestNode, TestSession};

/// No user is online, and the node `n2` has listeners in each room.
struct ListenersAtN2;

impl Readership for ListenersAtN2 {
    fn is_online(&self, _: &StreamKey) -> bool {
        false
    }

    fn other_nodes(&self, _: &StreamKey) -> Vec<NodeId> {
        vec![NodeId::new("n2").unwrap()]
    }
}

/// Lets this node take its own reports, and returns what else presence wants.
fn carry_out(node: &TestNode, presence: &mut Presence<TestSession>) -> Vec<String> {
    let (ctx, mut wanted) = (node.ctx(), Vec::new());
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
                    presence.take_report(&ctx, &ListenersAtN2, (&me, &room), (extent, &members));
                presence.resume(&ctx, then.unwrap(), &outcome.into());
            }
            Effect::Request(request) => wanted.push(format!("report to {}", request.to)),
            Effect::Announce(to, _) => wanted.push(format!("announce to {to}")),
            Effect::Confirmed(..) => wanted.push("confirmed".to_owned()),
            Effect::UserChanged { user, joined, .. } => wanted.push(format!("{user} {joined}")),
            Effect::Notice(_) => wanted.push("notice".to_owned()),
        }
    }
    wanted
}

#[test]
fn a_user_joins_with_its_first_session_and_leaves_with_its_last() {
    let (node, mut presence) = (TestNode::among(&["n1", "n2"]), Presence::default());
    let (room, alice) = (node.room_at("n1"), UserId::new("alice").unwrap());
    let mut join = |id| {
        presence.join(
            &node.ctx(),
            &TestSession::new(id, &alice),
            &room,
            JoinPresence::default(),
        );
        carry_out(&node, &mut presence)
    };
    assert_eq!(
        join(1),
        ["report to n2", "alice true", "announce to n2", "confirmed"]
    );
    assert_eq!(join(2), ["report to n2", "confirmed"]);
    assert_eq!(presence.user_count(&room), 1);

    presence.leave(&node.ctx(), &room, SessionId(1), PresenceState::Left);
    assert!(!carry_out(&node, &mut presence).contains(&"alice false".to_owned()));
    presence.leave(&node.ctx(), &room, SessionId(2), PresenceState::Left);
    assert_eq!(
        carry_out(&node, &mut presence),
        ["report to n2", "alice false", "announce to n2"]
    );
}

#[test]
fn a_holder_without_a_connection_gets_its_report_with_the_next_one() {
    let (mut node, mut presence) = (TestNode::among(&["n1", "n2"]), Presence::default());
    node.is_connected = false;
    let session = TestSession::new(1, &node.user_at("n1"));
    presence.join(
        &node.ctx(),
        &session,
        &node.room_at("n2"),
        JoinPresence::default(),
    );
    presence.tick(&node.ctx(), &ListenersAtN2, Set::default());
    assert_eq!(carry_out(&node, &mut presence), [""; 0]);

    node.is_connected = true;
    presence.start_over_at(&node.ctx(), &NodeId::new("n2").unwrap());
    assert_eq!(carry_out(&node, &mut presence), ["report to n2"]);
}

#[test]
fn a_question_who_is_online_needs_the_answers_of_all_owners() {
    let node = TestNode::among(&["n1", "n2"]);
    let users = vec![node.user_at("n1"), node.user_at("n2")];
    let whole = vec![(users[0].clone(), true), (users[1].clone(), false)];
    for (of_n2, expected) in [
        (Answer::Online(vec![false]), Some(whole)),
        (Answer::None, None),
    ] {
        let (mut queries, (sender, result)) = (Queries::default(), std::sync::mpsc::channel());
        let caller = Caller::new(move |online| sender.send(online).unwrap());
        queries.begin(&node.ctx(), Query::Online(users.clone(), caller));
        for answer in [Answer::Online(vec![true]), of_n2] {
            assert!(result.try_recv().is_err());
            let awaited = queries.next_request().unwrap().then.unwrap();
            queries.resume(&node.ctx(), awaited, answer);
        }
        assert_eq!(result.try_recv(), Ok(expected));
    }
}

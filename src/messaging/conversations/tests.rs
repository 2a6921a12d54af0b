use std::sync::mpsc;

use ringpost_base::error::{ErrorCode, Rejection};
use ringpost_base::id::RoomName;
use ringpost_base::rpc::SafeInteger;
use ringpost_chat::Version;
use ringpost_protocol::client::conversation::{MemberOptions, MemberUpdate};

use super::*;
use crate::subsystem::Caller;
use crate::subsystem::testing::TestNode;

/// A call that adds one user from each node to a room owned by `n2`.
struct Addition {
    node: TestNode,
    conversations: Conversations<()>,
    result: mpsc::Receiver<Result<u64, Rejection>>,
}

impl Addition {
    fn begin() -> Self {
        let node = TestNode::among(&["n1", "n2"]);
        let mut conversations = Conversations::default();
        let (sender, result) = mpsc::channel();
        let users = vec![node.user_at("n1"), node.user_at("n2")];
        let update = MemberUpdate::new(users, Vec::new(), MemberOptions::default()).unwrap();
        let caller = Caller::new(move |result| sender.send(result).unwrap());
        let call = Call::UpdateMembers(node.room_at("n2"), update, caller);
        conversations.start_round(&node.ctx(), call.begin(&node.ctx()).unwrap());
        Self {
            node,
            conversations,
            result,
        }
    }

    /// Responds to requests until none are left. `owner` returns each step's result, or `None` to
    /// lose the request. Returns the kinds of steps that were sent.
    fn run(&mut self, owner: impl Fn(&NodeId, &Step) -> Option<StepResult>) -> Vec<String> {
        let mut kinds = Vec::new();
        while let Some(request) = self.next_request() {
            let response = match &request.request {
                Request::Steps(steps) => {
                    let kind = |step| format!("{step:?}").split(' ').next().unwrap().to_owned();
                    kinds.extend(steps.all.iter().map(kind));
                    let results: Option<_> = steps
                        .all
                        .iter()
                        .map(|step| owner(&request.to, step))
                        .collect();
                    results.map(ReplyBody::Steps).ok_or(Outcome::Unknown).into()
                }
                _ => Response::of::<ReadClock>(Ok(SafeInteger(0))),
            };
            self.conversations
                .resume(&self.node.ctx(), request.then.unwrap(), response);
        }
        kinds
    }

    /// Advances the call until it produces a request, and returns that request.
    fn next_request(&mut self) -> Option<PeerRequest<Pending>> {
        loop {
            match self.conversations.next_effect()? {
                Effect::Request(request) => return Some(request),
                Effect::Advance(stage, results) => {
                    let round = stage.advance(&self.node.ctx(), results)?;
                    self.conversations.start_round(&self.node.ctx(), round);
                }
                other => panic!("unexpected effect: {other:?}"),
            }
        }
    }

    fn wait(&mut self, time: Duration) {
        self.node.now += time;
        self.conversations.tick(&self.node.ctx());
    }
}

#[expect(
    clippy::unnecessary_wraps,
    reason = "matches the signature that `run` expects"
)]
/// Simulates owners on which every step succeeds. Reservations return version 7, and an update
/// above that version returns a count of 2.
fn accept_all(_: &NodeId, step: &Step) -> Option<StepResult> {
    Some(Ok(match step {
        Step::Reserve { .. } => StepOutput::Version(Version(7)),
        Step::Update {
            above: Version(7), ..
        } => StepOutput::Count(2),
        _ => StepOutput::Done,
    }))
}

#[test]
fn updates_room_once_every_user_has_a_slot() {
    let mut call = Addition::begin();
    assert_eq!(call.run(accept_all), ["Reserve", "Reserve", "Update"]);
    assert_eq!(call.result.try_recv(), Ok(Ok(2)));
}

#[test]
fn failed_reservation_releases_other_slots_and_skips_update() {
    let mut call = Addition::begin();
    // n2 rejects its reservation, so only the slot on n1 needs to be released.
    let n2_is_full = |node: &NodeId, step: &Step| match node.as_str() {
        "n2" => Some(Err(Outcome::TooMany)),
        _ => accept_all(node, step),
    };
    assert_eq!(call.run(n2_is_full), ["Reserve", "Reserve", "Release"]);
    assert_eq!(
        call.result.try_recv().unwrap().unwrap_err().code,
        ErrorCode::TooLarge
    );
}

#[test]
fn lost_update_is_retried_only_once_it_can_no_longer_arrive() {
    let mut call = Addition::begin();
    // Lose the update. It could still arrive within `DELAY_MAX`, so the retry must wait that long.
    call.run(|node, step| accept_all(node, step).filter(|_| !step.takes_new_version()));
    call.wait(DELAY_MAX / 2);
    assert_eq!(call.run(accept_all), [""; 0]);
    call.wait(DELAY_MAX / 2);
    assert_eq!(call.run(accept_all), ["Update"]);
    assert_eq!(call.result.try_recv(), Ok(Ok(2)));
}

#[test]
fn batch_completes_when_all_steps_finish_or_sender_times_out() {
    let mut node = TestNode::among(&["n1"]);
    let mut conversations = Conversations::default();
    let erase = |name| Step::EraseRoom {
        room: RoomName::new(name).unwrap(),
        id: None,
    };
    let steps = Steps {
        all: vec![erase("a"), erase("b")],
        not_after_ms: 0,
    };
    conversations.execute_steps(&node.ctx(), steps, 'r');
    let effects: Vec<_> = std::iter::from_fn(|| conversations.next_effect()).collect();
    let Ok([Effect::Step { .. }, Effect::Step { then, .. }]) = <[_; 2]>::try_from(effects) else {
        panic!("expected one effect per step");
    };
    // Only the second step completes. After the timeout, the first is reported as unknown.
    conversations.resume(&node.ctx(), then, owner::response(Ok(StepOutput::Count(3))));
    assert!(conversations.next_effect().is_none());

    node.now += 2 * node.settings.limits.request_timeout;
    conversations.tick(&node.ctx());
    let Some(Effect::Respond('r', response)) = conversations.next_effect() else {
        panic!("expected a response to the batch");
    };
    assert_eq!(
        response.body,
        ReplyBody::Steps(vec![Err(Outcome::Unknown), Ok(StepOutput::Count(3))])
    );
}

use std::sync::mpsc;

use ringpost_chat::features::erasure::EraseRoom;
use ringpost_chat::features::members::MembersQuery;
use ringpost_chat::features::members::UpdateMembers;
use ringpost_chat::features::room_data::ReadRoomData;
use ringpost_chat::features::room_index::Reserve;
use ringpost_chat::{Command, Data, Version};
use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_common::id::RoomName;
use ringpost_common::rpc::{Rpc as _, SafeInteger};
use ringpost_protocol::client::conversation::{MemberOptions, MemberUpdate};

use super::calls::Done;
use super::*;
use crate::subsystem::Caller;
use crate::subsystem::testing::TestNode;

/// The wall clock of every owner, which is far from that of the calling node.
const OWNER_MS: u64 = 5000;

/// A workflow that runs on `n1`, in a cluster of two nodes.
struct Running<T> {
    node: TestNode,
    conversations: Conversations<()>,
    result: mpsc::Receiver<Result<T, Rejection>>,
    /// The `not_after_ms` of each batch that has been sent.
    deadlines: Vec<u64>,
}

/// Starts adding one user from each node to a room owned by `n2`.
fn addition() -> Running<u64> {
    Running::begin(|node, done| {
        let users = vec![node.user_at("n1"), node.user_at("n2")];
        let update = MemberUpdate::new(users, Vec::new(), MemberOptions::default()).unwrap();
        calls::update_members(node.room_at("n2"), update, done)
    })
}

/// Starts a single command for a room owned by `n2`.
fn single<C: Command>(command: fn(RoomName) -> C) -> Running<C::Reply> {
    Running::begin(|node, done| calls::run(command(node.room_at("n2")), calls::rejection, done))
}

fn erase(room: RoomName) -> EraseRoom {
    EraseRoom { room, id: None }
}

impl<T: Send + 'static> Running<T> {
    fn begin(workflow: impl FnOnce(&TestNode, Done<T>) -> Workflow) -> Self {
        let node = TestNode::among(&["n1", "n2"]);
        let mut conversations = Conversations::default();
        let (sender, result) = mpsc::channel();
        let done = Caller::new(move |result| sender.send(result).unwrap());
        let round = workflow(&node, done).advance(&node.ctx()).unwrap();
        conversations.start_round(&node.ctx(), round);
        Self {
            node,
            conversations,
            result,
            deadlines: Vec::new(),
        }
    }

    /// Responds to requests until none are left. `owner` returns each command's result, or `None`
    /// to lose the request. Returns the names of the commands that were sent.
    fn run(&mut self, owner: impl Fn(&NodeId, &Call) -> Option<CommandResult>) -> Vec<String> {
        let mut names = Vec::new();
        while let Some(request) = self.next_request() {
            let Request::Call(call) = &request.request else {
                panic!("unexpected request: {request:?}");
            };
            let response = if let Ok(batch) = call.decode::<RunCommands>() {
                self.deadlines.push(batch.not_after_ms);
                let commands = batch.commands.iter();
                names.extend(commands.clone().map(|call| call.name.to_string()));
                let results: Option<_> = commands.map(|call| owner(&request.to, call)).collect();
                Response::of::<RunCommands>(results.ok_or(Outcome::Unknown))
            } else {
                assert_eq!(call.name, ReadClock::NAME);
                Response::of::<ReadClock>(Ok(SafeInteger(OWNER_MS)))
            };
            self.conversations
                .resume(&self.node.ctx(), request.then.unwrap(), response);
        }
        names
    }

    /// Advances the workflow until it produces a request, and returns that request.
    fn next_request(&mut self) -> Option<PeerRequest<Pending>> {
        loop {
            match self.conversations.next_effect()? {
                Effect::Request(request) => return Some(request),
                Effect::Advance(workflow) => {
                    let round = workflow.advance(&self.node.ctx())?;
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

/// Simulates owners on which every command succeeds. Reservations return version 7, and an update
/// above that version returns a count of 2.
#[expect(
    clippy::unnecessary_wraps,
    reason = "matches the signature that `run` expects"
)]
fn accept_all(_: &NodeId, call: &Call) -> Option<CommandResult> {
    Some(Ok(match call.decode::<UpdateMembers>() {
        Ok(update) if update.above == Version(7) => Payload::new(2_u64),
        _ if call.name == Reserve::NAME => Payload::new(Version(7)),
        _ => Payload::new(()),
    }))
}

#[test]
fn updates_room_once_every_user_has_a_slot() {
    let mut call = addition();
    assert_eq!(
        call.run(accept_all),
        ["reserve", "reserve", "update_members"]
    );
    assert_eq!(call.result.try_recv(), Ok(Ok(2)));
}

#[test]
fn failed_reservation_releases_other_slots_and_skips_update() {
    let mut call = addition();
    // n2 rejects its reservation, so only the slot on n1 needs to be released.
    let n2_is_full = |node: &NodeId, command: &Call| match node.as_str() {
        "n2" => Some(Err(Outcome::TooMany)),
        _ => accept_all(node, command),
    };
    assert_eq!(call.run(n2_is_full), ["reserve", "reserve", "release"]);
    assert_eq!(
        call.result.try_recv().unwrap().unwrap_err().code,
        ErrorCode::TooLarge
    );
}

#[test]
fn lost_update_is_retried_only_once_it_can_no_longer_arrive() {
    let mut call = addition();
    // Lose the update. It could still arrive within `DELAY_MAX`, so the retry must wait that long.
    call.run(|node, command| {
        accept_all(node, command).filter(|_| command.name != UpdateMembers::NAME)
    });
    call.wait(DELAY_MAX / 2);
    assert_eq!(call.run(accept_all), [""; 0]);
    call.wait(DELAY_MAX / 2);
    assert_eq!(call.run(accept_all), ["update_members"]);
    assert_eq!(call.result.try_recv(), Ok(Ok(2)));
}

#[test]
fn write_carries_a_deadline_on_the_owners_clock() {
    let mut call = single(erase);
    call.run(|_, _| Some(Err(Outcome::Busy)));
    // A retry must not be able to run after its round has timed out.
    let timeout = call.node.settings.limits.request_timeout;
    call.wait(timeout.saturating_sub(Duration::from_millis(100)));
    call.run(|_, _| Some(Ok(Payload::new(3_u64))));
    assert_eq!(
        call.deadlines,
        [OWNER_MS + millis(DELAY_MAX), OWNER_MS + 100]
    );
    assert_eq!(call.result.try_recv(), Ok(Ok(3)));
}

#[test]
fn owner_rejects_a_write_after_its_deadline() {
    let node = TestNode::among(&["n1"]);
    let ctx = node.ctx();
    let start = |not_after_ms| {
        let handler = ringpost_chat::Handler::of::<EraseRoom>();
        let call = Call::new(erase(node.room_at("n1")));
        owner::start(
            &ctx,
            &mut node.streams(),
            handler,
            call,
            not_after_ms,
            'r',
            drop,
        )
    };
    assert_eq!(start(ctx.unix_ms()), Ok(()));
    assert_eq!(start(ctx.unix_ms() - 1), Err('r'));
    assert_eq!(node.counters.member_steps_late.get(), 1);
}

#[test]
fn only_a_list_fails_fast_if_its_partition_is_unavailable() {
    let unavailable = |_: &NodeId, _: &Call| Some(Err(Outcome::Unreachable));
    let mut query = Running::begin(|node, done| {
        let all = MembersQuery {
            after: None,
            limit: 1,
        };
        calls::list_members(node.room_at("n2"), all, None, done)
    });
    query.run(unavailable);
    let rejection = query.result.try_recv().unwrap().unwrap_err();
    assert_eq!(rejection.code, ErrorCode::Unreachable);

    let mut read = single(|room| ReadRoomData { room });
    read.run(unavailable);
    read.wait(Duration::from_millis(50));
    assert_eq!(read.run(unavailable), ["read_room_data"]);

    let mut write = single(erase);
    write.run(unavailable);
    write.wait(Duration::from_millis(50));
    assert_eq!(write.run(unavailable), ["erase_room"]);
    assert!(write.result.try_recv().is_err());
}

#[test]
fn query_is_retried_if_its_owner_is_disconnected() {
    let mut query = single(|room| ReadRoomData { room });
    let pending = query.next_request().unwrap().then.unwrap();
    query
        .conversations
        .resume(&query.node.ctx(), pending, Outcome::Unreachable.into());
    query.wait(Duration::from_millis(50));
    query.run(|_, _| Some(Ok(Payload::new(Data::default()))));
    assert_eq!(query.result.try_recv(), Ok(Ok(Data::default())));
}

#[test]
fn batch_completes_when_all_commands_finish_or_sender_times_out() {
    let mut node = TestNode::among(&["n1"]);
    let mut conversations = Conversations::default();
    let commands = ["a", "b"].map(|name| Call::new(erase(RoomName::new(name).unwrap())));
    let batch = RunCommands {
        commands: commands.into(),
        not_after_ms: 0,
    };
    conversations.execute(&node.ctx(), batch, 'r');
    let effects: Vec<_> = std::iter::from_fn(|| conversations.next_effect()).collect();
    let Ok([Effect::Execute { .. }, Effect::Execute { then, .. }]) = <[_; 2]>::try_from(effects)
    else {
        panic!("expected one effect per command");
    };
    // Only the second command completes. After the timeout, the first is reported as unknown.
    conversations.resume(&node.ctx(), then, Response::of::<EraseRoom>(Ok(3)));
    assert!(conversations.next_effect().is_none());

    node.now += 2 * node.settings.limits.request_timeout;
    conversations.tick(&node.ctx());
    let Some(Effect::Respond('r', response)) = conversations.next_effect() else {
        panic!("expected a response to the batch");
    };
    assert_eq!(
        response.into_reply::<RunCommands>(),
        Ok(vec![Err(Outcome::Unknown), Ok(Payload::new(3_u64))])
    );
}

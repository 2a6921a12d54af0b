//! Backend requests that run into an unresponsive node, a full queue or a stopping node.

use std::sync::Arc;

use futures_util::FutureExt as _;
use ringpost_common::error::{ErrorCode, Outcome};
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_common::rpc::SafeInteger;
use ringpost_protocol::api::sessions::{CustomClose, Selection, SessionAction, SessionCommand};
use ringpost_protocol::client::{Qos, Recipient, SendMeta, SendRequest};
use ringpost_protocol::link::{ReplyBody, Request};
use tokio_util::sync::CancellationToken;

use super::request_self;
use crate::handler::Handle;
use crate::router::testing::{session, standalone_node, with_silent_peer};
use crate::service::BackendService;
use crate::session::{Permissions, SessionCommands};

fn bob() -> UserId {
    UserId::new("bob").unwrap()
}

/// Builds a command that closes all of Bob's sessions with the close code `code`.
fn close(code: u16) -> SessionCommand {
    let close = CustomClose {
        code,
        other_code: code,
        reason: "banned".into(),
    };
    SessionCommand {
        sessions: Selection::of(Some(bob())),
        action: SessionAction::Close(Some(close)),
    }
}

#[test]
fn commands_for_anonymous_clients_are_bounded_and_do_not_block_others() {
    let router = Arc::new(with_silent_peer().0);
    let _executor = SessionCommands::start(
        &router,
        Arc::new(Permissions::new(Arc::clone(&router))),
        None,
    );
    let submit = |command| request_self(&router, Request::call::<SessionCommand>(command));
    let for_anonymous = SessionCommand {
        sessions: Selection::of(None),
        ..close(4501)
    };
    // Submit commands for anonymous clients until one is rejected as `Busy`.
    let mut responses = (0..1000).map(|_| submit(for_anonymous.clone()).try_recv());
    assert_eq!(
        responses.find_map(Result::ok),
        Some((Outcome::Busy, ReplyBody::None))
    );
    // A command for a named user still runs. Bob has no sessions, so it closes none.
    let response = submit(close(4501)).try_recv();
    assert_eq!(
        response,
        Ok((
            Outcome::Done,
            ReplyBody::of::<SessionCommand>(SafeInteger(0))
        ))
    );
}

#[tokio::test]
async fn paced_messages_leave_capacity_for_others() {
    let service = BackendService::new(Arc::new(with_silent_peer().0));
    let from = bob();
    let body = format!("\"{}\"", "x".repeat(1 << 20));
    let message = |number: usize| SendRequest {
        id: "id".into(),
        to: Recipient::Stream(StreamKey::Room(
            RoomName::new(&format!("r{number}")).unwrap(),
        )),
        body: body.as_str().into(),
        qos: Qos::AtLeastOnce,
        notify: false,
        echo: true,
        meta: SendMeta::default(),
    };
    // No message receives a receipt, because the peer is silent.
    let messages: Vec<_> = (0..100).map(message).collect();
    let mut paced: Vec<_> = messages
        .iter()
        .map(|request| Box::pin(service.send_paced(&from, request, None)))
        .collect();
    for send in &mut paced {
        assert!(tokio::task::unconstrained(send).now_or_never().is_none());
    }
    // An immediate receipt would be a rejection. There is none, so the message was queued.
    let receipt = service.send(&from, &message(100), None).try_recv();
    assert!(receipt.is_err(), "{receipt:?}");
}

#[tokio::test]
async fn a_handle_rejects_writes_that_could_no_longer_be_archived() {
    let router = Arc::new(standalone_node(1 << 20).0);
    let handle = Handle::new(
        Arc::clone(&router),
        Arc::new(BackendService::new(Arc::clone(&router))),
        Arc::new(Permissions::new(Arc::clone(&router))),
        CancellationToken::new(),
    );
    let room = handle.room(&RoomName::new("r").unwrap());
    router.cluster.start_rejecting_writes();
    let receipt = room.send(&bob(), "late").into_future().now_or_never();
    assert_eq!(receipt, Some(ErrorCode::Unreachable.into()));
    let removed = room.remove_member(&bob()).now_or_never();
    assert_eq!(removed, Some(Err(ErrorCode::Unreachable.into())));
}

#[test]
fn unsubscribe_invalidates_only_joins_of_its_room() {
    let (router, _) = with_silent_peer();
    let session = session(&router, &bob());
    let rooms = ["a", "b"].map(|name| RoomName::new(name).unwrap());
    let may_enter = |rooms| session.unless_unsubscribed(rooms, || ()).is_some();
    session.set_pending_joins(rooms.clone());
    session.note_unsubscribe(Some(&RoomName::new("other").unwrap()));
    assert!(may_enter(&rooms[..]));
    session.note_unsubscribe(Some(&rooms[0]));
    assert!(!may_enter(&rooms[..]) && may_enter(&rooms[1..]));
    // `None` unsubscribes from every room.
    session.note_unsubscribe(None);
    assert!(!may_enter(&rooms[1..]));
}

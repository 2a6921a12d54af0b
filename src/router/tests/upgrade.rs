//! A cluster in which one node is older.

use std::sync::mpsc;

use super::counting::{link, message};
use super::{doubtful, session, user_of, written};
use crate::id::RoomName;
use crate::protocol::{Qos, SendKind};

#[test]
fn conversations_and_changes_are_refused_while_an_older_node_lives() {
    let (router, _) = doubtful();
    let user = user_of(&router);
    let session = session(&router, &user);
    let is_held_back = |id, kind| {
        let mut send = message(id, (&user).into(), Qos::AtLeastOnce);
        send.meta.kind = kind;
        router.send(&session, &send);
        written(&session).contains("until node n2 is upgraded")
    };
    let edit = || SendKind::Edit { target: "m".into() };
    assert!(!is_held_back("e1", edit()));

    router.note_older_peer(&link(&router).member);
    assert!(is_held_back("e2", edit()));
    assert!(!is_held_back("m", SendKind::Message));
    let (done, result) = mpsc::channel();
    let room = RoomName::new("r").unwrap();
    router.erase_room(room, move |result| done.send(result).unwrap());
    assert!(result.try_recv().unwrap().is_err());
}

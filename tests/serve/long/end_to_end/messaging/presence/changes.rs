//! `presence_change` events for users and rooms, with subscribers on any node.

use std::time::{Duration, Instant};

use ringpost_testkit::{Client, Cluster, Signal, TIMEOUT};
use serde_json::{Value, json};

/// A user who reconnects within this time is never reported as offline.
const OFFLINE_GRACE: Duration = Duration::from_secs(1);
/// A user who stays disconnected for this long is reported as having left their rooms.
const LEAVE_GRACE: Duration = Duration::from_secs(5);

fn session(cluster: &Cluster, index: usize, user: &str) -> Client {
    let url = format!("{}&redirect=never", cluster.nodes[index].url(user));
    let mut client = Client::connect(&url).expect("the handshake succeeds");
    client.expect("welcome");
    client
}

fn send_request(client: &mut Client, request: &Value) -> Value {
    client.send_json(request);
    let id = request["id"]
        .as_str()
        .expect("the request has an ID")
        .to_owned();
    client.reply_to(&id, TIMEOUT)
}

/// Waits for the next presence change for `user` and checks the new state. The timeout leaves
/// enough time to detect a crashed node.
#[track_caller]
fn expect_presence(client: &mut Client, user: &str, online: bool) {
    let change = client.find(2 * TIMEOUT, |message| {
        message["type"] == "presence_change" && message["user"] == user
    });
    assert_eq!(
        change.expect("a presence change arrives")["online"],
        online,
        "{user}"
    );
}

#[test]
fn subscriber_on_any_node_receives_each_change_once() {
    let cluster = Cluster::of(3, &[]);
    for at in 0..3 {
        let mut watcher = session(&cluster, at, &format!("watcher-{at}"));
        let users: Vec<_> = (0..3)
            .map(|owner| cluster.user_of(owner, &format!("seen-by-{at}-")))
            .collect();
        let request = json!({"type":"presence","id":"p","users":users,"subscribe":true});
        let presence = send_request(&mut watcher, &request);
        assert!(users.iter().all(|user| presence["online"][user] == false));
        // Each user opens one session on their owner, and then a guest session.
        for (index, user) in users.iter().enumerate() {
            let first = session(&cluster, index, user);
            expect_presence(&mut watcher, user, true);
            let second = session(&cluster, (index + 1) % 3, user);
            first.close();
            second.close();
            // The user goes offline only when both sessions have closed, so there is no change in
            // between.
            expect_presence(&mut watcher, user, false);
        }
        watcher.assert_quiet_and_alive();
    }
}

#[test]
fn quick_reconnects_and_unsubscribed_users_cause_no_events() {
    let cluster = Cluster::of(2, &[]);
    let mut watcher = session(&cluster, 0, "watcher");
    let user = cluster.user_of(1, "a");
    let fence = cluster.user_of(1, "b");
    let mut first = Some(session(&cluster, 1, &user));
    let request = json!({"type":"presence","id":"p","users":[user, fence],"subscribe":true});
    assert_eq!(send_request(&mut watcher, &request)["online"][&user], true);
    let start = Instant::now();
    for index in [0, 1, 0] {
        first.take().expect("the user has a session").close();
        first = Some(session(&cluster, index, &user));
    }
    // A node reports a user as offline once the owner has said so twice, 1 s apart. If the
    // reconnects took longer than that, both queries may have landed in gaps between sessions.
    let elapsed = start.elapsed();
    let other = session(&cluster, 0, &fence);
    let mut change = watcher.expect("presence_change");
    while change["user"] != fence {
        // A new subscriber may receive a redundant "online" event.
        let is_spurious = elapsed < OFFLINE_GRACE && change["online"] != true;
        assert!(!is_spurious, "{change} after {elapsed:?}");
        change = watcher.expect("presence_change");
    }
    assert_eq!(change["online"], true, "{change}");
    let request = json!({"type":"presence","id":"q","users":[user],"subscribe":false});
    assert_eq!(send_request(&mut watcher, &request)["online"][&user], true);
    first.take().expect("the user has a session").close();
    other.close();
    // Both users go offline together, so any event for `user` would arrive before the one for
    // `fence`. A redundant "online" event from before the unsubscribe may still be in flight.
    let mut change = watcher.expect("presence_change");
    if change["user"] == user && change["online"] == true {
        change = watcher.expect("presence_change");
    }
    assert_eq!(
        (&change["user"], &change["online"]),
        (&json!(fence), &json!(false))
    );
}

#[test]
fn node_crash_takes_only_its_own_sessions_offline() {
    let mut cluster = Cluster::of(3, &[]);
    let mut watcher = session(&cluster, 0, "watcher");
    // The node that will crash owns both users. One is connected to it, and the other is a guest on
    // another node.
    let owned: Vec<_> = cluster.users_of(2, "owned", 2);
    let lost = session(&cluster, 2, &owned[0]);
    let kept = session(&cluster, 1, &owned[1]);
    let request = json!({"type":"presence","id":"p","users":owned,"subscribe":true});
    let presence = send_request(&mut watcher, &request);
    assert!(owned.iter().all(|user| presence["online"][user] == true));
    cluster.nodes[2].signal(Signal::Kill);
    expect_presence(&mut watcher, &owned[0], false);
    drop(lost);
    // The new owners report changes for both users.
    kept.close();
    expect_presence(&mut watcher, &owned[1], false);
    let back = session(&cluster, 1, &owned[0]);
    expect_presence(&mut watcher, &owned[0], true);
    back.close();
}

#[test]
fn room_subscriber_need_not_be_a_member() {
    let cluster = Cluster::reserve(3)
        .with_rules("[[room]]\nname = \"*\"\nannounce = false")
        .started();
    let mut watcher = session(&cluster, 0, "watcher");
    let request = json!({"type":"presence","id":"p","room":"lobby","subscribe":true});
    assert_eq!(send_request(&mut watcher, &request)["count"], 0);
    let mut members: Vec<_> = (0..3)
        .map(|index| session(&cluster, index, &format!("member-{index}")))
        .collect();
    let join = json!({"type":"join","id":"j","room":"lobby"});
    for (index, member) in members.iter_mut().enumerate() {
        assert_eq!(send_request(member, &join)["status"], "joined");
        let change = watcher.expect("presence_change");
        let joined = json!([format!("member-{index}")]);
        assert_eq!(change["room"], "lobby");
        assert_eq!((&change["joined"], &change["left"]), (&joined, &json!([])));
        assert_eq!(change["count"], index + 1);
    }
    let leave = json!({"type":"leave","id":"l","room":"lobby"});
    assert_eq!(send_request(&mut members[1], &leave)["status"], "left");
    let change = watcher.expect("presence_change");
    assert_eq!(
        (&change["left"], &change["count"]),
        (&json!(["member-1"]), &json!(2))
    );
    // Members receive no `joined` or `left` events, because the rule sets `announce = false`.
    for member in &mut members {
        member.assert_quiet_and_alive();
    }
}

/// Opens a session on node `index` and joins the lobby.
fn member(cluster: &Cluster, index: usize, user: &str) -> Client {
    let mut member = session(cluster, index, user);
    let join = json!({"type":"join","id":"j","room":"lobby"});
    assert_eq!(send_request(&mut member, &join)["status"], "joined");
    member
}

/// Waits until the lobby's user count changes to `count`. Returns the event's `joined` and `left`
/// lists.
#[track_caller]
fn expect_count(watcher: &mut Client, count: usize) -> (Value, Value) {
    let change = watcher.find(2 * TIMEOUT, |message| {
        message["type"] == "presence_change" && message["count"] == count
    });
    let change = change.expect("a presence change arrives");
    (change["joined"].clone(), change["left"].clone())
}

#[test]
fn room_count_is_correct_after_a_reconnect() {
    let cluster = Cluster::of(3, &[]);
    let mut members: Vec<_> = ["ann", "bob", "cyd"]
        .iter()
        .enumerate()
        .map(|(index, user)| member(&cluster, index, user))
        .collect();
    let nobody = || (json!([]), json!([]));
    let mut watcher = session(&cluster, 0, "watcher");
    let request = json!({"type":"presence","id":"p","room":"lobby","subscribe":true});
    assert_eq!(send_request(&mut watcher, &request)["count"], 3);
    let closed = Instant::now();
    members.remove(1).close();
    assert_eq!(expect_count(&mut watcher, 2), nobody());
    members.push(member(&cluster, 0, "dan"));
    assert_eq!(expect_count(&mut watcher, 3), (json!(["dan"]), json!([])));
    members.push(member(&cluster, 2, "bob"));
    // On a busy machine, bob may reconnect too late and be reported as having left.
    let in_time = closed.elapsed() < LEAVE_GRACE;
    let change = expect_count(&mut watcher, 4);
    if in_time {
        assert_eq!(change, nobody());
        watcher.assert_quiet_and_alive();
    }
}

#[test]
fn room_count_is_correct_after_the_owner_crashes() {
    let mut cluster = Cluster::of(3, &[]);
    let owner = cluster.owner("lobby");
    let one = (owner + 1) % 3;
    let other = (owner + 2) % 3;
    let _stay = [member(&cluster, one, "ann"), member(&cluster, other, "bob")];
    let lost = member(&cluster, owner, "cyd");
    let mut watcher = session(&cluster, one, "watcher");
    let request = json!({"type":"presence","id":"p","room":"lobby","subscribe":true});
    assert_eq!(send_request(&mut watcher, &request)["count"], 3);
    cluster.nodes[owner].signal(Signal::Kill);
    drop(lost);
    expect_count(&mut watcher, 2);
    // The user reconnects before being reported as having left.
    let _back = member(&cluster, other, "cyd");
    expect_count(&mut watcher, 3);
}

#[test]
fn client_that_ignores_pings_is_reported_as_offline() {
    let args = ["--heartbeat-interval", "4s", "--heartbeat-timeout", "4s"];
    let cluster = Cluster::of(2, &args);
    let user = cluster.user_of(0, "user");
    let room = cluster.user_of(1, "room");
    let mut silent = session(&cluster, 0, &user);
    silent.send_json(&json!({"type":"join","id":"j","room":room}));
    assert_eq!(silent.reply_to("j", TIMEOUT)["status"], "joined");
    let mut watcher = session(&cluster, 1, "watcher");
    let requests = [json!({"users":[user]}), json!({"room":room})];
    for (id, mut request) in ["p", "q"].into_iter().zip(requests) {
        request["type"] = json!("presence");
        request["id"] = json!(id);
        request["subscribe"] = json!(true);
        send_request(&mut watcher, &request);
    }
    // The test stops reading from this client, so it ignores pings while its connection stays open.
    let gone = watcher.find(2 * TIMEOUT, |m| {
        m["type"] == "presence_change" && m["room"] == *room
    });
    assert_eq!(gone.expect("a presence change arrives")["count"], 0);
    expect_presence(&mut watcher, &user, false);
    drop(silent);
}

#[test]
fn limits_the_number_of_watched_users_per_session() {
    let cluster = Cluster::of(1, &[]);
    let mut watcher = session(&cluster, 0, "watcher");
    for page in 0..4 {
        let users: Vec<_> = (0..256).map(|n| format!("user-{page}-{n}")).collect();
        let request = json!({"type":"presence","id":"p","users":users,"subscribe":true});
        assert!(send_request(&mut watcher, &request)["online"].is_object());
    }
    let one_more = json!({"type":"presence","id":"p","users":["x"],"subscribe":true});
    assert_eq!(
        send_request(&mut watcher, &one_more)["error"]["code"],
        "not_allowed"
    );
    let already_watched = json!({"type":"presence","id":"p","users":["user-0-0"],"subscribe":true});
    assert!(send_request(&mut watcher, &already_watched)["online"].is_object());
    let without_subscribe = json!({"type":"presence","id":"p","users":["x"]});
    assert!(send_request(&mut watcher, &without_subscribe)["online"].is_object());
    let user = session(&cluster, 0, "user-3-255");
    let change = watcher.find(TIMEOUT, |m| m["type"] == "presence_change");
    assert_eq!(
        change.expect("a presence change arrives")["user"],
        "user-3-255"
    );
    user.close();
}

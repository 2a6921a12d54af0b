//! `presence_change` of users and rooms, with subscribers at any node.

use std::time::{Duration, Instant};

use ringpost_testkit::{Client, Cluster, PATIENCE, Signal};
use serde_json::{Value, json};

/// A user who reconnects within this time is not reported as offline.
const AT_ONCE: Duration = Duration::from_secs(1);
/// A user who does not reconnect within this time is reported to have left its rooms.
const GONE: Duration = Duration::from_secs(5);

fn session(cluster: &Cluster, index: usize, user: &str) -> Client {
    let url = format!("{}&redirect=never", cluster.nodes[index].url(user));
    let mut client = Client::connect(&url).expect("the handshake succeeds");
    client.expect("welcome");
    client
}

fn ask(client: &mut Client, request: &Value) -> Value {
    client.send_json(request);
    let id = request["id"]
        .as_str()
        .expect("the request has an id")
        .to_owned();
    client.reply_to(&id, PATIENCE)
}

/// Waits for the next change of a user and checks the state. The timeout is enough to notice a dead node.
#[track_caller]
fn hears(client: &mut Client, user: &str, online: bool) {
    let change = client.find(2 * PATIENCE, |message| {
        message["type"] == "presence_change" && message["user"] == user
    });
    assert_eq!(
        change.expect("a presence change arrives")["online"],
        online,
        "{user}"
    );
}

#[test]
fn a_subscriber_gets_each_change_of_a_user_once_at_any_node() {
    let cluster = Cluster::of(3, &[]);
    for at in 0..3 {
        let mut watcher = session(&cluster, at, &format!("watcher-{at}"));
        let users: Vec<_> = (0..3)
            .map(|owner| cluster.user_of(owner, &format!("seen-by-{at}-")))
            .collect();
        let request = json!({"type":"presence","id":"p","users":users,"subscribe":true});
        let presence = ask(&mut watcher, &request);
        assert!(users.iter().all(|user| presence["online"][user] == false));
        // Each user has a session at its owner, and then another one as a guest.
        for (index, user) in users.iter().enumerate() {
            let first = session(&cluster, index, user);
            hears(&mut watcher, user, true);
            let second = session(&cluster, (index + 1) % 3, user);
            first.close();
            second.close();
            // The user is offline only after both sessions have ended, so this is the next change.
            hears(&mut watcher, user, false);
        }
        watcher.assert_quiet_and_alive();
    }
}

#[test]
fn a_quick_reconnect_causes_no_change_and_unsubscribed_sessions_get_none() {
    let cluster = Cluster::of(2, &[]);
    let mut watcher = session(&cluster, 0, "watcher");
    let (user, fence) = (cluster.user_of(1, "a"), cluster.user_of(1, "b"));
    let mut first = Some(session(&cluster, 1, &user));
    let request = json!({"type":"presence","id":"p","users":[user, fence],"subscribe":true});
    assert_eq!(ask(&mut watcher, &request)["online"][&user], true);
    let start = Instant::now();
    for index in [0, 1, 0] {
        first.take().expect("the user has a session").close();
        first = Some(session(&cluster, index, &user));
    }
    // A node reports a user as offline if the owner says so twice, 1 s apart. If the reconnects have taken longer, both
    // answers may be true, each between two other sessions.
    let took = start.elapsed();
    let other = session(&cluster, 0, &fence);
    let mut change = watcher.expect("presence_change");
    while change["user"] != fence {
        // A new subscriber may be told again that the user is online.
        let is_news = took < AT_ONCE && change["online"] != true;
        assert!(!is_news, "{change} after {took:?}");
        change = watcher.expect("presence_change");
    }
    assert_eq!(change["online"], true, "{change}");
    let request = json!({"type":"presence","id":"q","users":[user],"subscribe":false});
    assert_eq!(ask(&mut watcher, &request)["online"][&user], true);
    first.take().expect("the user has a session").close();
    other.close();
    // Both users go offline at the same time, so a change of `user` would come by then. A repeated "online" from before
    // `q` may still arrive.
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
fn after_the_death_of_a_node_only_users_who_were_connected_to_it_are_offline() {
    let mut cluster = Cluster::of(3, &[]);
    let mut watcher = session(&cluster, 0, "watcher");
    // The node that will die owns both users. One is connected to it, and the other one to another node.
    let owned: Vec<_> = cluster.users_of(2, "owned", 2);
    let lost = session(&cluster, 2, &owned[0]);
    let kept = session(&cluster, 1, &owned[1]);
    let request = json!({"type":"presence","id":"p","users":owned,"subscribe":true});
    let presence = ask(&mut watcher, &request);
    assert!(owned.iter().all(|user| presence["online"][user] == true));
    cluster.nodes[2].signal(Signal::Kill);
    hears(&mut watcher, &owned[0], false);
    drop(lost);
    // The new owners report changes of both users.
    kept.close();
    hears(&mut watcher, &owned[1], false);
    let back = session(&cluster, 1, &owned[0]);
    hears(&mut watcher, &owned[0], true);
    back.close();
}

#[test]
fn a_subscriber_of_a_room_need_not_be_a_member() {
    let cluster = Cluster::reserve(3)
        .with_rules("[[room]]\nname = \"*\"\nannounce = false")
        .started();
    let mut watcher = session(&cluster, 0, "watcher");
    let request = json!({"type":"presence","id":"p","room":"lobby","subscribe":true});
    assert_eq!(ask(&mut watcher, &request)["count"], 0);
    let mut members: Vec<_> = (0..3)
        .map(|index| session(&cluster, index, &format!("member-{index}")))
        .collect();
    let enter = json!({"type":"join","id":"j","room":"lobby"});
    for (index, member) in members.iter_mut().enumerate() {
        assert_eq!(ask(member, &enter)["status"], "joined");
        let change = watcher.expect("presence_change");
        let joined = json!([format!("member-{index}")]);
        assert_eq!(change["room"], "lobby");
        assert_eq!((&change["joined"], &change["left"]), (&joined, &json!([])));
        assert_eq!(change["count"], index + 1);
    }
    let leave = json!({"type":"leave","id":"l","room":"lobby"});
    assert_eq!(ask(&mut members[1], &leave)["status"], "left");
    let change = watcher.expect("presence_change");
    assert_eq!(
        (&change["left"], &change["count"]),
        (&json!(["member-1"]), &json!(2))
    );
    // Members get no `joined` or `left`, because the rule has `announce = false`.
    for member in &mut members {
        member.assert_quiet_and_alive();
    }
}

/// Opens a session at this node, and joins the lobby.
fn member(cluster: &Cluster, index: usize, user: &str) -> Client {
    let mut member = session(cluster, index, user);
    let enter = json!({"type":"join","id":"j","room":"lobby"});
    assert_eq!(ask(&mut member, &enter)["status"], "joined");
    member
}

/// Waits for a change of the lobby to this count. Returns the users who have joined and left.
#[track_caller]
fn hears_count(watcher: &mut Client, count: usize) -> (Value, Value) {
    let change = watcher.find(2 * PATIENCE, |message| {
        message["type"] == "presence_change" && message["count"] == count
    });
    let change = change.expect("a presence change arrives");
    (change["joined"].clone(), change["left"].clone())
}

#[test]
fn the_count_of_a_room_is_right_after_a_user_has_reconnected() {
    let cluster = Cluster::of(3, &[]);
    let mut members: Vec<_> = ["ann", "bob", "cyd"]
        .iter()
        .enumerate()
        .map(|(index, user)| member(&cluster, index, user))
        .collect();
    let nobody = || (json!([]), json!([]));
    let mut watcher = session(&cluster, 0, "watcher");
    let request = json!({"type":"presence","id":"p","room":"lobby","subscribe":true});
    assert_eq!(ask(&mut watcher, &request)["count"], 3);
    let closed = Instant::now();
    members.remove(1).close();
    assert_eq!(hears_count(&mut watcher, 2), nobody());
    members.push(member(&cluster, 0, "dan"));
    assert_eq!(hears_count(&mut watcher, 3), (json!(["dan"]), json!([])));
    members.push(member(&cluster, 2, "bob"));
    // On a busy machine bob may have reconnected too late, and the watcher was told that he has left.
    let in_time = closed.elapsed() < GONE;
    let change = hears_count(&mut watcher, 4);
    if in_time {
        assert_eq!(change, nobody());
        watcher.assert_quiet_and_alive();
    }
}

#[test]
fn the_count_of_a_room_is_right_after_its_owner_has_died() {
    let mut cluster = Cluster::of(3, &[]);
    let owner = cluster.owner("lobby");
    let (one, other) = ((owner + 1) % 3, (owner + 2) % 3);
    let _stay = [member(&cluster, one, "ann"), member(&cluster, other, "bob")];
    let lost = member(&cluster, owner, "cyd");
    let mut watcher = session(&cluster, one, "watcher");
    let request = json!({"type":"presence","id":"p","room":"lobby","subscribe":true});
    assert_eq!(ask(&mut watcher, &request)["count"], 3);
    cluster.nodes[owner].signal(Signal::Kill);
    drop(lost);
    hears_count(&mut watcher, 2);
    // The user reconnects before it is reported to have left.
    let _back = member(&cluster, other, "cyd");
    hears_count(&mut watcher, 3);
}

#[test]
fn a_client_that_answers_no_pings_is_reported_as_offline() {
    let args = ["--heartbeat-interval", "4s", "--heartbeat-timeout", "4s"];
    let cluster = Cluster::of(2, &args);
    let (user, room) = (cluster.user_of(0, "user"), cluster.user_of(1, "room"));
    let mut silent = session(&cluster, 0, &user);
    silent.send_json(&json!({"type":"join","id":"j","room":room}));
    assert_eq!(silent.reply_to("j", PATIENCE)["status"], "joined");
    let mut watcher = session(&cluster, 1, "watcher");
    let requests = [json!({"users":[user]}), json!({"room":room})];
    for (id, mut request) in ["p", "q"].into_iter().zip(requests) {
        request["type"] = json!("presence");
        request["id"] = json!(id);
        request["subscribe"] = json!(true);
        ask(&mut watcher, &request);
    }
    // The test no longer reads this client, so it answers no pings. Its connection stays open.
    let gone = watcher.find(2 * PATIENCE, |m| {
        m["type"] == "presence_change" && m["room"] == *room
    });
    assert_eq!(gone.expect("a presence change arrives")["count"], 0);
    hears(&mut watcher, &user, false);
    drop(silent);
}

#[test]
fn a_session_can_watch_a_limited_number_of_users() {
    let cluster = Cluster::of(1, &[]);
    let mut watcher = session(&cluster, 0, "watcher");
    for page in 0..4 {
        let users: Vec<_> = (0..256).map(|n| format!("user-{page}-{n}")).collect();
        let request = json!({"type":"presence","id":"p","users":users,"subscribe":true});
        assert!(ask(&mut watcher, &request)["online"].is_object());
    }
    let one_more = json!({"type":"presence","id":"p","users":["x"],"subscribe":true});
    assert_eq!(ask(&mut watcher, &one_more)["error"]["code"], "not_allowed");
    let known = json!({"type":"presence","id":"p","users":["user-0-0"],"subscribe":true});
    assert!(ask(&mut watcher, &known)["online"].is_object());
    let asked = json!({"type":"presence","id":"p","users":["x"]});
    assert!(ask(&mut watcher, &asked)["online"].is_object());
    let user = session(&cluster, 0, "user-3-255");
    let change = watcher.find(PATIENCE, |m| m["type"] == "presence_change");
    assert_eq!(
        change.expect("a presence change arrives")["user"],
        "user-3-255"
    );
    user.close();
}

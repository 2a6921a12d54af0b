//! Conversations as seen through the Centrifugo JavaScript and Python SDKs.

use ringpost_testkit::wait::{TIMEOUT, wait_until};
use ringpost_testkit::{Cluster, Signal};

use crate::docs::sandbox::{Running, Sandbox};
use crate::docs::snippets::{SECRET, accepting_tokens};

/// Starts a scenario from `conversations.mjs` against the first node. Tokens grant no permissions
/// by default.
fn start(cluster: Cluster, scenario: &str) -> Option<(Sandbox, Running)> {
    if !Sandbox::can_run("node conversations.mjs") {
        return None;
    }
    let mut sandbox = Sandbox::new(accepting_tokens(cluster).started());
    sandbox.write("conversations.mjs", include_str!("conversations.mjs"));
    let running = sandbox.start(&format!(
        "node conversations.mjs 127.0.0.1:7001 127.0.0.1:7201 '{SECRET}' {scenario}"
    ));
    Some((sandbox, running))
}

#[track_caller]
fn output_of(mut running: Running) -> String {
    wait_until(12 * TIMEOUT, "the client has exited", || {
        running.status().is_some()
    });
    running.output()
}

#[test]
fn conversations_appear_as_subscriptions_in_both_encodings() {
    let cluster = Cluster::reserve(3).with(&["--max-rooms-per-session", "2"]);
    let Some((_sandbox, running)) = start(cluster, "chat") else {
        return;
    };
    let expected = r#"connected ["a","b","c","named"]
own subscription to the token's channel 105
beyond the conversations "subscribed"
permissions [103,103,103,["alice"]]
added ["+ new","new later"]
hidden ["later"]
changes ["a mine","a draft open","a appended q , more","a changed q draft, more cancelled","a changed q secret edited","named once"]
rooms [3,"named",1,true]
read ["accepted",2,103,107,107]
events ["read alice","member carol"]
away ["- b","a changed q null deleted","a missed"]
recovered ["a","c","named","new"]
history ["mine","null deleted","missed"]
history since ["changed q null deleted","missed"]
removed ["- a","c end"]
not a member [103,103]
"#;
    assert_eq!(output_of(running), expected.repeat(2));
}

#[test]
fn reactions_prefs_and_room_data_work_in_both_encodings() {
    let Some((_sandbox, running)) = start(Cluster::reserve(2), "reactions") else {
        return;
    };
    let expected = r#"message "[\"alice\"] true"
accepted ["reacted alice bob m 👍 true 1",1]
accepted ["reacted alice bob m 👍 false 0",0]
accepted ["reacted alice bob m 👍 true 1",1]
room [true,null,{"title":"Tea"}]
prefs [true,"none",{"pinned":true}]
accepted [{"title":"Tea"},{"alerts":"none","data":{"pinned":true}}]
rejected [107,103,107,103]
changed m {"👍":{"count":2,"users":["alice","bob"]}} "hello"
"#;
    assert_eq!(output_of(running), expected.repeat(2));
}

#[test]
fn an_explicit_subscription_is_unaffected_by_membership_changes() {
    let Some((_sandbox, running)) = start(Cluster::reserve(1), "own") else {
        return;
    };
    let expected = r#"received ["new",1,"recovered",2,3,"recovered",4,5,6]"#;
    assert_eq!(output_of(running).trim_end(), expected);
}

#[test]
fn a_thousand_conversations_are_recovered_even_while_an_owner_is_down() {
    let Some((mut sandbox, running)) = start(Cluster::reserve(3), "many") else {
        return;
    };
    wait_until(12 * TIMEOUT, "the client is away", || {
        running.output().contains("away")
    });
    sandbox.cluster.nodes[2].signal(Signal::Kill);
    sandbox.write("killed", "");
    let expected = "subscribed 1000\nrecovered 1000\naway\nmessages [200,200]\n";
    assert_eq!(output_of(running), expected);
}

#[test]
fn the_python_client_follows_memberships_and_changes() {
    if !Sandbox::can_run("python conversations.py") {
        return;
    }
    let mut sandbox = Sandbox::new(Cluster::of(1, &[]));
    sandbox.write("conversations.py", include_str!("conversations.py"));
    let running = sandbox.start("python conversations.py 127.0.0.1:7001 127.0.0.1:7201");
    let expected = "+ #alice\n+ chat\nhello None\nNone deleted\nread accepted\n- chat\n\
                    own [0, 1, 2, 3, 4, 5]\n";
    assert_eq!(output_of(running), expected);
}

//! Cookie logins, anonymous clients and protected channels, tested with the Centrifugo SDKs.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};

use ringpost_testkit::wait::{TIMEOUT, wait_until};
use serde_json::json;

use crate::docs::markdown::root;
use crate::docs::sandbox::Sandbox;
use crate::docs::snippets::signed;
use crate::messaging::tokens::logins::{respond_by_cookie, start_with_logins};

const ARGS: [&str; 3] = ["--anonymous", "--login-client-headers", "cookie"];

#[test]
fn the_javascript_client_connects_by_cookie_and_anonymously() {
    if !Sandbox::can_run("node login.mjs") {
        return;
    }
    let has_failed = AtomicBool::new(false);
    let (cluster, _) = start_with_logins(1, &ARGS, move |callback| {
        // The first login callback gets an invalid response.
        if has_failed.swap(true, Ordering::Relaxed) {
            respond_by_cookie(callback)
        } else {
            "an error page".to_owned()
        }
    });
    let mut sandbox = Sandbox::new(cluster);
    let script = fs::read_to_string(
        root().join("tests/serve/long/end_to_end/protocol/centrifugo/login.mjs"),
    );
    sandbox.write("login.mjs", &script.expect("the script exists"));
    let mut running = sandbox.start(&format!(
        "node login.mjs {} {} {}",
        sandbox.cluster.nodes[0].listen,
        signed(json!({"channel": "$news:1"})),
        signed(json!({"channel": "$news:1", "sub": "alice"})),
    ));
    wait_until(6 * TIMEOUT, "the client has exited", || {
        running.status().is_some()
    });
    let expected = r##"callback ["connect",{"cookie":"user=alice"},{"n":1},"app","2"]
alice ["ok",103,"ok",103,102,103,"ok"]
publish 102
join "club"
stream ["#bob"]
rejected 3500
expired 3005
anonymous [[],"ok",103,103,"ok"]
"##;
    assert_eq!(running.output(), expected);
}

#[test]
fn the_python_client_reconnects_when_its_login_expires() {
    if !Sandbox::can_run("python login.py") {
        return;
    }
    let mut sandbox = Sandbox::new(start_with_logins(1, &ARGS, respond_by_cookie).0);
    let script =
        fs::read_to_string(root().join("tests/serve/long/end_to_end/protocol/centrifugo/login.py"));
    sandbox.write("login.py", &script.expect("the script exists"));
    let mut running = sandbox.start(&format!(
        "python login.py {}",
        sandbox.cluster.nodes[0].listen
    ));
    wait_until(6 * TIMEOUT, "the client has exited", || {
        running.status().is_some()
    });
    assert_eq!(
        running.output(),
        "connected again True\nanonymous subscribed\n"
    );
}

//! Client libraries that strip the `Authorization` header on a redirect can still reach the user's
//! owner.

use ringpost_testkit::issuer::{Issuer, KeyFile};
use ringpost_testkit::python::Script;

use super::{cluster, url, user_of};

fn assert_reaches_the_owner(module: &str) {
    let Some(script) = Script::with(module) else {
        return;
    };
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = cluster(3, &keys, &[]);
    let users = [user_of(&cluster, &issuer, 1), user_of(&cluster, &issuer, 2)];
    let [sender, recipient] = &users;
    let token = |user: &str| issuer.token(user, 3600);
    for start in &cluster.nodes {
        let start_url = url(start, "");
        let result = script.run(&[
            &start_url,
            &start_url,
            recipient,
            &token(sender),
            &token(recipient),
        ]);
        assert_eq!(result["nodes"], serde_json::json!(["n2", "n3"]), "{result}");
        assert_eq!(result["message"]["from"], sender.as_str(), "{result}");
        assert_eq!(result["receipt"]["status"], "sent", "{result}");
    }
}

#[test]
fn python_websockets_reaches_the_owner() {
    assert_reaches_the_owner("websockets");
}

#[test]
fn aiohttp_reaches_the_owner() {
    assert_reaches_the_owner("aiohttp");
}

//! Token claims in an embedded node's handler.

use std::sync::mpsc;

use ringpost::{Config, Handler, Node, Session, async_trait};
use ringpost_testkit::client::Handshake;
use ringpost_testkit::issuer::{Issuer, KeyFile, now};
use ringpost_testkit::wait::TIMEOUT;
use serde_json::json;

use crate::server::handlers::ring::Ring;

/// Reports the `role` claim of each new session.
struct Roles(mpsc::Sender<String>);

#[async_trait]
impl Handler for Roles {
    async fn on_open(&self, session: &Session) {
        let claims = session.claims().expect("the session has a token");
        let _ = self
            .0
            .send(format!("{} {}", session.user(), claims["role"]));
    }
}

#[test]
fn handler_sees_token_claims_even_after_a_redirect() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let (roles, seen) = mpsc::channel();
    let ring = Ring::of(2, async |mut config: Config| {
        config.insecure_users = false;
        config.users.jwt_keys = vec![keys.path().to_owned()];
        let node = Node::start_with(config, Roles(roles.clone()));
        node.await.expect("the node starts")
    });
    let claims = json!({"sub": "alice", "role": "admin", "exp": now() + 60});
    let token = format!("Bearer {}", issuer.sign(&claims));
    let mut redirects = 0;
    for index in 0..2 {
        let handshake = Handshake::to(&format!("{}/ws", ring.url(index)));
        let connected = handshake.header("Authorization", &token).connect();
        let mut client = connected.unwrap_or_else(|response| {
            assert_eq!(response.status, 307, "{response:?}");
            redirects += 1;
            let location = response.header("location").expect("a 307 has a Location");
            let at_owner = Handshake::to(&format!("ws:{location}"));
            at_owner.connect().expect("the ticket is valid")
        });
        client.expect("welcome");
        let role = seen.recv_timeout(TIMEOUT).expect("the handler runs");
        assert_eq!(role, r#"alice "admin""#);
    }
    assert_eq!(redirects, 1);
    ring.drain();
}

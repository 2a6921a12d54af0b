//! Centrifugo's token claims and keys fetched from a URL, tested with the JavaScript SDK.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ringpost_testkit::Cluster;
use ringpost_testkit::wait::{TIMEOUT, wait_until};
use serde_json::json;

use crate::docs::sandbox::Sandbox;
use crate::docs::snippets::SECRET;
use crate::messaging::tokens::provider::Provider;

#[test]
fn the_javascript_client_survives_a_key_provider_outage_and_honors_claims() {
    if !Sandbox::can_run("node claims.mjs") {
        return;
    }
    let provider = Provider::start();
    let mut sandbox = Sandbox::new(Cluster::of(1, &["--jwt-keys", &provider.url("/keys")]));
    sandbox.write("claims.mjs", include_str!("claims.mjs"));
    let address = sandbox.cluster.nodes[0].listen;
    let command = format!("node claims.mjs ws://{address}/connection/websocket '{SECRET}'");
    let mut running = sandbox.start(&command);
    wait_until(3 * TIMEOUT, "the client is rejected", || {
        !running.output().is_empty()
    });
    let key = json!({"kty": "oct", "kid": "k", "k": URL_SAFE_NO_PAD.encode(SECRET)});
    provider.respond("/keys", "200 OK", &json!({"keys": [key]}).to_string());
    wait_until(6 * TIMEOUT, "the client has exited", || {
        running.status().is_some()
    });
    let output = running.output();
    let mut lines: Vec<_> = output.lines().collect();
    lines.sort_unstable();
    let expected = [
        "#42 null",
        "paid [1]",
        "rejected true",
        r#"renewed ["connected","subscribed"]"#,
        "stolen 103",
        r#"team {"motd":"hello"}"#,
    ];
    assert_eq!(lines, expected);
}

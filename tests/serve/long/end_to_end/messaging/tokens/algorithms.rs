//! Tokens signed with every supported algorithm. The fixtures come from `PyJWT`; see
//! `make_pyjwt.py`.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ringpost_testkit::issuer::KeyFile;
use ringpost_testkit::{Cluster, http};
use serde_json::Value;

use super::{bearer, cluster};

fn fixture() -> Value {
    serde_json::from_str(include_str!("pyjwt.json")).expect("valid JSON")
}

fn file(content: &str) -> KeyFile {
    let file = KeyFile::of(&[]);
    file.write_text(content);
    file
}

/// Asserts that the node accepts each token, and rejects it once its subject is altered.
fn assert_accepts_every_algorithm(cluster: &Cluster) {
    let status = |token: &str| {
        let headers = [("Authorization", &*bearer(token))];
        let response = http::get_with(cluster.nodes[0].listen, "/locate", &headers);
        response.expect("a response").status
    };
    let fixture = fixture();
    let tokens = fixture["tokens"].as_object().expect("tokens by algorithm");
    assert_eq!(tokens.len(), 13);
    let [alice, bob] =
        [r#"{"sub":"alice"}"#, r#"{"sub":"bob"}"#].map(|claims| URL_SAFE_NO_PAD.encode(claims));
    for (algorithm, token) in tokens {
        let token = token.as_str().expect("a token");
        assert_eq!(status(token), 200, "{algorithm}");
        assert_eq!(status(&token.replace(&alice, &bob)), 401, "{algorithm}");
    }
}

#[test]
fn every_algorithm_works_with_pem_keys_and_a_secret() {
    let fixture = fixture();
    let [keys, secret] =
        ["pem", "secret"].map(|name| file(fixture[name].as_str().expect("a string")));
    assert_accepts_every_algorithm(&cluster(1, &keys, &["--jwt-secret-file", secret.name()]));
}

#[test]
fn every_algorithm_works_with_a_jwks() {
    let keys = file(&fixture()["jwks"].to_string());
    assert_accepts_every_algorithm(&cluster(1, &keys, &[]));
}

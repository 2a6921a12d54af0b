//! Token authentication for the soak. `--insecure-users` would let a removed member keep reading a
//! room's history.

use std::fs;

use ringpost::client::Options;
use ringpost_testkit::Cluster;
use ringpost_testkit::issuer::sign_with_secret;
use serde_json::Value;

const SECRET: &str = "the secret that signs the tokens of the soak";

/// Configures the nodes to require tokens.
pub fn with_tokens(cluster: Cluster) -> Cluster {
    let file = cluster.directory.join("jwt-secret");
    fs::write(&file, SECRET).expect("the file can be written");
    cluster.with(&["--jwt-secret-file", &file.display().to_string()])
}

/// Returns a non-expiring token that carries `claims`.
pub fn token(claims: &Value) -> String {
    sign_with_secret(SECRET, claims)
}

/// Returns client options with a [`token`].
pub fn options(claims: &Value) -> Options {
    let mut options = Options::default();
    options.token = Some(token(claims).into());
    options
}

//! The tokens of the users. With `--insecure-users` a removed member would have the right to read a room's history.

use std::fs;

use ringpost::client::Options;
use ringpost_testkit::Cluster;
use ringpost_testkit::issuer::sign_with_secret;
use serde_json::Value;

const SECRET: &str = "the secret that signs the tokens of the soak";

/// Makes the nodes ask for tokens.
pub fn with_tokens(cluster: Cluster) -> Cluster {
    let file = cluster.directory.join("jwt-secret");
    fs::write(&file, SECRET).expect("the file can be written");
    cluster.with(&["--jwt-secret-file", &file.display().to_string()])
}

/// Returns the options of a client whose token has these claims, and does not expire.
pub fn options(claims: &Value) -> Options {
    let mut options = Options::default();
    options.token = Some(sign_with_secret(SECRET, claims).into());
    options
}

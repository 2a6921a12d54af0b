//! Validates the configuration files shown in the docs.

use std::fs;
use std::path::Path;
use std::process::Command;

use ringpost_testkit::node::built_binary;

use super::markdown::documents;

#[test]
fn every_toml_file_is_a_valid_configuration() {
    let mut checked = 0;
    for document in documents() {
        for block in document
            .blocks
            .iter()
            .filter(|block| block.language == "toml")
        {
            let Some(name) = block.value("file") else {
                continue;
            };
            let path = Path::new(env!("CARGO_TARGET_TMPDIR"))
                .join(format!("docs-{}-{name}", std::process::id()));
            fs::write(&path, &block.text).expect("a writable file");
            let mut command = Command::new(built_binary());
            command.args(["serve", "--check", "--data-dir=none"]);
            if block.text.contains("[[room]]") {
                let backend = "--access-url http://127.0.0.1:9/ --webhook-secret-file";
                command.args(["--id", "n1", "--insecure-users", "--anonymous"]);
                command.args(backend.split(' '));
                command.args(["tests/data/webhook-secret.txt", "--access"]);
            } else {
                command.arg("--config");
            }
            command.arg(&path);
            let output = command.output().expect("the binary starts");
            let _ = fs::remove_file(&path);
            let stderr = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success(), "{}: {stderr}", document.name);
            checked += 1;
        }
    }
    assert!(checked > 0, "no document has a TOML file");
}

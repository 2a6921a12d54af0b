//! Opens the web page from `docs/getting-started/quickstart.md` in a browser.

use std::fs;

use ringpost_testkit::wait::{TIMEOUT, wait_until};
use ringpost_testkit::{Cluster, http, node, skipped};
use serde_json::Value;

use super::browser::{self, Page};
use super::markdown::{read, root};
use super::sandbox::Sandbox;

#[test]
fn quickstart_page_connects_and_receives_messages() {
    let Some(chromium) = browser::chromium() else {
        return skipped("Chromium is not installed (RINGPOST_CHROMIUM)");
    };
    let sandbox = Sandbox::new(Cluster::of(1, &[]));
    let blocks = read("docs/getting-started/quickstart.md").blocks;
    let page = blocks
        .iter()
        .find(|block| block.value("file") == Some("chat.html"));
    sandbox.write("index.html", &page.expect("a page").text);
    let client = fs::read_dir(root().join("clients/js/src")).expect("a directory");
    let client = client.map(|entry| entry.expect("an entry").path());
    let client = client.filter(|path| path.is_file());
    let mut files: Vec<_> = client
        .map(|path| {
            let name = path.file_name().expect("a file").to_string_lossy();
            (format!("clients/js/src/{name}"), path.clone())
        })
        .collect();
    files.push(("index.html".to_owned(), sandbox.path("index.html")));
    let files: Vec<_> = files
        .iter()
        .map(|(name, path)| (name.as_str(), path.clone()))
        .collect();

    let node = &sandbox.cluster.nodes[0];
    let line = [
        "send",
        "--node",
        &node.listen.to_string(),
        "--from",
        "bob",
        "--to",
        "alice",
        "hi",
    ];
    let (output, succeeded) = node::run(&line);
    assert!(succeeded, "{output}");
    let _page = Page::open(&chromium, sandbox.cluster.ip, &files, "?user=alice");
    let acked = || {
        let user = http::get(node.admin, "/v1/users/alice").map(|response| response.json());
        user.is_ok_and(|user: Value| user["inbox"]["acked"].as_u64() > Some(0))
    };
    wait_until(3 * TIMEOUT, "the page has acknowledged the message", acked);
}

#[test]
fn no_guide_serves_the_directory_that_holds_its_secrets() {
    for guide in [
        "docs/getting-started/quickstart.md",
        "docs/guides/other-languages.md",
    ] {
        let text = fs::read_to_string(root().join(guide)).expect("a document");
        for line in text.lines().filter(|line| line.contains("http.server")) {
            assert!(line.contains("(cd www && "), "{guide}: {line}");
        }
    }
}

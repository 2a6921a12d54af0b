//! Runs the shell commands in the docs, in order, and checks their output.

use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use ringpost_testkit::http;
use ringpost_testkit::node::built_binary;
use ringpost_testkit::wait::{TIMEOUT, wait_until};
use ringpost_testkit::{Cluster, View};

use super::markdown::{Block, read};
use super::matching::output_matches;
use super::sandbox::{Running, Sandbox};

/// Timeout for a single command, which may have to compile a program first.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);

/// A command and its documented output.
#[derive(Debug, PartialEq, Eq)]
struct Step {
    command: String,
    expected: String,
}

/// Splits a block into steps. In a `console` block, each command starts with `$ `, and continues on
/// the next line after a `\` or inside single quotes.
fn steps(block: &Block) -> Vec<Step> {
    if block.language == "sh" {
        return vec![Step {
            command: block.text.clone(),
            expected: String::new(),
        }];
    }
    let mut steps: Vec<Step> = Vec::new();
    let mut continues = false;
    for line in block.text.lines() {
        let command = line.strip_prefix("$ ");
        match (command, steps.last_mut()) {
            (Some(command), _) => {
                let command = format!("{command}\n");
                steps.push(Step {
                    command,
                    expected: String::new(),
                });
            }
            (None, Some(step)) if continues => step.command.extend([line, "\n"]),
            (None, Some(step)) => step.expected.extend([line, "\n"]),
            (None, None) => panic!(
                "{}, line {}: output before a command",
                block.document, block.line
            ),
        }
        let quotes = steps
            .last()
            .map_or(0, |step| step.command.matches('\'').count());
        continues = (line.ends_with('\\') || quotes % 2 == 1) && (command.is_some() || continues);
    }
    steps
}

/// Returns the blocks of a page, or of one level-2 section if `name` is `page.md#anchor`.
fn selected_blocks(name: &str) -> Vec<Block> {
    let (page, section) = name.split_once('#').unwrap_or((name, ""));
    let mut blocks = read(page).blocks;
    blocks.retain(|block| section.is_empty() || block.section == section);
    assert!(!blocks.is_empty(), "{name} selects no block");
    blocks
}

/// Runs every block in the given pages or sections, except those marked `no-test`, in one shared
/// directory.
fn run(names: &[&str], cluster: Cluster) {
    let mut sandbox = Sandbox::new(cluster);
    let mut started = Vec::new();
    for block in names.iter().copied().flat_map(selected_blocks) {
        if block.has("no-test") {
            continue;
        }
        if let Some(file) = block.value("file") {
            sandbox.write(file, &block.text);
            continue;
        }
        if block.language == "sh" || block.language == "console" {
            for step in steps(&block) {
                let command = step.command.trim_end();
                println!("{}, line {}: {command}", block.document, block.line);
                if Sandbox::can_run(&step.command) {
                    let step = with_cluster_ip(&sandbox, with_pids(&sandbox, &started, step));
                    run_step(&mut sandbox, &block, &step);
                    let ids = ids_started(&step.command);
                    settle(&sandbox, &ids);
                    started.extend(ids);
                    if step.command.starts_with("kill ") {
                        wait_for_killed_node(&sandbox, &started);
                    }
                }
            }
        }
    }
}

fn run_step(sandbox: &mut Sandbox, block: &Block, step: &Step) {
    let context = format!("{}, line {}: {}", block.document, block.line, step.command);
    let expected = sandbox.localized(&step.expected);
    let mut running = sandbox.start(&step.command);
    if block.has("until-output") {
        expect(&mut running, &context, |running| {
            let has_exited = running.status().is_some();
            let is_match = output_matches(&running.output(), &expected);
            assert!(
                is_match || !has_exited,
                "{context} exited early:\n{}",
                running.output()
            );
            is_match
        });
        sandbox.end(running);
        return;
    }
    let deadline = Instant::now() + 3 * TIMEOUT;
    loop {
        expect(&mut running, &context, |running| running.status().is_some());
        let status = running.status().expect("an exit status");
        let output = running.output();
        let is_match = status.success() && output_matches(&output, &expected);
        if is_match || !is_read_only(&step.command) || Instant::now() > deadline {
            assert!(status.success(), "{context} {status}:\n{output}");
            break;
        }
        running = sandbox.start(&step.command);
    }
    // Background jobs may print their output later.
    expect(&mut running, &context, |running| {
        output_matches(&running.output(), &expected)
    });
}

/// Returns whether a command is read-only, and can therefore be retried until its output matches.
///
/// Retries are needed because a background job may not be listening yet, a client that just
/// disconnected may still be listed, and a busy machine can briefly make a node suspect.
fn is_read_only(command: &str) -> bool {
    let command = command.trim_start_matches("CURL_CA_BUNDLE=tls.crt ");
    let mutates = [" -d ", " -X "].iter().any(|flag| command.contains(flag));
    command.starts_with("ringpost status ") || command.starts_with("curl ") && !mutates
}

fn expect(running: &mut Running, context: &str, mut condition: impl FnMut(&mut Running) -> bool) {
    let result = ringpost_testkit::wait::within(COMMAND_TIMEOUT, || condition(running));
    assert!(result.is_some(), "{context}:\n{}", running.output());
}

/// Replaces the job spec in a `kill` command with a process ID, because each command runs in its
/// own shell.
fn with_pids(sandbox: &Sandbox, started: &[String], mut step: Step) -> Step {
    for (job, id) in (1..).zip(started) {
        let name = format!("%{job}\n");
        if step.command.starts_with("kill ") && step.command.contains(&name) {
            let pid = sandbox.pid_of(id).expect("the node runs");
            step.command = step.command.replace(&name, &format!("{pid}\n"));
        }
    }
    step
}

/// Substitutes the cluster's IP address where a command gives it without a port: in a certificate,
/// and as the address that Python's file server binds.
fn with_cluster_ip(sandbox: &Sandbox, mut step: Step) -> Step {
    for prefix in ["IP:", " -b "] {
        let documented = format!("{prefix}127.0.0.1");
        let real = format!("{prefix}{}", sandbox.cluster.ip);
        step.command = step.command.replace(&documented, &real);
    }
    step
}

/// Returns the IDs of the nodes that a command starts.
fn ids_started(command: &str) -> Vec<String> {
    if command.starts_with("ringpost dev &") {
        return vec!["n1".to_owned()];
    }
    let lines = command
        .lines()
        .filter(|line| line.starts_with("ringpost serve"));
    let ids = lines
        .filter(|line| !line.contains("--check"))
        .filter_map(|line| line.split("--id ").nth(1));
    ids.filter_map(|rest| rest.split_whitespace().next())
        .map(ToOwned::to_owned)
        .collect()
}

/// Waits until newly started nodes have discovered each other, as a reader would.
fn settle(sandbox: &Sandbox, ids: &[String]) {
    let number = |id: &String| {
        id.strip_prefix('n')
            .and_then(|number| number.parse::<usize>().ok())
    };
    let numbers: Vec<usize> = ids.iter().filter_map(number).collect();
    let what = "the page's nodes discover each other";
    wait_until(3 * TIMEOUT, what, || {
        numbers.iter().all(|node| {
            let node = &sandbox.cluster.nodes[node - 1];
            let ready =
                http::get(node.admin, "/readyz").is_ok_and(|response| response.status == 200);
            let sees_all = |view: View| ids.iter().all(|id| view.state(id) == "alive");
            ready && view_of(sandbox, node.admin).is_some_and(sees_all)
        })
    });
    // A node with any other name forms its own cluster, using the fourth node's addresses.
    if numbers.is_empty() && !ids.is_empty() {
        wait_until(3 * TIMEOUT, "the page's node is ready", || {
            let fourth = sandbox.cluster.nodes[3].admin;
            http::get(fourth, "/readyz").is_ok_and(|response| response.status == 200)
        });
    }
}

/// Returns a node's view of the cluster. If the page has created `tls.crt`, connects with TLS and
/// authenticates with the first key in `api-keys`.
fn view_of(sandbox: &Sandbox, admin: SocketAddr) -> Option<View> {
    let certificate = sandbox.path("tls.crt");
    if !certificate.exists() {
        let response = http::get(admin, "/v1/cluster").ok()?;
        return (response.status == 200).then(|| View(response.json()));
    }
    let mut status = Command::new(built_binary());
    status.args(["status", "--json", "--node", &format!("https://{admin}")]);
    status.arg("--ca").arg(certificate);
    status.arg("--api-key-file").arg(sandbox.path("api-keys"));
    let output = status.output().expect("the binary starts");
    serde_json::from_slice(&output.stdout).ok().map(View)
}

/// Waits until the first node marks a killed node as down, which the docs say takes a few seconds.
fn wait_for_killed_node(sandbox: &Sandbox, started: &[String]) {
    let first = &sandbox.cluster.nodes[0];
    let gone = |id: &&String| id.starts_with('n') && sandbox.pid_of(id).is_none();
    wait_until(
        3 * TIMEOUT,
        "the first node marks the killed node as down",
        || {
            let mut gone = started.iter().filter(gone).peekable();
            gone.peek().is_some()
                && first
                    .view()
                    .is_some_and(|view| gone.all(|id| view.state(id) == "down"))
        },
    );
}

/// Runs a page that starts its own nodes.
fn run_standalone(name: &str) {
    run(&[name], Cluster::reserve(4));
}

/// Runs runbooks in order against a fresh practice cluster.
fn run_runbooks(runbooks: &[&str]) {
    let mut names = vec!["docs/operations/maintenance.md#start-a-practice-cluster"];
    names.extend_from_slice(runbooks);
    run(&names, Cluster::reserve(4));
}

/// Runs a page that expects three running nodes. The users in it must have the same owner in debug
/// and release builds.
fn run_with_three_nodes(name: &str) {
    run(&[name], Cluster::of(3, &[]));
}

#[test]
fn readme_proxy_commands_work() {
    // The later commands depend on the Node.js servers, so skip all of them or none.
    if Sandbox::can_run("node") {
        run_standalone("README.md#put-your-own-server-on-the-ring");
    }
}

#[test]
fn readme_messaging_commands_work() {
    run_standalone("README.md#use-the-built-in-messaging");
}

#[test]
fn quickstart_commands_work() {
    run_standalone("docs/getting-started/quickstart.md");
}

#[test]
fn protocol_reference_commands_work() {
    run_with_three_nodes("docs/reference/client-protocol.md");
}

#[test]
fn client_guide_commands_work() {
    run_standalone("docs/guides/clients.md");
}

#[test]
fn deploy_and_secret_rotation_runbooks_work() {
    let runbooks = [
        "docs/operations/deploy.md",
        "docs/operations/maintenance.md#rotate-secrets-and-certificates",
    ];
    run(&runbooks, Cluster::reserve(3));
}

#[test]
fn sizing_runbook_works() {
    run_runbooks(&["docs/operations/sizing.md"]);
}

#[test]
fn upgrade_runbook_works() {
    run_runbooks(&["docs/operations/maintenance.md#perform-a-rolling-restart"]);
}

#[test]
fn scaling_runbook_works() {
    run_runbooks(&[
        "docs/operations/maintenance.md#add-a-node",
        "docs/operations/maintenance.md#remove-a-node",
    ]);
}

#[test]
fn node_failure_runbook_works() {
    run_runbooks(&["docs/operations/recovery.md"]);
}

#[test]
fn backup_runbook_works() {
    run_runbooks(&["docs/operations/backup.md"]);
}

#[test]
fn alert_response_runbook_works() {
    run_runbooks(&["docs/operations/monitoring.md#respond-to-an-alert"]);
}

#[test]
fn backend_guide_commands_work() {
    let mut cluster = Cluster::of(3, &[]);
    // The guide needs two more sets of addresses, for an extra node and for its backend.
    cluster.add();
    cluster.add();
    run(&["docs/guides/backends.md"], cluster);
}

#[test]
fn api_reference_commands_work() {
    let references = [
        "docs/reference/http-api.md",
        "docs/guides/centrifugo.md#server-api",
    ];
    run(&references, Cluster::of(3, &[]));
}

#[test]
fn conversations_guide_commands_work() {
    run_standalone("docs/guides/conversations.md");
}

#[test]
fn centrifugo_client_guide_commands_work() {
    run_standalone("docs/guides/centrifugo.md#work-with-conversations");
}

#[test]
fn migration_guide_commands_work() {
    let cluster = Cluster::reserve(3);
    let file = cluster.directory.join("archive.db").display().to_string();
    let cluster = cluster.with(&["--archive", "--sqlite-file", &file]);
    run(&["docs/guides/migrating.md"], cluster.started());
}

#[test]
fn commands_in_other_pages_work() {
    for name in [
        "docs/reference/configuration.md",
        "docs/reference/access-rules.md",
        "docs/guides/authentication.md",
        "docs/reference/cli.md",
        "docs/operations/monitoring.md#inspect-users-and-rooms",
    ] {
        run_with_three_nodes(name);
    }
}

#[test]
fn snippets_print_the_documented_output() {
    run_with_three_nodes("docs/guides/other-languages.md");
}

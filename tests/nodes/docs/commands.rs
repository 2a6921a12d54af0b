//! Runs the commands of the documents in order.

use std::fs;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use ringpost_testkit::http;
use ringpost_testkit::wait::{PATIENCE, wait_until};
use ringpost_testkit::{Cluster, View};

use super::markdown::{Block, read};
use super::matching::shows;
use super::sandbox::{Running, Sandbox};

/// Maximum time of a command. The command may start a compiler.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);

/// A command, and the output that the document shows.
#[derive(Debug, PartialEq, Eq)]
struct Step {
    command: String,
    shown: String,
}

/// Returns the steps of a block. In a `console` block, a command begins after a `$`. The command continues on the next
/// line after a `\` and inside quotes.
fn steps(block: &Block) -> Vec<Step> {
    if block.language == "sh" {
        return vec![Step {
            command: block.text.clone(),
            shown: String::new(),
        }];
    }
    let mut steps: Vec<Step> = Vec::new();
    let mut goes_on = false;
    for line in block.text.lines() {
        let command = line.strip_prefix("$ ");
        match (command, steps.last_mut()) {
            (Some(command), _) => {
                let command = format!("{command}\n");
                steps.push(Step {
                    command,
                    shown: String::new(),
                });
            }
            (None, Some(step)) if goes_on => step.command.extend([line, "\n"]),
            (None, Some(step)) => step.shown.extend([line, "\n"]),
            (None, None) => panic!(
                "{}, line {}: output before a command",
                block.document, block.line
            ),
        }
        let quotes = steps
            .last()
            .map_or(0, |step| step.command.matches('\'').count());
        goes_on = (line.ends_with('\\') || quotes % 2 == 1) && (command.is_some() || goes_on);
    }
    steps
}

/// Runs all blocks of these documents in one directory, except `no-test` blocks.
fn run(names: &[&str], cluster: Cluster) {
    let mut sandbox = Sandbox::new(cluster);
    let mut started = Vec::new();
    for block in names.iter().flat_map(|name| read(name).blocks) {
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
                    let step = with_pids(&sandbox, &started, step);
                    run_step(&mut sandbox, &block, &step);
                    let ids = ids_started(&step.command);
                    settle(&sandbox, &ids);
                    started.extend(ids);
                    if step.command.starts_with("kill ") {
                        wait_for_its_end(&sandbox, &started);
                    }
                }
            }
        }
    }
}

fn run_step(sandbox: &mut Sandbox, block: &Block, step: &Step) {
    let at = format!("{}, line {}: {}", block.document, block.line, step.command);
    let shown = sandbox.localised(&step.shown);
    let mut running = sandbox.start(&step.command);
    if block.has("until-output") {
        expect(&mut running, &at, |running| {
            let over = running.status().is_some();
            let there = shows(&running.output(), &shown);
            assert!(there || !over, "{at} has ended:\n{}", running.output());
            there
        });
        sandbox.end(running);
        return;
    }
    let by = Instant::now() + 3 * PATIENCE;
    loop {
        expect(&mut running, &at, |running| running.status().is_some());
        let status = running.status().expect("an exit status");
        assert!(status.success(), "{at} {status}:\n{}", running.output());
        if shows(&running.output(), &shown) || !only_looks(&step.command) || Instant::now() > by {
            break;
        }
        running = sandbox.start(&step.command);
    }
    // Jobs in the background may print their output later.
    expect(&mut running, &at, |running| {
        shows(&running.output(), &shown)
    });
}

/// Returns whether a command only shows a state. Such a command may be repeated until the output matches: a client that
/// has just disconnected may still be listed, and a busy machine can make a node suspect for a moment.
fn only_looks(command: &str) -> bool {
    let changes = [" -d ", " -X "].iter().any(|flag| command.contains(flag));
    command.starts_with("ringpost status ") || command.starts_with("curl ") && !changes
}

fn expect(running: &mut Running, at: &str, mut condition: impl FnMut(&mut Running) -> bool) {
    let over = ringpost_testkit::wait::within(COMMAND_TIMEOUT, || condition(running));
    assert!(over.is_some(), "{at}:\n{}", running.output());
}

/// Replaces the job of a `kill` command by its process id, because each command runs in a shell of its own.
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

/// Returns the ids of the nodes that a command starts.
fn ids_started(command: &str) -> Vec<String> {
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

/// Waits until the started nodes have found each other, as a reader of the document would.
fn settle(sandbox: &Sandbox, ids: &[String]) {
    let number = |id: &String| {
        id.strip_prefix('n')
            .and_then(|number| number.parse::<usize>().ok())
    };
    let together: Vec<usize> = ids.iter().filter_map(number).collect();
    let what = "the nodes of the document see each other";
    wait_until(3 * PATIENCE, what, || {
        together.iter().all(|node| {
            let node = &sandbox.cluster.nodes[node - 1];
            let ready = http::get(node.admin, "/readyz").is_ok_and(|answer| answer.status == 200);
            let sees_all = |view: View| ids.iter().all(|id| view.state(id) == "alive");
            ready && view_of(sandbox, node.admin).is_some_and(sees_all)
        })
    });
    // A node with another name has a cluster of its own, and the addresses of the fourth node.
    if together.is_empty() && !ids.is_empty() {
        wait_until(3 * PATIENCE, "the node of the document is ready", || {
            let fourth = sandbox.cluster.nodes[3].admin;
            http::get(fourth, "/readyz").is_ok_and(|answer| answer.status == 200)
        });
    }
}

/// Returns the cluster as a node sees it. If the document has made the file `api-keys`, the request shows its first key.
fn view_of(sandbox: &Sandbox, admin: SocketAddr) -> Option<View> {
    let keys = fs::read_to_string(sandbox.path("api-keys")).unwrap_or_default();
    let bearer = keys.lines().next().map(|key| format!("Bearer {key}"));
    let header = bearer.as_deref().map(|bearer| ("Authorization", bearer));
    let answer = http::get_with(admin, "/v1/cluster", header.as_slice()).ok()?;
    (answer.status == 200).then(|| View(answer.json()))
}

/// Waits until the first node considers a killed node down. The document says that this takes a few seconds.
fn wait_for_its_end(sandbox: &Sandbox, started: &[String]) {
    let first = &sandbox.cluster.nodes[0];
    let gone = |id: &&String| id.starts_with('n') && sandbox.pid_of(id).is_none();
    wait_until(
        3 * PATIENCE,
        "the first node considers the killed node down",
        || {
            let mut gone = started.iter().filter(gone).peekable();
            gone.peek().is_some()
                && first
                    .view()
                    .is_some_and(|view| gone.all(|id| view.state(id) == "down"))
        },
    );
}

/// Runs a document that starts its own nodes.
fn run_from_nothing(name: &str) {
    run(&[name], Cluster::reserve(4));
}

/// Runs a runbook at the cluster that `docs/operations/overview.md` starts for practice.
fn practise(runbook: &str) {
    run(
        &["docs/operations/overview.md", runbook],
        Cluster::reserve(4),
    );
}

/// Runs a document that expects three running nodes. Users must have the same owner in debug and release builds.
fn run_at_three_nodes(name: &str) {
    run(&[name], Cluster::of(3, &[]));
}

#[test]
fn the_commands_of_the_readme_work() {
    run_from_nothing("README.md");
}

#[test]
fn the_commands_of_the_start_guide_work() {
    run_from_nothing("docs/getting-started/quickstart.md");
}

#[test]
fn the_commands_of_the_protocol_reference_work() {
    run_at_three_nodes("docs/reference/client-protocol.md");
}

#[test]
fn the_commands_of_the_client_guide_work() {
    run_at_three_nodes("docs/guides/clients.md");
}

#[test]
fn the_runbooks_for_deploying_and_for_changing_a_key_work() {
    let runbooks = [
        "docs/operations/deploy.md",
        "docs/operations/secret-rotation.md",
    ];
    run(&runbooks, Cluster::reserve(3));
}

#[test]
fn the_runbook_for_sizing_works() {
    practise("docs/operations/sizing.md");
}

#[test]
fn the_runbook_for_a_rolling_restart_works() {
    practise("docs/operations/upgrade.md");
}

#[test]
fn the_runbook_for_growing_and_shrinking_works() {
    practise("docs/operations/scaling.md");
}

#[test]
fn the_runbook_for_a_node_that_is_gone_works() {
    practise("docs/operations/node-failure.md");
}

#[test]
fn the_runbook_for_backups_works() {
    practise("docs/operations/backup.md");
}

#[test]
fn the_runbook_for_an_alert_works() {
    practise("docs/operations/alert-response.md");
}

#[test]
fn the_commands_of_the_backend_guide_work() {
    let mut cluster = Cluster::of(3, &[]);
    // The guide needs two more sets of addresses: for a node of its own, and for its backend.
    cluster.add();
    cluster.add();
    run(&["docs/guides/backends.md"], cluster);
}

#[test]
fn the_commands_of_the_api_references_work() {
    let references = [
        "docs/reference/http-api.md",
        "docs/reference/centrifugo-api.md",
    ];
    run(&references, Cluster::of(3, &[]));
}

#[test]
fn the_commands_of_the_guide_to_conversations_work() {
    run_at_three_nodes("docs/guides/conversations.md");
}

#[test]
fn the_commands_of_the_guide_to_conversations_in_centrifugos_clients_work() {
    run_at_three_nodes("docs/guides/centrifugo-clients.md");
}

#[test]
fn the_commands_of_the_other_documents_work() {
    for name in [
        "docs/guides/migrating.md",
        "docs/reference/configuration.md",
        "docs/reference/access-rules.md",
        "docs/guides/rust-library.md",
        "docs/operations/benchmarks.md",
        "docs/guides/authentication.md",
        "docs/reference/cli.md",
        "docs/operations/inspecting.md",
    ] {
        run_at_three_nodes(name);
    }
}

#[test]
fn the_snippets_print_the_documented_output() {
    run_at_three_nodes("docs/guides/other-languages.md");
}

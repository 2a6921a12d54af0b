//! Tests for `ringpost bench`, against a real cluster and against fake nodes that inject faults.

use std::collections::HashSet;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringpost_testkit::process::{KillOnDrop, lines};
use ringpost_testkit::{Cluster, TIMEOUT, cluster_permit, scaled, wait_until};
use serde_json::{Value, json};

use super::bench_node::{Action, Node, message, node};
use super::{output, ringpost};

/// Runs `bench` against a three-node cluster and returns the JSON report.
fn report(flags: &str) -> Value {
    report_with_node_flags(&[], flags)
}

/// Like [`report`], but passes extra flags to the nodes.
fn report_with_node_flags(node_flags: &[&str], flags: &str) -> Value {
    let cluster = Cluster::of(3, node_flags);
    let nodes: Vec<_> = cluster
        .nodes
        .iter()
        .map(|node| node.listen.to_string())
        .collect();
    let line = format!("bench --node {} --json {flags}", nodes.join(","));
    let (code, out, error) = output(&mut ringpost(&line));
    assert_eq!((code, error.as_str()), (0, ""), "{out}");
    serde_json::from_str(&out).unwrap()
}

/// Runs `bench` against a fake node with one sender and one receiver. Returns the exit code, the
/// JSON report and stderr.
fn run_against(node: &Node, duration: &str) -> (i32, Value, String) {
    let Node { address, .. } = node;
    let line = format!(
        "bench --node {address} --senders 1 --receivers 1 --window 1 --warmup 0 \
         --duration {duration} --grace 3s --json"
    );
    let (code, out, error) = output(&mut ringpost(&line));
    (code, serde_json::from_str(&out).unwrap_or_default(), error)
}

/// Returns the sequence number of a message.
fn sequence_number(send: &Value) -> &Value {
    &send["body"][2]
}

fn number(report: &Value, pointer: &str) -> u64 {
    let value = report.pointer(pointer);
    value
        .and_then(Value::as_u64)
        .unwrap_or_else(|| panic!("no number at {pointer}: {report}"))
}

/// Asserts that a report shows no errors and that its numbers are consistent.
fn assert_clean(report: &Value) {
    assert_clean_fan_out(report, 1);
}

/// Like [`assert_clean`], for a run in which each message has `receivers` receivers.
fn assert_clean_fan_out(report: &Value, receivers: u64) {
    let total = |name: &str| number(report, &format!("/total/{name}"));
    let measured = |name: &str| number(report, &format!("/measured/{name}"));
    assert_eq!(total("failed"), 0, "{report}");
    assert_eq!(total("pending"), 0, "{report}");
    assert_eq!(total("sent"), total("accepted"), "{report}");
    assert_eq!(total("sent") * receivers, total("delivered"), "{report}");
    for counter in [
        "lost",
        "duplicated",
        "redelivered",
        "out_of_order",
        "foreign",
    ] {
        assert_eq!(total(counter), 0, "{counter}: {report}");
    }
    for stage in ["sent", "accepted", "delivered"] {
        assert!(
            measured(stage) > 0 && measured(stage) < total(stage),
            "{report}"
        );
        let rate = report["measured"][format!("{stage}_per_s")]
            .as_f64()
            .unwrap();
        let seconds = report["measured"]["seconds"].as_f64().unwrap();
        let product = (rate * seconds).round().to_string();
        assert_eq!(product, measured(stage).to_string());
    }
    for latency in ["receipt", "delivery"] {
        let at = |name: &str| number(report, &format!("/latency_us/{latency}/{name}"));
        assert!(at("p50") > 0 && at("p50") <= at("p99") && at("p99") <= at("max"));
        let counts = 1..=total("sent") * receivers;
        assert!(counts.contains(&at("count")), "{report}");
    }
}

#[test]
fn a_closed_loop_loses_nothing_and_its_numbers_add_up() {
    let report =
        report("--qos 0 --senders 5 --receivers 20 --window 4 --warmup 1s --duration 1s --seed 7");
    assert_clean(&report);
    assert_eq!(report["mode"], "closed");
    assert_eq!(number(&report, "/seed"), 7);
    assert_eq!(number(&report, "/connections/opened"), 25);
    let redirects = number(&report, "/connections/redirects");
    assert!((1..25).contains(&redirects), "{report}");
    assert_eq!(number(&report, "/connections/reconnects"), 0);
}

#[test]
fn an_open_loop_holds_its_rate() {
    let report = report(
        "--mode open --rate 500 --qos 0 --senders 5 --receivers 5 --warmup 1s --duration 1s",
    );
    assert_clean(&report);
    assert_eq!(number(&report, "/rate"), 500);
    // The run lasts 2 s. The last few messages may be scheduled too late to be sent.
    let sent = number(&report, "/total/sent");
    let not_sent = number(&report, "/total/not_sent");
    assert_eq!(sent + not_sent, 1000, "{report}");
    let late = Duration::from_millis(2) * u32::try_from(not_sent).unwrap();
    assert!(late < scaled(Duration::from_millis(200)), "{report}");
    assert!(number(&report, "/latency_us/send_lag/count") > 0);
}

#[test]
fn room_messages_reach_all_receivers_on_any_node() {
    let report = report(
        "--rooms 3 --receivers 24 --senders 4 --window 2 --warmup 1s --duration 1s --seed 7",
    );
    assert_clean_fan_out(&report, 8);
    assert_eq!(number(&report, "/rooms"), 3);
    assert_eq!(number(&report, "/connections/opened"), 28);
}

#[test]
fn an_open_loop_with_qos_0_loads_a_room_at_its_rate() {
    let report = report(
        "--rooms 1 --receivers 10 --senders 2 --mode open --rate 100 --qos 0 --warmup 1s \
         --duration 1s",
    );
    assert_clean_fan_out(&report, 10);
    let sent = number(&report, "/total/sent");
    let not_sent = number(&report, "/total/not_sent");
    assert_eq!(sent + not_sent, 200, "{report}");
}

#[test]
fn broadcasts_reach_all_receivers() {
    let report = report_with_node_flags(
        &["--clients-may-broadcast"],
        "--everyone --qos 0 --receivers 10 --senders 2 --window 1 --warmup 1s --duration 1s",
    );
    assert_clean_fan_out(&report, 10);
    assert_eq!(report["everyone"], true);
}

#[test]
fn room_messages_that_miss_some_members_count_as_lost() {
    let _permit = cluster_permit();
    let node = node(|request| match request["type"].as_str() {
        Some("join") => Action::Join,
        _ => Action::Deliver(vec![message(request)]),
    });
    let Node { address, .. } = &node;
    let line = format!(
        "bench --node {address} --rooms 1 --senders 1 --receivers 2 --window 1 --warmup 0 \
         --duration 2s --grace 3s --json"
    );
    let (code, out, error) = output(&mut ringpost(&line));
    assert!(
        code == 1 && error.contains("deliveries were lost"),
        "{error}"
    );
    let report: Value = serde_json::from_str(&out).unwrap();
    let total = |name: &str| number(&report, &format!("/total/{name}"));
    assert_eq!(total("lost"), total("accepted"), "{report}");
    assert_eq!(total("delivered"), total("accepted"), "{report}");
}

#[test]
fn idle_connections_are_held_to_the_end() {
    let report = report("--mode idle --connections 100 --connect-rate 500 --duration 1s");
    for name in ["tried", "opened", "held"] {
        assert_eq!(number(&report, &format!("/{name}")), 100, "{report}");
    }
    assert_eq!(number(&report, "/failed"), 0);
    assert!(
        (1..100).contains(&number(&report, "/redirects")),
        "{report}"
    );
    assert!(
        report["opening_seconds"].as_f64().unwrap() >= 0.19,
        "{report}"
    );
}

#[test]
fn a_storm_measures_every_handshake() {
    let report = report("--mode storm --connections 200 --connect-concurrency 20");
    for name in ["tried", "opened", "held", "handshake_us/count"] {
        assert_eq!(number(&report, &format!("/{name}")), 200, "{report}");
    }
    assert!(number(&report, "/handshake_us/p50") > 0);
    assert!(
        (1..200).contains(&number(&report, "/redirects")),
        "{report}"
    );
}

#[test]
fn a_remote_target_is_rejected_without_the_yes_flag() {
    let line = "bench --node 127.0.0.1:1,192.0.2.1:7001";
    let (code, out, error) = output(&mut ringpost(line));
    assert_eq!((code, out.as_str()), (2, ""));
    assert!(
        error.contains("192.0.2.1:7001 is not on this machine") && error.contains("--yes"),
        "{error}"
    );
}

#[test]
fn an_unreachable_target_is_reported_with_exit_code_1() {
    // Port 1 is below the ephemeral range, so no other test can be listening on it.
    let closed = "127.0.0.1:1";
    for flags in ["", "--mode storm --connections 3 --json"] {
        let (code, out, error) = output(&mut ringpost(&format!("bench --node {closed} {flags}")));
        assert_eq!(code, 1, "{out}");
        assert!(
            error.contains(&format!("cannot connect to {closed}")),
            "{error}"
        );
        if flags.contains("storm") {
            let report: Value = serde_json::from_str(&out).unwrap();
            assert_eq!(number(&report, "/failures/refused"), 3);
        }
    }
}

#[test]
fn failures_are_counted_by_code() {
    let _permit = cluster_permit();
    let (code, report, error) = run_against(&node(|_| Action::Fail("inbox_full")), "1s");
    assert!(code == 1 && error.contains("inbox_full"), "{error}");
    let failed = number(&report, "/total/failed");
    assert_eq!(failed, number(&report, "/failures/inbox_full"));
    // The sender pauses for 10 ms after each failure.
    assert!((1..=101).contains(&failed), "{report}");
}

#[test]
fn the_text_report_includes_the_command_and_the_seed() {
    let _permit = cluster_permit();
    let Node { address, .. } = node(|send| Action::Deliver(vec![message(send)]));
    for (flags, names) in [
        (
            "--senders 1 --receivers 1 --warmup 0",
            "delivered|lost|send to receipt",
        ),
        ("--mode storm --connections 1", "held open|handshake"),
    ] {
        let line = format!("bench --node {address} --duration 1s --seed 7 {flags}");
        let (code, out, error) = output(&mut ringpost(&line));
        assert_eq!((code, error.as_str()), (0, ""), "{out}");
        for name in names.split('|').chain(["--seed 7", "P99.9"]) {
            assert!(out.contains(name), "{name}: {out}");
        }
    }
}

#[test]
fn accepted_messages_that_never_arrive_count_as_lost() {
    let _permit = cluster_permit();
    let drop_every_other = |send: &Value| {
        let odd = sequence_number(send).as_u64().unwrap() % 2 == 1;
        Action::Deliver(if odd { vec![] } else { vec![message(send)] })
    };
    let (code, report, error) = run_against(&node(drop_every_other), "2s");
    assert!(code == 1 && error.contains("were lost"), "{error}");
    let total = |name: &str| number(&report, &format!("/total/{name}"));
    assert!(total("lost") > 0, "{report}");
    assert_eq!(total("lost") + total("delivered"), total("accepted"));
}

#[test]
fn duplicated_and_reordered_messages_are_counted() {
    let _permit = cluster_permit();
    let twice = |send: &Value| Action::Deliver(vec![message(send), message(send)]);
    let (code, report, _) = run_against(&node(twice), "2s");
    let repeated = number(&report, "/total/duplicated");
    assert!(code == 1 && repeated > 0, "{report}");
    assert_eq!(repeated, number(&report, "/total/delivered"));
    assert_eq!(number(&report, "/total/lost"), 0);

    let mut held = None;
    let swapped = move |send: &Value| {
        let previous = held.take();
        if previous.is_none() {
            held = Some(message(send));
        }
        Action::Deliver(previous.map_or(vec![], |previous| vec![message(send), previous]))
    };
    let (code, report, _) = run_against(&node(swapped), "2s");
    assert!(
        code == 1 && number(&report, "/total/out_of_order") > 0,
        "{report}"
    );
    assert_eq!(number(&report, "/total/duplicated"), 0);
}

#[test]
fn in_flight_messages_are_resent_with_the_same_ids_after_a_reconnect() {
    let _permit = cluster_permit();
    let sends = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&sends);
    let disconnect_once = move |send: &Value| {
        let mut seen = seen.lock().unwrap();
        seen.push(send.clone());
        if seen.len() == 3 {
            Action::Disconnect
        } else {
            Action::Deliver(vec![message(send)])
        }
    };
    let (code, report, error) = run_against(&node(disconnect_once), "4s");
    assert_eq!(code, 0, "{error}");
    assert_eq!(number(&report, "/connections/reconnects"), 1);
    assert_eq!(number(&report, "/total/lost"), 0);
    let sends = sends.lock().unwrap();
    assert!(sends.len() > 4, "{sends:?}");
    assert_eq!(sends[2], sends[3]);
    let mut numbers: Vec<_> = sends.iter().map(sequence_number).collect();
    numbers.remove(2);
    assert!((0..numbers.len()).all(|n| *numbers[n] == n), "{numbers:?}");
}

#[test]
fn a_redirected_sender_reconnects_and_loses_nothing() {
    let _permit = cluster_permit();
    let mut ids = HashSet::new();
    let redirect_once = move |send: &Value| {
        // A sender may resend a message after a redirect. Deduplicate it, as a real node would.
        if !ids.insert(send["id"].to_string()) {
            return Action::Deliver(vec![]);
        }
        if ids.len() == 3 {
            Action::RedirectSender
        } else {
            Action::Deliver(vec![message(send)])
        }
    };
    let node = node(redirect_once);
    let (code, report, error) = run_against(&node, "4s");
    assert_eq!(code, 0, "{error}");
    for name in ["moves", "reconnects"] {
        assert_eq!(number(&report, &format!("/connections/{name}")), 1);
    }
    assert!(number(&report, "/total/delivered") > 3, "{report}");
    let handshakes = node.handshakes.lock().unwrap();
    assert_eq!(handshakes.len(), 3);
    assert_eq!(handshakes[2], "GET /ws?user=u-s0&hop=1 HTTP/1.1");
}

#[test]
fn a_receiver_sends_acks_and_resumes_from_its_position() {
    let _permit = cluster_permit();
    let acks = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&acks);
    let mut offset = 0;
    let mut moved = false;
    let positioned = move |request: &Value| {
        if request["type"] == "ack" {
            seen.lock().unwrap().push(request.clone());
            return Action::Ignore;
        }
        if offset == 70 && !moved {
            moved = true;
            return Action::RedirectReceiver;
        }
        offset += 1;
        let mut message = message(request);
        message["epoch"] = json!("e-1");
        message["offset"] = json!(offset);
        Action::Deliver(vec![message])
    };
    let node = node(positioned);
    let (code, report, error) = run_against(&node, "5s");
    assert_eq!(code, 0, "{error} {report}");
    let acks = acks.lock().unwrap();
    let mut acked = 0;
    let mut steps = Vec::new();
    for ack in acks.iter() {
        let offset = ack["offset"].as_u64().expect("an offset");
        let expected = json!({"type": "ack", "stream": "inbox", "epoch": "e-1", "offset": offset});
        assert_eq!(ack, &expected);
        steps.push(offset.checked_sub(acked).expect("acks are monotonic"));
        acked = offset;
    }
    assert!(acked > 70, "{report}");
    // An ack is due after 64 messages or 100 ms. Check the median, because a timer sends the acks
    // and may fire late on a busy machine.
    steps.sort_unstable();
    assert!(steps[steps.len() / 2] <= 2 * 64, "{steps:?}");
    let handshakes = node.handshakes.lock().unwrap();
    assert_eq!(
        handshakes[2],
        "GET /ws?user=u-r0&hop=1&epoch=e-1&offset=70 HTTP/1.1"
    );
}

#[cfg(unix)]
#[test]
fn an_interrupted_benchmark_prints_its_report() {
    let _permit = cluster_permit();
    let Node { address, .. } = node(|send| Action::Deliver(vec![message(send)]));
    let line = format!(
        "bench --node {address} --senders 1 --receivers 1 --warmup 0 --duration 1h --progress \
         --json"
    );
    let mut command = ringpost(&line);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut bench = KillOnDrop(command.spawn().unwrap());
    let mut stderr = lines(bench.0.stderr.take().unwrap());
    let report = lines(bench.0.stdout.take().unwrap());
    // On a busy machine, nothing may be delivered in the first second.
    let progress = stderr
        .find(|line| !line.contains(" 0 delivered/s"))
        .unwrap();
    assert!(progress.contains("delivered/s"), "{progress}");
    let id = bench.0.id().to_string();
    assert!(
        Command::new("kill")
            .args(["-INT", &id])
            .status()
            .unwrap()
            .success()
    );
    let mut status = None;
    wait_until(3 * TIMEOUT, "the benchmark has exited", || {
        status = bench.0.try_wait().unwrap();
        status.is_some()
    });
    assert_eq!(status.unwrap().code(), Some(0));
    let report: Value = serde_json::from_str(&report.collect::<String>()).unwrap();
    assert_eq!(report["interrupted"], true);
    assert!(number(&report, "/measured/delivered") > 0);
    assert!(report["measured"]["seconds"].as_f64().unwrap() < 600.0);
}

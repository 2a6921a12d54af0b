//! The `idle` and `storm` modes, which open many sessions but send no messages.

use std::cell::RefCell;
use std::iter;
use std::process::ExitCode;
use std::time::Duration;

use futures_util::future::{FutureExt as _, join_all};
use futures_util::stream::{self, StreamExt as _};
use ringpost_client::{Client, Event};
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until};

use super::args::{BenchArgs, Mode};
use super::clients::{code, explain, stats};
use super::progress::Progress;
use super::report::{
    Codes, LATENCIES, Latencies, format_codes, latency, line, micros, per_second, show, sum,
};
use crate::cli::outcome::CommandResult;

#[derive(Default)]
struct Counts {
    attempted: u64,
    clients: Vec<Client>,
    /// Time from the start of the first handshake to the end of the last one.
    opening: Duration,
    /// Time from a session's first TCP connect to its `welcome`, including redirects.
    handshakes: Latencies,
    failures: Codes,
    /// The most recent failure, formatted as a suffix for the final error message.
    last_error: String,
}

/// Runs the `idle` or `storm` mode and prints the report.
pub async fn run(args: &BenchArgs, progress: &mut Progress) -> CommandResult {
    let started = Instant::now();
    let counts = &RefCell::new(Counts::default());
    let is_idle = args.mode == Mode::Idle;
    let interval = if is_idle {
        Duration::from_secs(1) / args.connect_rate.get()
    } else {
        Duration::ZERO
    };
    let open = |number: u32| async move {
        sleep_until(started + interval * number).await;
        counts.borrow_mut().attempted += 1;
        let connect_started = Instant::now();
        let number = number as usize;
        let opened = args.open(number, &args.name("c", number)).await;
        let mut counts = counts.borrow_mut();
        counts.opening = started.elapsed();
        match opened {
            Ok(client) => {
                counts.handshakes.0 += micros(connect_started.elapsed());
                counts.clients.push(client);
            }
            Err(error) => {
                *counts.failures.entry(code(&error)).or_default() += 1;
                counts.last_error = format!(": {}", explain(&error));
            }
        }
    };
    let work = async {
        let has_time_left = |_: &u32| is_idle || started.elapsed() < args.duration;
        let opening = stream::iter((0..args.connections.get()).take_while(has_time_left));
        let concurrency = args.connect_concurrency.get();
        opening.for_each_concurrent(concurrency, open).await;
        if is_idle {
            sleep(args.duration).await;
        }
    };
    let progress_line = |_| {
        let counts = counts.borrow();
        let opened = counts.clients.len();
        let failed = sum(&counts.failures);
        format!(
            "{} attempted, {opened} opened, {failed} failed",
            counts.attempted
        )
    };
    progress.during(work, progress_line).await;

    let counts = counts.take();
    let disconnects = count_disconnects(&counts.clients);
    join_all(counts.clients.iter().map(Client::close)).await;
    let stats = stats(&counts.clients);
    let redirects = stats.redirects - stats.moves;
    let moves = stats.moves;
    let attempted = counts.attempted;
    let opened = counts.clients.len() as u64;
    let failed = sum(&counts.failures);
    let ended = sum(&disconnects);
    let seconds = counts.opening.as_secs_f64();
    let per_s = per_second(opened, counts.opening);
    let json = json!({
        "mode": args.mode, "seed": args.seed, "connections": args.connections,
        "interrupted": progress.interrupted,
        "tried": attempted, "opened": opened, "failed": failed, "failures": counts.failures,
        "redirects": redirects, "moves": moves, "ended": disconnects, "held": opened - ended,
        "opening_seconds": seconds, "opened_per_s": per_s, "handshake_us": counts.handshakes.json(),
    });
    let speed = format!("in {seconds:.2} s, {per_s:.0}/s");
    let text = [
        format!("{} connections\n\n", args.connections),
        line("attempted", attempted),
        line("opened", format!("{opened}  {speed}")),
        line("redirects", redirects),
        line(
            "failed",
            format!("{failed}{}", format_codes(&counts.failures)),
        ),
        line("moves", moves),
        line(
            "closed early",
            format!("{ended}{}", format_codes(&disconnects)),
        ),
        line("held open", opened - ended),
        LATENCIES.to_owned(),
        latency("handshake", &counts.handshakes),
    ];
    show(args, json, &text.concat());
    match opened {
        0 => Err(format!("no connection could be opened{}", counts.last_error).into()),
        _ => Ok(ExitCode::SUCCESS),
    }
}

/// Counts the clients that have lost their connection, by error code.
fn count_disconnects(clients: &[Client]) -> Codes {
    let mut disconnects = Codes::new();
    for client in clients {
        // An idle session produces so few events that all of them are still buffered.
        let mut events = iter::from_fn(|| client.next().now_or_never().flatten());
        let end = events.find_map(|event| match event {
            Event::Disconnected { error, .. } | Event::Ended(error) => Some(code(&error)),
            _ => None,
        });
        if let Some(code) = end {
            *disconnects.entry(code).or_default() += 1;
        }
    }
    disconnects
}

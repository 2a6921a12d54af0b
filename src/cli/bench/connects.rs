//! The modes `idle` and `storm`: many sessions without messages.

use std::cell::RefCell;
use std::iter;
use std::process::ExitCode;
use std::time::Duration;

use futures_util::future::{FutureExt as _, join_all};
use futures_util::stream::{self, StreamExt as _};
use ringpost::client::{Client, Event};
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until};

use super::args::{BenchArgs, Mode};
use super::clients::{code, explain, stats};
use super::progress::Progress;
use super::report::{
    Codes, LATENCIES, Latencies, latency, line, listed, micros, per_second, show, sum,
};
use crate::cli::outcome::CommandResult;

#[derive(Default)]
struct Counts {
    tried: u64,
    clients: Vec<Client>,
    /// From the first handshake to the end of the last.
    opening: Duration,
    /// From the first connect to the welcome, redirects included.
    handshakes: Latencies,
    failures: Codes,
    /// A sentence about the last failure.
    why: String,
}

/// Runs the mode `idle` or `storm`, and prints its report.
pub async fn run(args: &BenchArgs, progress: &mut Progress) -> CommandResult {
    let started = Instant::now();
    let counts = &RefCell::new(Counts::default());
    let is_idle = args.mode == Mode::Idle;
    let interval = Duration::from_secs(u64::from(is_idle)) / args.connect_rate.get();
    let open = |number: u32| async move {
        sleep_until(started + interval * number).await;
        counts.borrow_mut().tried += 1;
        let (began, number) = (Instant::now(), number as usize);
        let opened = args.open(number, &args.name("c", number)).await;
        let mut counts = counts.borrow_mut();
        counts.opening = started.elapsed();
        match opened {
            Ok(client) => {
                counts.handshakes.0 += micros(began.elapsed());
                counts.clients.push(client);
            }
            Err(error) => {
                *counts.failures.entry(code(&error)).or_default() += 1;
                counts.why = format!(": {}", explain(&error));
            }
        }
    };
    let work = async {
        let is_time = |_: &u32| is_idle || started.elapsed() < args.duration;
        let opening = stream::iter((0..args.connections.get()).take_while(is_time));
        let concurrency = args.connect_concurrency.get();
        opening.for_each_concurrent(concurrency, open).await;
        if is_idle {
            sleep(args.duration).await;
        }
    };
    let line_of = |_| {
        let counts = counts.borrow();
        let (opened, failed) = (counts.clients.len(), sum(&counts.failures));
        format!("{} tried, {opened} opened, {failed} failed", counts.tried)
    };
    progress.during(work, line_of).await;

    let counts = counts.take();
    let mut ends = Codes::new();
    for client in &counts.clients {
        // Idle sessions have few events, and all of them wait in the client.
        let mut events = iter::from_fn(|| client.next().now_or_never().flatten());
        let end = events.find_map(|event| match event {
            Event::Disconnected { error, .. } | Event::Ended(error) => Some(code(&error)),
            _ => None,
        });
        if let Some(code) = end {
            *ends.entry(code).or_default() += 1;
        }
    }
    join_all(counts.clients.iter().map(Client::close)).await;
    let stats = stats(&counts.clients);
    let (redirects, moves) = (stats.redirects - stats.moves, stats.moves);
    let (tried, opened) = (counts.tried, counts.clients.len() as u64);
    let (failed, ended) = (sum(&counts.failures), sum(&ends));
    let seconds = counts.opening.as_secs_f64();
    let per_s = per_second(opened, counts.opening);
    let json = json!({
        "mode": args.mode, "seed": args.seed, "connections": args.connections, "interrupted": progress.interrupted,
        "tried": tried, "opened": opened, "failed": failed, "failures": counts.failures,
        "redirects": redirects, "moves": moves, "ended": ends, "held": opened - ended,
        "opening_seconds": seconds, "opened_per_s": per_s, "handshake_us": counts.handshakes.json(),
    });
    let speed = format!("in {seconds:.2} s, {per_s:.0} a second");
    let text = [
        format!("{} connections\n\n", args.connections),
        line("tried", tried),
        line("opened", format!("{opened}  {speed}")),
        line("redirects", redirects),
        line("failed", format!("{failed}{}", listed(&counts.failures))),
        line("moves", moves),
        line("ended early", format!("{ended}{}", listed(&ends))),
        line("held to the end", opened - ended),
        LATENCIES.to_owned(),
        latency("to welcome", &counts.handshakes),
    ];
    show(args, json, &text.concat());
    match opened {
        0 => Err(format!("no connection could be opened{}", counts.why).into()),
        _ => Ok(ExitCode::SUCCESS),
    }
}

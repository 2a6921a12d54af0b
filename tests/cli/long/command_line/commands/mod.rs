//! End-to-end tests of the `ringpost` binary: help, configuration, errors and exit codes.
#![allow(clippy::unwrap_used)]

mod access;
mod bench;
mod bench_node;
mod checking;
mod clients;
mod configuration;
mod packages;
mod removing;
mod serving;

use std::process::{Command, Output, Stdio};

/// Builds a `ringpost` command from whitespace-separated arguments, without inheriting `RUST_LOG`
/// or any `RINGPOST_` variable.
fn ringpost(line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_ringpost"));
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("RINGPOST_")) {
        command.env_remove(name);
    }
    command
        .args(line.split_whitespace())
        .env_remove("RUST_LOG")
        .stdin(Stdio::null());
    command
}

/// Runs a command to completion. Returns its exit code, stdout and stderr.
fn output(command: &mut Command) -> (i32, String, String) {
    let Output {
        status,
        stdout,
        stderr,
    } = command.output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (status.code().unwrap_or(-1), text(stdout), text(stderr))
}

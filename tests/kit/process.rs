//! Helpers for child processes and their output.

use std::fs;
use std::io::{BufRead as _, BufReader, Read};
use std::process::Child;
use std::sync::mpsc;
use std::time::Duration;
use std::{iter, thread};

use super::wait::TIMEOUT;

/// A child process that is killed and reaped on drop.
#[derive(Debug)]
pub struct KillOnDrop(pub Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Iterates over the lines of `output`, until EOF or until it has been silent for 30 s.
pub fn lines(output: impl Read + Send + 'static) -> impl Iterator<Item = String> {
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        for line in BufReader::new(output).lines().map_while(Result::ok) {
            if sender.send(line).is_err() {
                return;
            }
        }
    });
    iter::from_fn(move || receiver.recv_timeout(3 * TIMEOUT).ok())
}

/// Reads the first line of `output` and closes it. Returns an empty string after 30 s of silence.
pub fn first_line(output: impl Read + Send + 'static) -> String {
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        let mut line = String::new();
        let read = BufReader::new(output).read_line(&mut line);
        let _ = sender.send(read.map(|_| line));
    });
    let line = receiver.recv_timeout(3 * TIMEOUT);
    line.ok().and_then(Result::ok).unwrap_or_default()
}

/// Returns whether every thread of a process has stopped, which happens shortly after SIGSTOP.
/// Always returns `true` on systems without `/proc`.
pub fn has_stopped(pid: u32) -> bool {
    let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else {
        return true;
    };
    threads.flatten().all(|thread| {
        let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        // The state follows the command name, which may contain any character.
        stat.rsplit(')')
            .next()
            .is_none_or(|rest| rest.trim_start().starts_with('T'))
    })
}

/// Returns the CPU time that a process has used, with 10 ms resolution. Linux only.
pub fn cpu_time(pid: u32) -> Duration {
    user_and_system_time(pid, 0)
}

/// Like [`cpu_time`], but for the children that have exited and that the process has waited for.
pub fn reaped_cpu_time(pid: u32) -> Duration {
    user_and_system_time(pid, 2)
}

fn user_and_system_time(pid: u32, skipped_fields: usize) -> Duration {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"));
    let stat = stat.expect("the process is running");
    // proc_pid_stat(5): `utime` and `stime` are the 12th and 13th fields after the command name, in
    // units of 10 ms. `cutime` and `cstime` follow them.
    let fields = stat.rsplit(')').next().unwrap_or_default();
    let ticks = fields.split_whitespace().skip(11 + skipped_fields).take(2);
    let ticks = ticks.map(|field| field.parse::<u64>().expect("a number"));
    Duration::from_millis(10 * ticks.sum::<u64>())
}

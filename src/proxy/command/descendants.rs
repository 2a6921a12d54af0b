//! Reaps and signals the app's processes.
//!
//! On Linux, this process is a subreaper: a descendant whose parent has exited becomes its child,
//! even in another session. So only children need signals, and the app has exited when none is left.
//! Other systems have only the command's process group, which misses a process that has left it.

use std::collections::BTreeSet;
use std::io;

use rustix::io::Errno;
use rustix::process::{self, Pid, WaitOptions, WaitStatus};
use serde::{Deserialize, Serialize};
use tokio::signal::unix::{self, SignalKind};

use crate::rules::lifecycle::Signal;

/// What is known about the app's processes. The keeper continues from here if the node dies.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Family {
    /// The command's process ID, which is also that of its group.
    pub command: Option<i32>,
    /// The processes that have had SIGTERM. A server that gets a second one dies without saving.
    terminated: BTreeSet<i32>,
    /// The command's exit code, once it has exited. Dying of our SIGTERM counts as 0.
    pub status: Option<u8>,
    /// Whether the command has died of our SIGTERM, as a wrapper does. Its server then decides.
    awaits_status: bool,
}

impl Family {
    fn record_exit(&mut self, pid: i32, status: WaitStatus) {
        let was_terminated = self.terminated.remove(&pid);
        let has_obeyed =
            was_terminated && status.terminating_signal() == Some(process::Signal::TERM.as_raw());
        let code = if has_obeyed { 0 } else { exit_code(status) };
        if self.command == Some(pid) && self.status.is_none() {
            (self.status, self.awaits_status) = (Some(code), has_obeyed);
        } else if self.awaits_status && was_terminated && code != 0 {
            (self.status, self.awaits_status) = (Some(code), false);
        }
    }
}

/// Returns a status as a shell reports it.
pub fn exit_code(status: WaitStatus) -> u8 {
    let signaled = || status.terminating_signal().map(|signal| 128 + signal);
    let code = status.exit_status().or_else(signaled);
    code.and_then(|code| code.try_into().ok()).unwrap_or(1)
}

/// The children of this process. Nothing else in it may wait for one.
pub struct Descendants {
    pub family: Family,
    /// The children that are not the app's, because a shell started them before its `exec`.
    strangers: BTreeSet<i32>,
    exits: unix::Signal,
}

impl Descendants {
    /// Makes this process the parent of every orphan below it.
    pub fn adopt() -> io::Result<Self> {
        #[cfg(target_os = "linux")]
        process::set_child_subreaper(Some(process::getpid()))?;
        Ok(Self {
            family: Family::default(),
            strangers: children().unwrap_or_default(),
            exits: unix::signal(SignalKind::child())?,
        })
    }

    /// Completes when a child may have exited.
    pub async fn changed(&mut self) {
        self.exits.recv().await;
    }

    /// Reaps the children that have exited, and passes each to `on_exit`. Returns whether any is left.
    pub fn reap(&mut self, mut on_exit: impl FnMut(i32, WaitStatus)) -> bool {
        loop {
            match process::wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) => {
                    let pid = pid.as_raw_pid();
                    self.strangers.remove(&pid);
                    self.family.record_exit(pid, status);
                    on_exit(pid, status);
                }
                Err(Errno::CHILD) => return false,
                Ok(None) | Err(_) => return true,
            }
        }
    }

    /// Reaps children, and signals those that are due. Returns whether nothing of the app is left.
    ///
    /// While there is a signal, call it often: nothing reports that an orphan has been adopted.
    #[cfg(target_os = "linux")]
    pub fn tend(&mut self, signal: Option<Signal>) -> bool {
        if !self.reap(|_, _| {}) {
            return true;
        }
        if signal.is_none() && self.strangers.is_empty() {
            return false;
        }
        // Without `/proc`, at least the command is known.
        let command = self.family.command.filter(|_| self.family.status.is_none());
        let listed = children();
        let is_complete = listed.is_ok();
        let children = &listed.unwrap_or_default() - &self.strangers;
        for pid in children
            .iter()
            .copied()
            .chain(command)
            .filter_map(Pid::from_raw)
        {
            // A child keeps its ID until we reap it, so these cannot reach another process.
            let _ = match signal {
                Some(Signal::Terminate) if self.family.terminated.insert(pid.as_raw_pid()) => {
                    process::kill_process(pid, process::Signal::TERM)
                }
                Some(Signal::Kill) => {
                    // Its own children should not get the time to notice.
                    let _ = process::kill_process_group(pid, process::Signal::KILL);
                    process::kill_process(pid, process::Signal::KILL)
                }
                _ => Ok(()),
            };
        }
        is_complete && children.is_empty() && !self.strangers.is_empty()
    }

    /// Reaps the command, and signals it or its group. Returns whether nothing of the group is left.
    #[cfg(not(target_os = "linux"))]
    pub fn tend(&mut self, signal: Option<Signal>) -> bool {
        self.reap(|_, _| {});
        let Some(command) = self.family.command.and_then(Pid::from_raw) else {
            return true;
        };
        let (id, is_running) = (
            command.as_raw_pid(),
            process::test_kill_process(command).is_ok(),
        );
        // As for `kill`, a negative ID stands for the group.
        let _ = match signal {
            Some(Signal::Kill) => process::kill_process_group(command, process::Signal::KILL),
            Some(Signal::Terminate) if is_running && self.family.terminated.insert(id) => {
                process::kill_process(command, process::Signal::TERM)
            }
            Some(Signal::Terminate) if !is_running && self.family.terminated.insert(-id) => {
                process::kill_process_group(command, process::Signal::TERM)
            }
            _ => Ok(()),
        };
        process::test_kill_process_group(command) == Err(Errno::SRCH)
    }
}

/// Returns the children of this process, including those that it has yet to reap.
fn children() -> io::Result<BTreeSet<i32>> {
    use process::{WaitId, WaitIdOptions as Options};
    let peek = Options::EXITED | Options::NOHANG | Options::NOWAIT;
    let mut children = BTreeSet::new();
    for entry in std::fs::read_dir("/proc")? {
        let id = entry?
            .file_name()
            .to_str()
            .and_then(|name| name.parse().ok());
        // The kernel lets a process wait only for its own children.
        if let Some(pid) = id.and_then(Pid::from_raw)
            && process::waitid(WaitId::Pid(pid), peek).is_ok()
        {
            children.insert(pid.as_raw_pid());
        }
    }
    Ok(children)
}

//! Limits a node to a quarter of a core the way Kubernetes does: 25 ms of CPU time per 100 ms.

use std::fs;
use std::path::{Path, PathBuf};

const CGROUPS: &str = "/sys/fs/cgroup";
const PREFIX: &str = "ringpost-operations-";

/// Joins the cgroup `$0`, then execs the node.
const JOIN_CGROUP: &str = r#"echo $$ > "$0/cgroup.procs" && exec "$@""#;
/// Execs the node. While the file `$0` exists, a background loop keeps the node stopped for three
/// quarters of the time. The loop exits with the node.
const THROTTLE_WITH_SIGNALS: &str = r#"
    while kill -0 $$; do
        if [ -e "$0" ]; then kill -STOP $$; sleep 0.075; kill -CONT $$; fi
        sleep 0.025
    done > /dev/null 2>&1 &
    exec "$@""#;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Method {
    CgroupV2,
    CgroupV1,
    /// Needs no privileges, but is harsher than a quota because it also stops a mostly idle node.
    Signals,
}

/// One node's limit, which persists across restarts. Drop it only after the node has exited.
pub struct CpuLimit {
    method: Method,
    /// The cgroup directory, or the file that enables the signal loop.
    path: PathBuf,
}

impl CpuLimit {
    /// Creates an active limit with the best method available to this user. The signal fallback
    /// keeps its control file in `directory`.
    pub fn new(node: &str, directory: &Path) -> Self {
        let root = Path::new(CGROUPS);
        let (method, parent) = if root.join("cgroup.controllers").exists() {
            (Method::CgroupV2, root.to_owned())
        } else {
            (Method::CgroupV1, root.join("cpu"))
        };
        remove_abandoned(&parent);
        let path = parent.join(format!("{PREFIX}{}-{node}", std::process::id()));
        let cgroup = Self { method, path };
        if fs::create_dir(&cgroup.path).is_ok() && cgroup.try_set(true).is_ok() {
            return cgroup;
        }
        let signals = Self {
            method: Method::Signals,
            path: directory.join(format!("{node}.limited")),
        };
        signals.set(true);
        signals
    }

    pub fn method(&self) -> &'static str {
        match self.method {
            Method::CgroupV2 => "a cgroup v2 quota",
            Method::CgroupV1 => "a cgroup v1 quota",
            Method::Signals => "SIGSTOP and SIGCONT, because cgroups are unavailable",
        }
    }

    /// Returns a command prefix that applies the limit. The command keeps the wrapper's process ID.
    pub fn runner(&self) -> [String; 4] {
        let script = match self.method {
            Method::CgroupV2 | Method::CgroupV1 => JOIN_CGROUP,
            Method::Signals => THROTTLE_WITH_SIGNALS,
        };
        ["sh", "-c", script, &self.path.to_string_lossy()].map(str::to_owned)
    }

    /// Enables or lifts the limit.
    pub fn set(&self, is_limited: bool) {
        self.try_set(is_limited).expect("the limit can be changed");
    }

    fn try_set(&self, is_limited: bool) -> std::io::Result<()> {
        // In microseconds. A new cgroup has a period of 100 ms.
        let quota = |unlimited| if is_limited { "25000" } else { unlimited };
        match self.method {
            Method::CgroupV2 => fs::write(self.path.join("cpu.max"), quota("max")),
            Method::CgroupV1 => fs::write(self.path.join("cpu.cfs_quota_us"), quota("-1")),
            Method::Signals if is_limited => fs::write(&self.path, ""),
            Method::Signals => fs::remove_file(&self.path),
        }
    }
}

impl Drop for CpuLimit {
    fn drop(&mut self) {
        if self.method != Method::Signals {
            let _ = fs::remove_dir(&self.path);
        }
    }
}

/// Removes cgroups left behind by interrupted runs. The kernel rejects the removal of any that
/// still contain a process.
fn remove_abandoned(parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let run = name
            .strip_prefix(PREFIX)
            .and_then(|rest| rest.split_once('-'));
        if run.is_some_and(|(pid, _)| !Path::new("/proc").join(pid).exists()) {
            let _ = fs::remove_dir(entry.path());
        }
    }
}

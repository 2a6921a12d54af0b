//! Limits a node to a quarter of a core, as Kubernetes does: it may run for 25 ms in each 100 ms.

use std::fs;
use std::path::{Path, PathBuf};

const CGROUPS: &str = "/sys/fs/cgroup";
const PREFIX: &str = "ringpost-operations-";

/// Enters the cgroup `$0`, and becomes the node.
const ENTER: &str = r#"echo $$ > "$0/cgroup.procs" && exec "$@""#;
/// Becomes the node. A second process stops it for three quarters of the time while the file `$0` exists, and ends with it.
const STOP_IN_TURN: &str = r#"
    while kill -0 $$; do
        if [ -e "$0" ]; then kill -STOP $$; sleep 0.075; kill -CONT $$; fi
        sleep 0.025
    done > /dev/null 2>&1 &
    exec "$@""#;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Method {
    CgroupV2,
    CgroupV1,
    /// Needs no rights. It is harsher than a quota, because it also stops a node that has little to do.
    Signals,
}

/// The limit of one node, for all its starts. Drop it after the node has ended.
pub struct CpuLimit {
    method: Method,
    /// The cgroup, or the file that turns the signals on.
    path: PathBuf,
}

impl CpuLimit {
    /// Creates a limit that is in force, by the best method that this user may use. `directory` is for a file.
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
            Method::CgroupV2 => "a quota of cgroup v2",
            Method::CgroupV1 => "a quota of cgroup v1",
            Method::Signals => "SIGSTOP and SIGCONT in turn, because no cgroup could be made",
        }
    }

    /// Returns the words before a command that put it under this limit. The command keeps the id of the process.
    pub fn runner(&self) -> [String; 4] {
        let script = match self.method {
            Method::CgroupV2 | Method::CgroupV1 => ENTER,
            Method::Signals => STOP_IN_TURN,
        };
        ["sh", "-c", script, &self.path.to_string_lossy()].map(str::to_owned)
    }

    /// Puts the limit in force, or lifts it.
    pub fn set(&self, is_limited: bool) {
        self.try_set(is_limited).expect("the limit can be changed");
    }

    fn try_set(&self, is_limited: bool) -> std::io::Result<()> {
        // In microseconds. The period of a new cgroup is 100 ms.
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

/// Removes the cgroups of runs that were interrupted. The kernel refuses that for one that still has a process.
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

//! Pods on machines of their own, which are network namespaces.
//!
//! Each case runs this program again, in new user, PID, mount and network namespaces. So it needs no
//! root, and leaves no process, file or interface behind.

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::{Deref, DerefMut};
use std::process::{self, Command};
use std::{env, fs, thread};

use ringpost_testkit::namespaces::{NODES, Network, directions_where};
use ringpost_testkit::{cluster_permit, skipped, tmp_dir};
use rustix::process::Signal;

use crate::files::write;
use crate::pods::{Pods, send};
use crate::proxies::API_KEY;

/// The variable with the index of the case that this process runs.
const CASE: &str = "TEST_ISOLATED_CASE";

/// Runs cases at the same time, each in namespaces of its own. `test` is the caller's full name.
pub fn run_isolated(test: &str, cases: &[fn()]) {
    if let Ok(index) = env::var(CASE) {
        return cases[index.parse::<usize>().expect("a number")]();
    }
    fs::create_dir_all(tmp_dir()).expect("the build directory is writable");
    let probe = "ip netns add probe; ip netns exec probe nft add table bridge probe";
    let output = isolated(probe).output();
    if !output.as_ref().is_ok_and(|it| it.status.success()) {
        return skipped(&format!("needs namespaces, `ip` and `nft`: {output:?}"));
    }
    let run = |index: usize| {
        // The shell stays, because PID 1 has to reap orphans.
        let mut command = isolated(r#""$@"; exit"#);
        command.arg(env::current_exe().expect("it has a path"));
        command.args(["--exact", test, "--include-ignored"]);
        command.env(CASE, index.to_string());
        let output = command.output().expect("it ran before");
        let printed = [output.stdout, output.stderr].concat();
        let printed = String::from_utf8_lossy(&printed);
        let has_passed = output.status.success() && printed.contains("ok. 1 passed");
        assert!(has_passed, "case {index} has failed:\n{printed}");
    };
    let _permit = cluster_permit();
    thread::scope(|scope| {
        for index in 0..cases.len() {
            scope.spawn(move || run(index));
        }
    });
}

fn isolated(script: &str) -> Command {
    // Names in both directories contain a process ID, which is no longer unique.
    let setup = r#"mount -t tmpfs tmpfs /run; mount -t tmpfs tmpfs "$0"; ip link set lo up"#;
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--net", "--pid", "--mount-proc"]);
    command.args(["--kill-child", "sh", "-ec", &format!("{setup}; {script}")]);
    command.arg(tmp_dir());
    command
}

/// Runs a shell script in the namespaces of a case. `runner` may lead to another of them.
#[track_caller]
pub fn shell(runner: &[String], script: &str) {
    assert!(env::var_os(CASE).is_some(), "the case is not isolated");
    let mut command = Command::new("env");
    let output = command.args(runner).args(["sh", "-ec", script]).output();
    let output = output.expect("the shell starts");
    assert!(output.status.success(), "{script}: {output:?}");
}

/// Up to three pods on a bridge. No fault cuts this process off from any of them.
pub struct Machines {
    pods: Pods,
    pub network: Network,
}

impl Machines {
    pub fn reserve(count: usize, args: &[&str]) -> Self {
        assert!(env::var_os(CASE).is_some(), "the case is not isolated");
        let network = Network::create().expect("the probe has passed");
        let cable = "ip link add name port0 up master br0 type veth peer name eth0 netns";
        shell(&network.hub_runner(), &format!("{cable} {}", process::id()));
        shell(&[], "ip address add 10.77.0.100/24 dev eth0");
        shell(&[], "ip link set eth0 up");

        let pods = Pods::reserve(count, args).with_flag("--insecure-peers");
        let keys = pods.cluster.directory.join("api-keys");
        write(&keys, API_KEY);
        let mut pods = pods.with_flag(&format!("--api-keys-file={}", keys.display()));
        for (node, host) in pods.cluster.nodes.iter_mut().zip(1..) {
            let at = |port| SocketAddr::from((Ipv4Addr::new(10, 77, 0, host), port));
            [node.listen, node.peer, node.admin] = [7001, 7101, 7201].map(at);
            node.runner = network.runner(usize::from(host) - 1);
        }
        let seeds = pods.cluster.seeds();
        for node in &mut pods.cluster.nodes {
            node.seeds.clone_from(&seeds);
        }
        Self { pods, network }
    }

    #[track_caller]
    pub fn started(mut self) -> Self {
        let all = self.cluster.all();
        self.cluster.start_in_order(&all);
        self.wait_ring(&all);
        self
    }

    /// Drops all frames between a machine and the others.
    pub fn cut_off(&self, index: usize) {
        let is_cut = |from, to| from == index || to == index;
        self.network.cut(&directions_where(NODES, is_cut));
    }

    /// Ends a machine's processes without a word to the app or to the other machines.
    pub fn lose(&mut self, index: usize) {
        let app = self.wait_for(index, "start");
        self.cut_off(index);
        let keeper = &mut self.cluster.nodes[index];
        keeper.signal(ringpost_testkit::Signal::Stop);
        send(app.parent, Signal::KILL);
        send(app.pid, Signal::KILL);
        keeper.signal(ringpost_testkit::Signal::Kill);
    }
}

impl Deref for Machines {
    type Target = Pods;

    fn deref(&self) -> &Pods {
        &self.pods
    }
}

impl DerefMut for Machines {
    fn deref_mut(&mut self) -> &mut Pods {
        &mut self.pods
    }
}

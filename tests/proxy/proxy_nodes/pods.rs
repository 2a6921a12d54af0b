//! A cluster of pods. A pod is a keeper, its node, and the [app](crate::pod_app) that the node runs.

use std::fs::{self, File};
use std::ops::{Deref, DerefMut};
use std::time::{Duration, SystemTime};
use std::{env, thread};

use ringpost_testkit::raw_ws::{ClientFrame, RawWs};
use ringpost_testkit::{Cluster, TIMEOUT, scaled, wait_until};
use rustix::process::{Pid, Signal, kill_process};

use crate::pod_app::{self, ARGUMENTS, DIRECTORY, EVENTS, LIFELINE, NAME};
use crate::proxies::Proxies;
use crate::rooms::{Rooms, Updates};

/// How long after a signal a second one counts as the same.
const ECHO_PERIOD: Duration = Duration::from_millis(250);

/// A part of a test, which gets pods that have not been started.
pub type Case = fn(Pods);

/// A line of the apps' log.
#[derive(Debug, Clone)]
pub struct Event {
    pub app: String,
    pub pid: u32,
    /// This is the node, unless the app has a wrapper.
    pub parent: u32,
    pub at: SystemTime,
    pub what: String,
}

/// Dropping this ends the apps, even those that have outlived their node.
pub struct Pods {
    _lifeline: File,
    /// Has no `apps` or `rooms`, which are for apps that run in this process.
    proxies: Proxies,
}

impl Pods {
    /// The key source is the query parameter `room`. A single pod has no seeds, and starts at once.
    pub fn reserve(count: usize, args: &[&str]) -> Self {
        let mut cluster = Cluster::reserve(count)
            .with(&["--key=query:room"])
            .with(args)
            // The test harness's output could otherwise precede the node's ready line.
            .with(&["--", "sh", "-c", r#"exec "$0" "$@" >/dev/null"#, &program()])
            .with(&ARGUMENTS);
        let create = |name| File::create(cluster.directory.join(name));
        let lifeline = create(EVENTS).and_then(|_| create(LIFELINE));
        let lifeline = lifeline.expect("the directory is writable");
        lifeline.lock().expect("the file is new");
        for node in &mut cluster.nodes {
            node.env = vec![
                (DIRECTORY, cluster.directory.display().to_string()),
                (NAME, node.id.clone()),
            ];
            if count == 1 {
                node.seeds.clear();
            }
        }
        Self {
            _lifeline: lifeline,
            proxies: Proxies {
                cluster,
                apps: Vec::new(),
                rooms: Rooms::default(),
            },
        }
    }

    /// Runs cases at the same time, each with its own cluster of the given size.
    pub fn run_together(args: &[&str], cases: &[(usize, Case)]) {
        thread::scope(|scope| {
            for &(count, case) in cases {
                let pods = Self::reserve(count, args);
                scope.spawn(move || case(pods));
            }
        });
    }

    /// Adds a flag to every node.
    pub fn with_flag(mut self, flag: &str) -> Self {
        for node in &mut self.cluster.nodes {
            node.args.insert(0, flag.to_owned());
        }
        self
    }

    /// Sets one of the [app's variables](crate::pod_app) in every pod.
    pub fn with(mut self, variable: &'static str, value: &str) -> Self {
        for node in &mut self.cluster.nodes {
            node.env.push((variable, value.to_owned()));
        }
        self
    }

    /// Makes a shell script every node's command. It can run the app as `"$@"`.
    pub fn with_script(mut self, script: &str) -> Self {
        for node in &mut self.cluster.nodes {
            let dashes = node.args.iter().position(|arg| arg == "--");
            let at = dashes.expect("there is a command") + 1;
            let shell = ["sh", "-c", script, "sh"].map(str::to_owned);
            node.args.splice(at..at, shell);
        }
        self
    }

    #[track_caller]
    pub fn started(mut self) -> Self {
        self.proxies = self.proxies.started();
        self
    }

    /// Returns the events of all apps, in order.
    pub fn log(&self) -> Vec<Event> {
        let parse = |line: &str| {
            let mut words = line.strip_suffix('\n')?.splitn(5, ' ');
            Some(Event {
                app: words.next()?.to_owned(),
                pid: words.next()?.parse().ok()?,
                parent: words.next()?.parse().ok()?,
                at: SystemTime::UNIX_EPOCH + Duration::from_micros(words.next()?.parse().ok()?),
                what: words.next()?.to_owned(),
            })
        };
        let text = fs::read_to_string(self.cluster.directory.join(EVENTS));
        let text = text.expect("the log exists");
        text.split_inclusive('\n').filter_map(parse).collect()
    }

    /// Returns the events of one kind, from all apps that a pod has run.
    pub fn events(&self, index: usize, what: &str) -> Vec<Event> {
        let mut events = self.log();
        events.retain(|event| event.app == self.node(index).id && event.what == what);
        events
    }

    /// Waits for an event, and returns the latest of its kind.
    #[track_caller]
    pub fn wait_for(&self, index: usize, what: &str) -> Event {
        let description = format!("the app of {} logs {what:?}", self.node(index).id);
        wait_until(scaled(TIMEOUT), &description, || {
            !self.events(index, what).is_empty()
        });
        self.events(index, what).pop().expect("it is logged")
    }

    /// Asserts what a pod's apps have logged, apart from probes.
    #[track_caller]
    pub fn assert_history(&self, index: usize, expected: &[&str]) {
        let events = self.log().into_iter();
        let events = events.filter(|it| it.app == self.node(index).id);
        let history = events.map(|it| it.what).filter(|it| !it.ends_with("probe"));
        assert_eq!(history.collect::<Vec<_>>(), expected);
    }

    /// Asserts that no app has loaded a room while another that had it was still running.
    #[track_caller]
    pub fn assert_no_overlap(&self) {
        let mut overlaps = self.log();
        overlaps.retain(|event| event.what.starts_with("overlap"));
        assert!(overlaps.is_empty(), "{overlaps:?}");
    }

    pub fn saved(&self, key: &str) -> Updates {
        pod_app::saved(&self.cluster.directory, key)
    }

    /// Waits until a pod's keeper has exited, and returns its exit code.
    #[track_caller]
    pub fn exit_code(&mut self, index: usize) -> i32 {
        let status = self.cluster.nodes[index].wait_exit(scaled(TIMEOUT));
        status.code().expect("the keeper exits by itself")
    }

    /// Sends SIGTERM to a pod's keeper.
    pub fn terminate(&self, index: usize) {
        send(self.node(index).pid(), Signal::TERM);
    }

    /// Sends a second SIGTERM, late enough not to count as an echo of the first.
    pub fn terminate_again(&self, index: usize) {
        thread::sleep(2 * ECHO_PERIOD);
        self.terminate(index);
    }
}

impl Deref for Pods {
    type Target = Proxies;

    fn deref(&self) -> &Proxies {
        &self.proxies
    }
}

impl DerefMut for Pods {
    fn deref_mut(&mut self) -> &mut Proxies {
        &mut self.proxies
    }
}

fn program() -> String {
    let path = env::current_exe().expect("it has a path");
    path.display().to_string()
}

pub fn to_pid(id: u32) -> Pid {
    Pid::from_raw(id.cast_signed()).expect("the ID is not 0")
}

/// Signals one of a pod's processes.
#[track_caller]
pub fn send(pid: u32, signal: Signal) {
    kill_process(to_pid(pid), signal).expect("the process is running");
}

/// Adds an update to the room of a WebSocket, and waits for the acknowledgment.
#[track_caller]
pub fn update(socket: &mut RawWs, text: &str) {
    let sent = socket.send(&ClientFrame::text(text));
    let echo = sent.and_then(|()| socket.read_frame()).expect("no error");
    assert_eq!(echo.expect("the socket is open").payload, text.as_bytes());
}

/// Expects the Close frame of a server that restarts, and hangs up.
#[track_caller]
pub fn expect_going_away(mut socket: RawWs) {
    assert_eq!(socket.read_close_frame().expect("no error"), Some(1001));
}

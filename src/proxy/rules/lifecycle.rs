//! A node's life, from joining to its exit. The node and the simulation both drive this machine.
//!
//! | Phase | Lasts until |
//! | --- | --- |
//! | Joining | The node has joined. It then starts its app |
//! | Serving | It is told to stop, or its app or keeper ends |
//! | Draining: finishing | Its keys have no connections, or the drain timeout has passed |
//! | Draining: moving | Its app has handed off every key that it can. Only with `--handoff-path` |
//! | Draining: saving | The handoff delay has passed since its app's last connection |
//! | Draining: ending | The app has exited |
//! | Left | The requests that it forwards have ended |
//! | Fenced | Its app has been ended. A new process then takes its place |
//!
//! Phases can be skipped, but never repeated. The other nodes take over a node's keys once it has
//! left, so a node that runs its app leaves only after that app has exited. They do so too once its
//! lease has run out, so a fenced node's app is killed by a deadline.
//!
//! Times are measured from an arbitrary common origin.

use std::collections::VecDeque;
use std::time::Duration;

use super::failover::Failover;

/// How long a connection has to finish once its key is released, or once one side has ended it.
pub const GRACE: Duration = Duration::from_secs(5);
/// How long a node that has left looks for the next holders of the requests that it has accepted.
const ROUTING_TIMEOUT: Duration = Duration::from_secs(1);
/// The least time that it does so after closing in a planned stop. A node without keys leaves at
/// once, but a request that it forwards may be waiting for another node's handoff.
const PLANNED_ROUTING_TIMEOUT: Duration = GRACE.saturating_add(ROUTING_TIMEOUT);
/// How long the processes that a command leaves behind have between SIGTERM and SIGKILL.
const LEFTOVERS_TIMEOUT: Duration = Duration::from_secs(10);

/// How a node stops.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    /// Whether the app is the node's command. A sidecar can neither signal its app nor see it exit.
    pub runs_app: bool,
    pub has_handoff_path: bool,
    pub drain_timeout: Duration,
    pub failover: Failover,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    Joining,
    Serving,
    Draining(Stage),
    Fenced,
    Left,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// The node is out of the ring, but serves and forwards as before.
    Finishing,
    /// It asks its app to let go of one key after another.
    Moving,
    /// It has closed its connections, and the app may be saving.
    Saving,
    /// It is signaling the app.
    Ending,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    Joined,
    /// The first SIGTERM or SIGINT.
    Stop,
    /// The second one.
    Abort,
    /// The command has exited, but some of its descendants are still running.
    CommandExited,
    /// Nothing of the app is left.
    AppExited,
    /// Nobody would end the app if this node died too.
    KeeperLost,
    /// The lease ran out at this time.
    LeaseEnded(Duration),
    /// The others have removed this process, so a late save would overwrite newer data.
    Expelled,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    StartApp,
    LeaveRing,
    HandOffAll,
    /// Stop accepting connections, release all keys, and close every stream.
    Close,
    /// Tell the other nodes that every hold has ended, or for a sidecar in a hurry, that it will.
    Goodbye {
        has_let_go: bool,
    },
    /// Drop every connection without another byte, and stop answering peers.
    Halt,
    /// Fail the requests that have no route yet.
    StopRouting,
    Exit,
}

/// What the node is still doing.
#[derive(Debug, Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub struct Load {
    /// Whether any held key has a request in progress.
    pub has_busy_keys: bool,
    /// Whether any key may still be handed off.
    pub is_handing_off: bool,
    /// Whether the app has no connections, and has had the handoff delay since the last one.
    pub is_settled: bool,
    /// Whether the node has no connections or requests at all.
    pub is_idle: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signal {
    Terminate,
    Kill,
}

/// When an app gets which signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ending {
    terminate_at: Duration,
    /// `Duration::MAX` in a planned stop, which waits for any save.
    kill_at: Duration,
}

impl Ending {
    /// For an app whose sockets were closed at this time by fencing, or by the death of a process.
    /// It has a moment to save on their close, and another to save on SIGTERM.
    pub fn forced(closed_at: Duration, failover: Failover) -> Self {
        Self {
            terminate_at: closed_at + failover.terminate_after(),
            kill_at: closed_at + failover.kill_after(),
        }
    }

    /// SIGTERM now, and SIGKILL after `patience`.
    pub fn within(now: Duration, patience: Duration) -> Self {
        Self {
            terminate_at: now,
            kill_at: now.saturating_add(patience),
        }
    }

    /// Returns the ending that sends each signal as soon as either would.
    #[must_use]
    pub fn earliest(self, other: Self) -> Self {
        Self {
            terminate_at: self.terminate_at.min(other.terminate_at),
            kill_at: self.kill_at.min(other.kill_at),
        }
    }

    /// Returns the signal that the app's processes must have received by now.
    pub fn signal(self, now: Duration) -> Option<Signal> {
        if now >= self.kill_at {
            Some(Signal::Kill)
        } else {
            (now >= self.terminate_at).then_some(Signal::Terminate)
        }
    }
}

/// Pass each [`Event`] to [`Self::handle`], and then call [`Self::poll`] until it returns `None`.
/// Once the node has stopped serving, also poll several times per second.
#[derive(Debug)]
pub struct Lifecycle {
    plan: Plan,
    phase: Phase,
    /// When the phase began.
    since: Duration,
    ending: Option<Ending>,
    /// Whether the node has been told to stop, or has reason to. A fenced one is then not replaced.
    is_stopping: bool,
    is_aborted: bool,
    is_routing: bool,
    /// Routing does not stop before this time.
    routes_until: Duration,
    actions: VecDeque<Action>,
}

impl Lifecycle {
    pub fn new(plan: Plan) -> Self {
        Self {
            plan,
            phase: Phase::Joining,
            since: Duration::ZERO,
            ending: None,
            is_stopping: false,
            is_aborted: false,
            is_routing: true,
            routes_until: Duration::ZERO,
            actions: VecDeque::new(),
        }
    }

    pub fn phase(&self) -> Phase {
        self.phase
    }

    pub fn is_stopping(&self) -> bool {
        self.is_stopping
    }

    /// Returns the signal that the app's processes must have received by now.
    pub fn signal(&self, now: Duration) -> Option<Signal> {
        let ending = self.ending.filter(|_| self.phase != Phase::Left);
        ending?.signal(now)
    }

    pub fn handle(&mut self, now: Duration, event: Event) {
        self.is_aborted |= event == Event::Abort;
        self.is_stopping |= matches!(event, Event::Stop | Event::Abort | Event::KeeperLost);
        let failover = self.plan.failover;
        match (self.phase, event) {
            (Phase::Left, _) => {}
            (_, Event::LeaseEnded(at)) => self.fence(now, Ending::forced(at, failover)),
            (_, Event::Expelled) | (Phase::Fenced, Event::Abort) => {
                self.fence(now, Ending::within(now, Duration::ZERO));
            }
            (Phase::Fenced, Event::AppExited) => self.ending = None,
            (Phase::Joining, Event::Joined) => self.enter(now, Phase::Serving),
            (Phase::Fenced, _) | (_, Event::Joined) | (Phase::Draining(_), Event::Stop) => {}
            (Phase::Joining, _) | (_, Event::AppExited) => self.enter(now, Phase::Left),
            (Phase::Serving, Event::Stop) => self.enter(now, Phase::Draining(Stage::Finishing)),
            (_, Event::Abort) => self.end_app(now, Ending::within(now, Duration::ZERO)),
            (_, Event::KeeperLost) => self.end_app(now, Ending::forced(now, failover)),
            // A wrapper such as `npm start` dies of our SIGTERM, and its server then needs its time.
            (_, Event::CommandExited) if self.signal(now).is_some() => {}
            (_, Event::CommandExited) => self.end_app(now, Ending::within(now, LEFTOVERS_TIMEOUT)),
        }
    }

    /// Returns the next thing to do. [`Action::Exit`] is the last.
    pub fn poll(&mut self, now: Duration, load: Load) -> Option<Action> {
        // `load` is from before any action that is still queued.
        if self.actions.is_empty() {
            self.advance(now, load);
        }
        self.actions.pop_front()
    }

    fn advance(&mut self, now: Duration, load: Load) {
        let age = now.saturating_sub(self.since);
        let routing_end = self.routes_until.max(self.since + ROUTING_TIMEOUT);
        match self.phase {
            Phase::Draining(Stage::Finishing)
                if load.has_busy_keys && age < self.plan.drain_timeout => {}
            Phase::Draining(Stage::Finishing) if self.plan.has_handoff_path => {
                self.enter(now, Phase::Draining(Stage::Moving));
                self.actions.push_back(Action::HandOffAll);
            }
            Phase::Draining(Stage::Finishing | Stage::Moving) if !load.is_handing_off => {
                self.routes_until = now + PLANNED_ROUTING_TIMEOUT;
                self.enter(now, Phase::Draining(Stage::Saving));
            }
            Phase::Draining(Stage::Saving) if load.is_settled => {
                self.end_app(now, Ending::within(now, Duration::MAX));
            }
            Phase::Fenced if self.ending.is_none() => self.actions.push_back(Action::Exit),
            Phase::Left if load.is_idle || self.is_aborted || now >= routing_end + GRACE => {
                self.actions.push_back(Action::Exit);
            }
            Phase::Left if self.is_routing && now >= routing_end => {
                self.is_routing = false;
                self.actions.push_back(Action::StopRouting);
            }
            _ => {}
        }
    }

    fn end_app(&mut self, now: Duration, ending: Ending) {
        if !self.plan.runs_app {
            return self.enter(now, Phase::Left);
        }
        self.ending = Some(self.ending.map_or(ending, |it| it.earliest(ending)));
        self.enter(now, Phase::Draining(Stage::Ending));
    }

    fn fence(&mut self, now: Duration, ending: Ending) {
        let has_app = match self.phase {
            Phase::Joining => false,
            Phase::Fenced => self.ending.is_some(),
            _ => self.plan.runs_app && !self.actions.contains(&Action::StartApp),
        };
        self.ending = has_app.then(|| self.ending.map_or(ending, |it| it.earliest(ending)));
        if self.phase != Phase::Fenced {
            self.actions = [Action::Halt].into();
            (self.phase, self.since) = (Phase::Fenced, now);
        }
    }

    /// Moves on to a phase, with the actions of those that it skips.
    fn enter(&mut self, now: Duration, phase: Phase) {
        assert!(
            self.phase <= phase,
            "{phase:?} cannot follow {:?}",
            self.phase
        );
        if phase == Phase::Serving && self.plan.runs_app {
            self.actions.push_back(Action::StartApp);
        }
        self.is_stopping |= phase > Phase::Serving;
        let has_let_go = self.plan.runs_app || !self.is_aborted;
        let steps = [
            (Phase::Draining(Stage::Finishing), Action::LeaveRing),
            (Phase::Draining(Stage::Saving), Action::Close),
            (Phase::Left, Action::Goodbye { has_let_go }),
        ];
        let passed = steps.iter().filter(|it| self.phase < it.0 && it.0 <= phase);
        self.actions.extend(passed.map(|it| it.1));
        (self.phase, self.since) = (phase, now);
    }
}

#[cfg(test)]
mod tests {
    use super::Action::{Close, Exit, Halt, LeaveRing, StartApp, StopRouting};
    use super::*;

    const GOODBYE: Action = Action::Goodbye { has_let_go: true };
    const BUSY: Load = Load {
        has_busy_keys: true,
        is_handing_off: false,
        is_settled: false,
        is_idle: false,
    };
    const SAVING: Load = Load {
        has_busy_keys: false,
        ..BUSY
    };
    const SETTLED: Load = Load {
        is_settled: true,
        ..SAVING
    };

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn actions(lifecycle: &mut Lifecycle, ms: u64, load: Load) -> Vec<Action> {
        let mut actions = Vec::new();
        while actions.last() != Some(&Exit)
            && let Some(action) = lifecycle.poll(at(ms), load)
        {
            actions.push(action);
        }
        actions
    }

    fn serving(runs_app: bool) -> Lifecycle {
        let drain_timeout = at(20_000);
        let mut lifecycle = Lifecycle::new(Plan {
            runs_app,
            has_handoff_path: false,
            drain_timeout,
            failover: Failover(Some(Failover::DEFAULT)),
        });
        lifecycle.handle(at(0), Event::Joined);
        let started = actions(&mut lifecycle, 0, BUSY);
        assert_eq!(started, Vec::from_iter(runs_app.then_some(StartApp)));
        lifecycle
    }

    #[test]
    fn a_planned_stop_waits_for_games_then_for_saves_and_then_for_the_exit() {
        let mut node = serving(true);
        node.handle(at(0), Event::Stop);
        assert_eq!(actions(&mut node, 19_999, BUSY), [LeaveRing]);
        assert_eq!(actions(&mut node, 20_000, BUSY), [Close]);
        assert_eq!(actions(&mut node, 22_000, SAVING), []);
        assert_eq!(node.signal(at(22_000)), None);
        assert_eq!(actions(&mut node, 23_000, SETTLED), []);
        node.handle(at(23_001), Event::CommandExited);
        assert_eq!(node.signal(at(9_000_000)), Some(Signal::Terminate));
        node.handle(at(9_000_000), Event::AppExited);
        assert_eq!(actions(&mut node, 9_000_000, SETTLED), [GOODBYE]);
        assert_eq!(actions(&mut node, 9_001_000, SETTLED), [StopRouting]);
        assert_eq!(actions(&mut node, 9_006_000, SETTLED), [Exit]);
    }

    #[test]
    fn a_node_with_a_handoff_path_stays_open_until_its_keys_have_moved() {
        let mut node = serving(true);
        node.plan.has_handoff_path = true;
        node.handle(at(0), Event::Stop);
        let moving = Load {
            is_handing_off: true,
            ..BUSY
        };
        assert_eq!(actions(&mut node, 19_999, BUSY), [LeaveRing]);
        assert_eq!(actions(&mut node, 20_000, moving), [Action::HandOffAll]);
        assert_eq!(actions(&mut node, 90_000, moving), []);
        assert_eq!(actions(&mut node, 90_000, SETTLED), [Close]);
        assert_eq!(node.signal(at(90_000)), Some(Signal::Terminate));
    }

    #[test]
    fn a_sidecar_leaves_once_its_app_has_had_the_delay() {
        let mut node = serving(false);
        node.handle(at(0), Event::Stop);
        assert_eq!(actions(&mut node, 0, SAVING), [LeaveRing, Close]);
        assert_eq!(actions(&mut node, 3000, SETTLED), [GOODBYE]);
        assert_eq!(node.signal(at(3000)), None);
    }

    #[test]
    fn an_accident_ends_the_app_by_a_deadline_and_its_keys_stay_until_it_has_exited() {
        for (event, terminate_ms, kill_ms) in [
            (Event::KeeperLost, 1500, 3500),
            (Event::CommandExited, 0, 10_000),
            (Event::Abort, 0, 0),
        ] {
            let mut node = serving(true);
            node.handle(at(0), event);
            assert_eq!(actions(&mut node, 60_000, SETTLED), [LeaveRing, Close]);
            let first = |is_it: fn(Option<Signal>) -> bool| {
                (0..60_000).find(|&ms| is_it(node.signal(at(ms))))
            };
            assert_eq!(first(|it| it.is_some()), Some(terminate_ms));
            assert_eq!(first(|it| it == Some(Signal::Kill)), Some(kill_ms));
        }
    }

    #[test]
    fn a_fenced_node_kills_its_app_by_the_deadline_even_in_a_planned_stop() {
        let mut node = serving(true);
        node.handle(at(0), Event::Stop);
        actions(&mut node, 0, SETTLED);
        node.handle(at(12_000), Event::LeaseEnded(at(10_000)));
        assert_eq!(actions(&mut node, 12_000, SETTLED), [Halt]);
        let signals = [13_499, 13_500].map(|ms| node.signal(at(ms)));
        assert_eq!(signals, [Some(Signal::Terminate), Some(Signal::Kill)]);
        node.handle(at(13_600), Event::AppExited);
        assert_eq!(actions(&mut node, 13_600, BUSY), [Exit]);
        assert!(node.is_stopping());
    }

    #[test]
    fn a_node_that_learns_of_its_removal_kills_its_app_at_once() {
        let mut node = serving(true);
        node.handle(at(5), Event::Expelled);
        assert_eq!(node.signal(at(5)), Some(Signal::Kill));
        assert!(!node.is_stopping());
    }

    #[test]
    fn a_crash_of_the_app_moves_its_keys_at_once() {
        let mut node = serving(true);
        node.handle(at(0), Event::AppExited);
        assert_eq!(actions(&mut node, 0, BUSY), [LeaveRing, Close, GOODBYE]);
    }

    #[test]
    fn a_node_that_is_stopped_while_joining_never_starts_its_app() {
        let mut node = Lifecycle::new(serving(true).plan);
        node.handle(at(0), Event::Stop);
        node.handle(at(0), Event::Joined);
        assert_eq!(actions(&mut node, 0, BUSY), [LeaveRing, Close, GOODBYE]);
    }
}

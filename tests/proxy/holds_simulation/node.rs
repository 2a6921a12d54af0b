//! A node's process. It drives the real state machines as `src/proxy/cluster.rs`, `driver.rs` and the
//! gossip driver do, with the same intervals.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt as _;
use ringpost_base::config::GossipConfig;
use ringpost_base::id::{Generation, NodeId};
use ringpost_cluster::membership::seeds::SeedReply;
use ringpost_cluster::membership::{Exchange, Identity, Input, Membership, Output, Target};
use ringpost_cluster::ring::Partitions;
use ringpost_cluster::ring::view::{Member, MemberState, PeerId, Standing, View};
use ringpost_net::peer::FINAL_PACKETS_DELAY;
use ringpost_net::wire::GossipCodec;
use ringpost_proxy::rules::health::{Health, Refusals};
use ringpost_proxy::rules::holds::Holds;
use ringpost_proxy::rules::joining::{Joining, is_early_successor, is_hidden_predecessor};
use ringpost_proxy::rules::lifecycle::{Action, Event, Lifecycle, Load, Plan};
use ringpost_proxy::rules::mode::{AppState, POLICY};
use ringpost_proxy::rules::target::is_gone;

use crate::world::{Machine, Pid, Traffic, World, ms, secs};
use crate::{checker, clients};

pub struct Node {
    pub machine: Machine,
    pub is_running: bool,
    pub lifecycle: Lifecycle,
    /// Whether it has closed its connections.
    pub is_closed: bool,
    /// Whether the app is saving, after SIGTERM.
    is_app_exiting: bool,
    /// Whether a new process starts once this one has exited.
    restarts: bool,
    pub resumes_at: Duration,
    /// Until when the app fails its checks, although it serves requests.
    pub fails_until: Duration,
    /// Until when the app refuses connections.
    pub refuses_until: Duration,
    pub membership: Membership<GossipCodec>,
    pub holds: Holds,
    pub started_at: Duration,
    joining: Joining,
    /// When the earliest gossip timer that is scheduled will fire.
    timer: Option<Duration>,
    seeds_in_flight: BTreeSet<usize>,
    /// The process that last responded at each seed.
    at_seeds: BTreeMap<usize, PeerId>,
    is_building_ring: bool,
}

impl Node {
    /// Returns whether `/readyz` passes.
    pub fn is_ready(&self) -> bool {
        let me = self.holds.view().me();
        !self.is_stopping() && me.is_some_and(|me| me.standing == Standing::FULL)
    }

    pub fn is_stopping(&self) -> bool {
        self.lifecycle.is_stopping()
    }
}

pub fn address(machine: Machine) -> String {
    format!("n{machine}:7101")
}

/// Returns the machine that a node ID or an address belongs to.
pub fn machine_of(name: &str) -> Machine {
    name[1..2].parse().expect("a machine's name")
}

pub fn start(world: &mut World, machine: Machine) {
    let peer = match world.process_on(machine) {
        None => address(machine),
        Some(_) => format!("n{machine}:{}", 8000 + world.nodes.len()),
    };
    let me = Identity::new(Member {
        id: NodeId::new(&format!("n{machine}")).expect("a valid ID"),
        generation: Generation(world.nodes.len() as u64 + 1),
        revision: 0,
        peer: peer.into(),
        url: format!("ws://n{machine}:7001").into(),
        weight: 1,
        zone: None,
        metadata: AppState::Down.into(),
        draining: false,
        leaving: false,
        restarts: false,
        unstable: None,
        standing: Standing::NONE,
        state: MemberState::Alive,
    });
    let (seeds, random) = (&world.settings.seeds, world.rng.random());
    let config = GossipConfig::default();
    let membership = Membership::new(me, "sim", seeds.clone(), config, GossipCodec, random)
        .with_partitions(Partitions(6))
        .with_policy(POLICY);
    let node = Node {
        machine,
        is_running: true,
        lifecycle: Lifecycle::new(Plan {
            runs_app: world.settings.timing.awaits_exit,
            drain_timeout: world.settings.drain_timeout,
        }),
        is_closed: false,
        is_app_exiting: false,
        restarts: false,
        resumes_at: Duration::ZERO,
        fails_until: Duration::ZERO,
        refuses_until: Duration::ZERO,
        holds: Holds::new(membership.view(), world.settings.timing, random),
        membership,
        started_at: world.now,
        joining: Joining::new(seeds),
        timer: None,
        seeds_in_flight: BTreeSet::new(),
        at_seeds: BTreeMap::new(),
        is_building_ring: false,
    };
    let pid = world.nodes.len();
    world.nodes.push(node);
    world.log(pid, None, "starts");
    if world.rng.random_ratio(1, 3) {
        world.nodes[pid].refuses_until = world.now + world.up_to(secs(2));
    }
    check_app(world, pid, Health::default(), Refusals::default());
    join(world, pid);
    tick(world, pid);
}

/// Returns a process, and the time since it started.
fn local(world: &mut World, pid: Pid) -> (&mut Node, Duration) {
    let node = &mut world.nodes[pid];
    let now = world.now.saturating_sub(node.started_at);
    (node, now)
}

fn input(world: &mut World, pid: Pid, input: Input) {
    let (node, now) = local(world, pid);
    node.membership.handle(now, input);
    execute_outputs(world, pid);
}

fn execute_outputs(world: &mut World, pid: Pid) {
    while let Some(output) = world.nodes[pid].membership.poll_output() {
        match output {
            Output::Send(to, packet) => {
                if let Some(to) = world.process_at(&to) {
                    let sender = world.nodes[pid].membership.identity().clone();
                    let deliver = move |world: &mut World| {
                        if admits(world, to, &sender) {
                            input(world, to, Input::Packet(packet));
                        }
                    };
                    world.send(Traffic::Gossip, (pid, to), deliver);
                }
            }
            Output::Exchange(target, request) => exchange(world, pid, target, request),
            Output::ViewChanged(view) => {
                world.log(pid, None, format_args!("sees {}", describe(&view)));
                checker::on_gossip(world, pid, &view);
                follow(world, pid);
            }
            Output::Replaced { .. } => {
                let holds = world.nodes[pid].holds.count();
                assert_eq!(holds, 0, "pid {pid} was replaced in mid-handoff");
                return kill(world, pid, false);
            }
        }
    }
    let (node, now) = local(world, pid);
    let is_serving = node.membership.identity().standing.is_serving;
    node.membership.set_starting(!is_serving);
    let deadline = node.membership.next_deadline();
    if let Some(at) = deadline.filter(|&at| node.timer.is_none_or(|timer| at < timer)) {
        node.timer = Some(at);
        world.after(at.saturating_sub(now), pid, move |world| {
            let (node, now) = local(world, pid);
            if node.timer.take_if(|timer| *timer == at).is_some() {
                node.membership.on_timeout(now);
                execute_outputs(world, pid);
            }
        });
    }
}

/// Returns whether a process accepts gossip from another.
fn admits(world: &mut World, pid: Pid, sender: &Member) -> bool {
    let (node, now) = local(world, pid);
    let (view, id) = (node.membership.view(), PeerId::from(sender));
    if is_hidden_predecessor(&view, &id) {
        node.joining.record_predecessor(now);
    }
    !is_early_successor(&view, &id, &sender.peer)
}

fn exchange(world: &mut World, pid: Pid, target: Target, request: Exchange) {
    let (node, now) = local(world, pid);
    let to = match &target {
        Target::Peer(address) => address.to_string(),
        Target::Seed(seed) => {
            let view = node.membership.view();
            let is_alive = |it: &&PeerId| {
                let state = view.member(&it.node).map(|member| member.state);
                !is_gone(&view, it) && state == Some(MemberState::Alive)
            };
            if let Some(member) = node.at_seeds.get(seed).filter(is_alive) {
                let replies = vec![(address(*seed), SeedReply::Node(member.clone()))];
                return node.joining.record(now, &address(*seed), replies);
            }
            if !node.seeds_in_flight.insert(*seed) {
                return;
            }
            // A seed's name leads to the oldest process on its machine.
            let process = world.process_on(*seed).map(|it| &world.nodes[it]);
            process.map_or(address(*seed), |it| {
                it.membership.identity().peer.to_string()
            })
        }
    };
    let handle = move |world: &mut World, callee| {
        if !admits(world, callee, request.from.id()) {
            return Err(world.nodes[callee].membership.identity().clone());
        }
        let (node, now) = local(world, callee);
        let response = node.membership.handle_exchange(now, request);
        execute_outputs(world, callee);
        Ok(response)
    };
    let finish = move |world: &mut World, response: Option<Result<Exchange, Identity>>| {
        let response = match response {
            // The gate also checks who responds, even with a rejection.
            Some(Ok(response)) if admits(world, pid, response.from.id()) => Ok(response),
            Some(Ok(_)) => Err(SeedReply::IdInUse),
            Some(Err(peer)) => {
                admits(world, pid, &peer);
                input(world, pid, Input::IdInUse(PeerId::from(&*peer)));
                Err(SeedReply::IdInUse)
            }
            None => Err(SeedReply::Silent),
        };
        if let Target::Seed(seed) = target {
            let (node, now) = local(world, pid);
            let from = response.as_ref().map(|it| PeerId::from(&**it.from.id()));
            node.at_seeds.extend(from.clone().map(|from| (seed, from)));
            node.seeds_in_flight.remove(&seed);
            let reply = from.map_or_else(Clone::clone, SeedReply::Node);
            let seed = address(seed);
            node.joining.record(now, &seed, vec![(seed.clone(), reply)]);
        }
        if let Ok(response) = response {
            input(world, pid, Input::ExchangeResponse(response));
        }
    };
    world.call(Traffic::Gossip, (pid, &to), secs(2), handle, finish);
}

/// Passes the latest view to the holds, once its ring is built. Those in between are skipped.
fn follow(world: &mut World, pid: Pid) {
    let node = &mut world.nodes[pid];
    let view = node.membership.view();
    if node.is_building_ring || Arc::ptr_eq(&view, node.holds.view()) {
        return;
    }
    node.is_building_ring = true;
    let delay = world.up_to(ms(5)) + world.stall();
    world.after(delay, pid, move |world| {
        world.log(pid, None, format_args!("adopts {}", describe(&view)));
        let (node, now) = local(world, pid);
        let is_new_ring = !Arc::ptr_eq(&view.ring, &node.holds.view().ring);
        node.is_building_ring = false;
        node.holds.set_view(now, view);
        checker::on_view(world, pid);
        tend_holds(world, pid);
        clients::on_view(world, pid, is_new_ring);
        follow(world, pid);
    });
}

fn describe(view: &View) -> String {
    let describe = |member: &Member| {
        let flags = [
            (member.state == MemberState::Suspect, "/suspect"),
            (member.state == MemberState::Down, "/DOWN"),
            (!member.standing.is_serving, "/starting"),
            (!member.standing.is_reached, "/unreached"),
            (!member.metadata.is_fit, "/sick"),
            (member.draining, "/stopping"),
        ];
        let flags = flags.map(|(is_set, name)| if is_set { name } else { "" });
        let (id, pid, revision) = (&member.id, member.generation.0 - 1, member.revision);
        format!("{id}({pid}.{revision}){}", flags.concat())
    };
    let members: Vec<_> = view.members.iter().map(describe).collect();
    format!("{}, {} rejoins", members.join(" "), view.rejoins)
}

/// Runs `f` with the process's time, and then closes the connections of the keys that it released.
pub fn with_holds<R>(world: &mut World, pid: Pid, f: impl FnOnce(&mut Holds, Duration) -> R) -> R {
    let (node, now) = local(world, pid);
    let result = f(&mut node.holds, now);
    for key in node.holds.take_released() {
        clients::on_release(world, pid, key);
    }
    result
}

fn tick(world: &mut World, pid: Pid) {
    tend_holds(world, pid);
    clients::expire_searches(world, pid);
    world.after(ms(100), pid, move |world| tick(world, pid));
}

pub fn tend_holds(world: &mut World, pid: Pid) {
    with_holds(world, pid, Holds::tick);
    for ask in with_holds(world, pid, Holds::take_asks) {
        let (to, question) = (machine_of(ask.to.node.as_str()), ask.question.clone());
        world.log(pid, None, format_args!("asks n{to}: {:x?}", question.scope));
        checker::on_question(world, pid, to);
        let member = world.nodes[pid].holds.view().member(&ask.to.node);
        let address = Arc::clone(&member.expect("only members are asked").peer);
        let handle = move |world: &mut World, callee| {
            let answer = with_holds(world, callee, |holds, now| holds.answer(now, &question));
            tend_holds(world, callee);
            answer
        };
        world.call(
            Traffic::Calls,
            (pid, &address),
            secs(5),
            handle,
            move |world, answer| {
                let answer = answer.flatten();
                let counts = answer.as_ref().map(|it| (it.open.len(), it.released.len()));
                world.log(pid, None, format_args!("hears from n{to}: {counts:?}"));
                with_holds(world, pid, |holds, now| holds.on_answer(now, &ask, answer));
                checker::check_takers(world);
                tend_holds(world, pid);
            },
        );
    }
}

fn check_app(world: &mut World, pid: Pid, mut health: Health, mut refusals: Refusals) {
    let was_refused = world.now < world.nodes[pid].refuses_until;
    let has_passed = !was_refused && world.now >= world.nodes[pid].fails_until;
    let (node, now) = local(world, pid);
    let state = health.record(has_passed, now, now);
    if AppState::of(node.membership.identity()) != state {
        input(world, pid, Input::Advertise(state.into()));
    }
    if refusals.record(was_refused, now) && !world.settings.timing.awaits_exit {
        with_holds(world, pid, |holds, _| holds.release_all());
    }
    let again = move |world: &mut World| check_app(world, pid, health, refusals);
    // All nodes check on the full second, so that their announcements cross.
    let next = secs(world.now.as_secs() + 1).saturating_sub(world.now);
    world.after(next, pid, again);
}

fn join(world: &mut World, pid: Pid) {
    let (Node { joining, holds, .. }, now) = local(world, pid);
    match joining.decide(now, holds.view(), holds.awaited()) {
        Ok(entry) => {
            world.log(pid, None, format_args!("{entry:?}"));
            handle(world, pid, Event::Joined);
            if !world.nodes[pid].is_stopping() {
                input(world, pid, Input::Serve);
            }
        }
        Err(_) => world.after(ms(20), pid, move |world| join(world, pid)),
    }
}

/// Handles SIGTERM. If `restarts`, a new process starts as soon as this one has exited, or at
/// another address while it is still handing off its keys.
pub fn stop(world: &mut World, pid: Pid, restarts: bool) {
    world.log(pid, None, "stops");
    let (node, now) = local(world, pid);
    node.restarts = restarts;
    node.lifecycle.handle(now, Event::Stop);
    world.after(Duration::ZERO, pid, move |world| {
        if restarts && world.rng.random() {
            // The others must have heard that this one is stopping, or it counts as a crash.
            let delay = ms(300) + world.up_to(secs(2));
            world.after(delay, pid, move |world| {
                start(world, world.nodes[pid].machine);
            });
        }
        drive(world, pid);
    });
}

fn handle(world: &mut World, pid: Pid, event: Event) {
    let (node, now) = local(world, pid);
    node.lifecycle.handle(now, event);
}

/// Does what the lifecycle says, until the process exits.
fn drive(world: &mut World, pid: Pid) {
    while world.nodes[pid].is_running {
        let is_idle = !world.clients.is_using(pid);
        let (node, now) = local(world, pid);
        let load = Load {
            has_busy_keys: node.holds.has_busy_keys(),
            is_settled: node.holds.is_settled(now),
            is_idle,
        };
        let action = node.lifecycle.poll(now, load);
        if node.lifecycle.signal(now).is_some()
            && !std::mem::replace(&mut node.is_app_exiting, true)
        {
            let saving = world.up_to(secs(4));
            world.after(saving, pid, move |world| {
                checker::on_app_exit(world, pid);
                handle(world, pid, Event::AppExited);
            });
        }
        let node = &mut world.nodes[pid];
        match action {
            None => return world.after(ms(20), pid, move |world| drive(world, pid)),
            Some(Action::StartApp | Action::StopRouting) => {}
            Some(Action::LeaveRing) => {
                let (is_leaving, restarts) = (false, false);
                input(
                    world,
                    pid,
                    Input::Drain {
                        is_leaving,
                        restarts,
                    },
                );
            }
            Some(Action::Close) => {
                node.is_closed = true;
                with_holds(world, pid, |holds, _| holds.close());
                clients::on_view(world, pid, false);
            }
            Some(Action::Goodbye) => input(world, pid, Input::Leave),
            Some(Action::Exit) => {
                let restarts = node.restarts;
                return world.after(FINAL_PACKETS_DELAY, pid, move |world| {
                    kill(world, pid, restarts);
                });
            }
        }
    }
}

/// Ends a process and its app.
pub fn kill(world: &mut World, pid: Pid, restarts: bool) {
    world.log(pid, None, "exits");
    world.exit(pid);
    checker::on_app_exit(world, pid);
    clients::on_exit(world, pid);
    let machine = world.nodes[pid].machine;
    if restarts && world.process_on(machine).is_none() {
        start(world, machine);
    }
}

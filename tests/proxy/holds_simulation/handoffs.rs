//! Makes the calls of `--handoff-path`, as `src/proxy/handoff.rs` does. A room's state is the number of
//! requests that it has served.

use std::time::Duration;

use rand::RngExt as _;
use ringpost_proxy::rules::holds::Holds;
use ringpost_proxy::rules::holds::handoff::{
    AppReply, KeyState, Message, Name, Notice, Step, Ticket,
};
use ringpost_proxy::rules::member::ProcessId;

use crate::checker;
use crate::clients::{Room, reaches_app};
use crate::holder::{self, with_holds};
use crate::world::{Pid, World, secs};

const CALL_TIMEOUT: Duration = secs(2);

fn number(bytes: &[u8]) -> u64 {
    let text = std::str::from_utf8(bytes).expect("it is ASCII");
    text.parse().expect("a number")
}

pub fn tend(world: &mut World, pid: Pid) {
    let host = world.nodes[pid].host;
    for step in with_holds(world, pid, Holds::take_steps) {
        world.log(host, format_args!("{step:?}"));
        match step {
            Step::Call { to, message, state } => call(world, (pid, to), message, state),
            Step::Delete(ticket, name) => call_app(world, pid, ticket, &name, None),
            Step::Put(ticket, name, state) => call_app(world, pid, ticket, &name, Some(&state)),
            Step::Spill(name, _) => {
                world.note(host, "spill");
                checker::on_loss(world, host, number(&name));
            }
            Step::Report(notice) => world.note(
                host,
                match notice {
                    Notice::Moved(_) => "move",
                    Notice::Arrived => "arrival",
                    Notice::Refused(..) | Notice::Unanswered(..) => "refusal",
                    Notice::Declined(..) => "decline",
                    Notice::Stranded(..) => "stranded state",
                    Notice::Duplicate(_) => "duplicate",
                },
            ),
        }
    }
}

/// Some answers are lost, and some calls arrive again much later.
fn call(world: &mut World, ends: (Pid, ProcessId), message: Message, state: Option<KeyState>) {
    let (pid, sent) = (ends.0, message.clone());
    let state = state.unwrap_or_default();
    let deliver = move |world: &mut World, callee| {
        let verdict = with_holds(world, callee, |it, now| it.on_message(now, &sent, state));
        holder::tend(world, callee);
        verdict
    };
    let handle = move |world: &mut World, callee| {
        if world.rng.random_ratio(1, 4) {
            let (delay, repeat) = (world.up_to_one_of(&[50, 2000, 30_000]), deliver.clone());
            world.after(delay, callee, move |world| drop(repeat(world, callee)));
        }
        deliver(world, callee).filter(|_| !world.rng.random_ratio(1, 8))
    };
    let finish = move |world: &mut World, verdict: Option<Option<_>>| {
        with_holds(world, pid, |it, now| {
            it.on_verdict(now, &message, verdict.flatten());
        });
        tend(world, pid);
    };
    if world.nodes[pid].holder.holds.view().is_unreachable(ends.1) {
        world.after(Duration::ZERO, pid, move |world| finish(world, None));
    } else {
        holder::call(world, ends, CALL_TIMEOUT, handle, finish);
    }
}

fn call_app(world: &mut World, pid: Pid, ticket: Ticket, name: &Name, state: Option<&KeyState>) {
    let (room, state) = (number(name), state.map(|it| number(&it.body)));
    let delay = world.up_to_one_of(&[5, 5, 5, 100, 1000]);
    world.after(delay, pid, move |world| {
        let reply = reply(world, pid, room, state);
        world.log(
            world.nodes[pid].host,
            format_args!("room {room}: {reply:?}"),
        );
        with_holds(world, pid, |it, now| it.on_app_reply(now, ticket, reply));
        tend(world, pid);
    });
}

fn reply(world: &mut World, pid: Pid, room: Room, state: Option<u64>) -> AppReply {
    let (host, odds) = (world.nodes[pid].host, world.settings.refusal_odds);
    if !reaches_app(world, pid) || world.rng.random_ratio(1, 50) {
        return AppReply::Unsent("the backlog is full".into());
    }
    if world.rng.random_bool(odds) {
        return AppReply::Refused("500".into());
    }
    let (is_broken, has_effect) = (world.rng.random_bool(odds), world.rng.random());
    let app = world.machines[host].app.as_mut().expect("it listens");
    match state {
        Some(state) if is_broken => {
            if has_effect {
                app.put(room, state);
            }
            world.note(host, "broken call");
            AppReply::Broken("reset".into())
        }
        Some(state) => {
            app.put(room, state);
            AppReply::Done
        }
        None => app.delete(room).map_or(AppReply::Done, |state| {
            AppReply::State(KeyState {
                content_type: None,
                body: state.to_string().into(),
            })
        }),
    }
}

/// Accounts for the states that a node has when its process ends.
pub fn on_exit(world: &mut World, pid: Pid) {
    for (name, _) in world.nodes[pid].holder.holds.take_states() {
        checker::on_loss(world, world.nodes[pid].host, number(&name));
    }
    checker::on_exit(world, pid);
}

/// Accounts for the states that an app has when it ends.
pub fn on_app_exit(world: &mut World, host: usize) {
    let app = world.machines[host].app.as_ref();
    let rooms = app.map_or_default(|it| it.rooms().collect::<Vec<_>>());
    for room in rooms {
        checker::on_loss(world, host, room);
    }
}

//! A million memberships of 100,000 users in 10,000 rooms: their memory, and the time until they are served again after a
//! `kill -9` of one node.

use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::{Cluster, Node, Signal, wait_until};

use crate::{Scale, backend};

const MEMBERS_OF_A_ROOM: usize = 100;
const ROOMS_OF_A_USER: usize = 10;
/// Calls that are under way at once.
const CALLERS: usize = 6;
/// Number of users, and of rooms, that are tried after the kill.
const SAMPLE: usize = 100;
const BYTES_MAX: usize = 250;
const SERVED_MAX: Duration = Duration::from_secs(6);
const PATIENCE: Duration = Duration::from_secs(120);

pub fn measure(scale: Scale) -> bool {
    let rooms = scale.pick(10_000, SAMPLE);
    let memberships = rooms * MEMBERS_OF_A_ROOM;
    let users = memberships / ROOMS_OF_A_USER;
    let mut cluster = Cluster::of(3, &[]);
    let resident = |cluster: &Cluster| cluster.running().map(Node::resident_kib).sum::<usize>();
    let (before, start) = (resident(&cluster), Instant::now());
    fill(&cluster, rooms, users);
    println!("{memberships} memberships added in {:.1?}", start.elapsed());
    let bytes = resident(&cluster).saturating_sub(before) * 1024 / (2 * memberships);
    println!(
        "resident memory of each, for each of two copies: {bytes} bytes (at most {BYTES_MAX})"
    );

    cluster.nodes[2].signal(Signal::Kill);
    let (start, node) = (Instant::now(), &cluster.nodes[0]);
    for sample in 0..SAMPLE {
        let (user, room) = (sample * users / SAMPLE, sample * rooms / SAMPLE);
        wait_until(PATIENCE, "the list is whole", || has_all_rooms(node, user));
        wait_until(PATIENCE, "the room is whole", || {
            has_all_members(node, room)
        });
    }
    let served = start.elapsed();
    println!(
        "after a kill -9, {SAMPLE} lists and {SAMPLE} rooms are whole after {served:.1?} (at most {SERVED_MAX:?})"
    );
    cluster.wait_settled(PATIENCE);
    println!("all have two copies again after {:.1?}", start.elapsed());
    bytes <= BYTES_MAX && served <= SERVED_MAX
}

fn fill(cluster: &Cluster, rooms: usize, users: usize) {
    thread::scope(|scope| {
        for caller in 0..CALLERS {
            let node = &cluster.nodes[caller % cluster.nodes.len()];
            scope.spawn(move || {
                for room in (caller..rooms).step_by(CALLERS) {
                    let first = room * MEMBERS_OF_A_ROOM;
                    let members: Vec<_> = (first..first + MEMBERS_OF_A_ROOM)
                        .map(|number| format!("user-{}", number % users))
                        .collect();
                    backend::add_members(node, &format!("room-{room}"), &members);
                }
            });
        }
    });
}

fn has_all_rooms(node: &Node, user: usize) -> bool {
    let answer = node.get_admin(&format!("/v1/users/user-{user}/rooms"));
    answer.json()["rooms"].as_array().map(Vec::len) == Some(ROOMS_OF_A_USER)
}

fn has_all_members(node: &Node, room: usize) -> bool {
    let answer = node.get_admin(&format!("/v1/rooms/room-{room}/members"));
    answer.json()["members"].as_array().map(Vec::len) == Some(MEMBERS_OF_A_ROOM)
}

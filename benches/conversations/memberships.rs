//! Measures the memory used by one million memberships (100,000 users in 10,000 rooms), and how
//! long they are unavailable after one node is killed.

use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::{Cluster, Node, Signal, wait_until};

use crate::{Scale, backend};

const MEMBERS_PER_ROOM: usize = 100;
const ROOMS_PER_USER: usize = 10;
/// Number of concurrent requests.
const CALLERS: usize = 6;
/// Number of users, and of rooms, to check after the kill.
const SAMPLE: usize = 100;
const BYTES_MAX: usize = 250;
const RECOVERY_MAX: Duration = Duration::from_secs(6);
const TIMEOUT: Duration = Duration::from_secs(120);

pub fn measure(scale: Scale) -> bool {
    let rooms = scale.pick(10_000, SAMPLE);
    let memberships = rooms * MEMBERS_PER_ROOM;
    let users = memberships / ROOMS_PER_USER;
    let mut cluster = Cluster::of(3, &[]);
    let resident = |cluster: &Cluster| cluster.running().map(Node::resident_kib).sum::<usize>();
    let before = resident(&cluster);
    let start = Instant::now();
    fill(&cluster, rooms, users);
    println!("{memberships} memberships added in {:.1?}", start.elapsed());
    let bytes = resident(&cluster).saturating_sub(before) * 1024 / (2 * memberships);
    println!("memory per membership and replica: {bytes} bytes (target: at most {BYTES_MAX})");

    cluster.nodes[2].signal(Signal::Kill);
    let start = Instant::now();
    let node = &cluster.nodes[0];
    for sample in 0..SAMPLE {
        let user = sample * users / SAMPLE;
        let room = sample * rooms / SAMPLE;
        wait_until(TIMEOUT, "the room list is complete", || {
            has_all_rooms(node, user)
        });
        wait_until(TIMEOUT, "the member list is complete", || {
            has_all_members(node, room)
        });
    }
    let recovery = start.elapsed();
    println!(
        "{SAMPLE} users and rooms recovered in {recovery:.1?} (target: at most {RECOVERY_MAX:?})"
    );
    cluster.wait_settled(TIMEOUT);
    println!("fully replicated again after {:.1?}", start.elapsed());
    bytes <= BYTES_MAX && recovery <= RECOVERY_MAX
}

fn fill(cluster: &Cluster, rooms: usize, users: usize) {
    thread::scope(|scope| {
        for caller in 0..CALLERS {
            let node = &cluster.nodes[caller % cluster.nodes.len()];
            scope.spawn(move || {
                for room in (caller..rooms).step_by(CALLERS) {
                    let first = room * MEMBERS_PER_ROOM;
                    let members: Vec<_> = (first..first + MEMBERS_PER_ROOM)
                        .map(|number| format!("user-{}", number % users))
                        .collect();
                    backend::add_members(node, &format!("room-{room}"), &members);
                }
            });
        }
    });
}

fn has_all_rooms(node: &Node, user: usize) -> bool {
    let response = node.get_admin(&format!("/v1/users/user-{user}/rooms"));
    response.json()["rooms"].as_array().map(Vec::len) == Some(ROOMS_PER_USER)
}

fn has_all_members(node: &Node, room: usize) -> bool {
    let response = node.get_admin(&format!("/v1/rooms/room-{room}/members"));
    response.json()["members"].as_array().map(Vec::len) == Some(MEMBERS_PER_ROOM)
}

//! Compares the cost of a message to a conversation with 100,000 members, 1,000 of them online,
//! with that of a message to a room with 1,000 subscribers.
//!
//! The same sessions read both rooms. Rounds alternate between the two, so that variations in
//! machine speed affect them equally.

use ringpost_testkit::{Client, Cluster, TIMEOUT};
use serde_json::json;

use crate::{Scale, backend, cpu_time_of, median};

const RATIO_MAX: f64 = 1.25;

pub fn measure(scale: Scale) -> bool {
    let (members, online) = scale.pick((100_000, 1000), (2000, 120));
    let (rounds, messages) = scale.pick((7, 200), (1, 30));
    let cluster = Cluster::of(3, &[]);
    let node = &cluster.nodes[0];
    let users: Vec<_> = (0..members)
        .map(|number| format!("user-{number}"))
        .collect();
    backend::add_members(node, "members", &users);
    let connect = |user: &String| {
        let (mut client, _) = Client::welcomed(&node.url(user));
        client.send_json(&json!({"type": "join", "id": "j", "room": "subscribers"}));
        assert_eq!(client.reply_to("j", TIMEOUT)["status"], "joined");
        client
    };
    let online_users = users.iter().step_by(members / online);
    let mut clients: Vec<_> = online_users.take(online).map(connect).collect();

    let body = "x".repeat(128);
    let mut cost = |room: &str, round: usize| {
        let time = cpu_time_of(&cluster, || {
            for number in 0..messages {
                let id = format!("m-{round}-{number}");
                backend::send(node, &[backend::message(&users[0], room, &id, &body)]);
                for client in &mut clients {
                    let next = || {
                        client
                            .text(TIMEOUT)
                            .expect("every session receives the message")
                    };
                    std::iter::repeat_with(next).find(|text| text.contains(&id));
                }
            }
        });
        time / messages
    };
    let costs: Vec<_> = (0..rounds)
        .map(|round| (cost("members", round), cost("subscribers", round)))
        .collect();

    let ratios = costs.iter().map(|(a, b)| a.div_duration_f64(*b));
    let ratio = median(ratios.collect());
    let (to_members, to_subscribers) = costs.into_iter().unzip();
    println!(
        "CPU per message to {members} members ({online} online): {:.2?}",
        median(to_members)
    );
    println!(
        "CPU per message to {online} subscribers: {:.2?}",
        median(to_subscribers)
    );
    println!("median ratio of {rounds} rounds: {ratio:.2} (target: at most {RATIO_MAX})");
    ratio <= RATIO_MAX
}

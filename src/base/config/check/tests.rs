use super::*;
use crate::config::Limits;
use crate::id::NodeId;

fn config() -> Config {
    let mut config = Config::new(NodeId::new("n1").unwrap());
    config.insecure_users = true;
    config
}

/// Asserts that the changed configuration is refused for `key`, with an error that contains `words`.
fn rejected(key: &str, words: &str, change: impl FnOnce(&mut Config)) {
    let mut config = config();
    change(&mut config);
    let error = config.check().expect_err(key);
    assert_eq!(error.key, key, "{error}");
    assert!(error.to_string().contains(words), "{error}");
}

fn accepted(change: impl FnOnce(&mut Config)) {
    let mut config = config();
    change(&mut config);
    assert_eq!(config.check(), Ok(()));
}

fn address(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

#[test]
fn user_checks_need_either_tokens_or_insecure_users() {
    accepted(|_| {});
    rejected("insecure-users", "--jwt-keys", |config| {
        config.insecure_users = false;
    });
    rejected("insecure-users", "keys", |config| {
        config.users.jwt_keys = vec!["keys.json".into()];
    });
    accepted(|config| {
        config.insecure_users = false;
        config.users.jwt_secrets = vec!["secret".into()];
    });
    rejected("jwt-leeway", "at most 5m", |config| {
        config.users.leeway = Duration::from_secs(301);
    });
}

#[test]
fn id_weight_and_threads_are_bounded() {
    rejected("cluster", "1 to 64", |config| config.cluster.clear());
    rejected("cluster", "control", |config| {
        config.cluster = "a\nb".into();
    });
    rejected("weight", "1 to 64", |config| config.weight = 0);
    rejected("threads", "1 to 1024", |config| config.threads = Some(0));
    rejected("weight", "1 to 64", |config| config.weight = 65);
    accepted(|config| config.weight = Config::WEIGHT_MAX);
}

#[test]
fn a_wildcard_address_needs_an_advertised_one() {
    rejected("listen", "--advertise-url", |config| {
        config.listen = address("0.0.0.0:1");
    });
    rejected("listen", "--advertise-url", |config| {
        config.listen = address("[::]:1");
    });
    rejected("peer-listen", "--advertise-peer", |config| {
        config.insecure_peers = true;
        config.peer_listen = address("0.0.0.0:1");
    });
    rejected("advertise-url", "wildcard", |config| {
        config.advertise_url = Some("ws://0.0.0.0:1".into());
    });
    rejected("advertise-peer", "wildcard", |config| {
        config.advertise_peer = Some("0.0.0.0:1".into());
    });
    rejected("advertise-peer", "port", |config| {
        config.advertise_peer = Some("127.0.0.1:0".into());
    });
    accepted(|config| {
        config.listen = address("0.0.0.0:1");
        config.redirect = Redirect::Never;
    });
    accepted(|config| {
        config.listen = address("0.0.0.0:0");
        config.peer_listen = address("[::]:0");
        config.advertise_url = Some("wss://n1.example".into());
        config.advertise_peer = Some("n1.example:7101".into());
        config.insecure_peers = true;
    });
}

#[test]
fn seeds_are_host_and_port() {
    rejected("seeds", "port is missing", |config| {
        config.seeds = vec!["127.0.0.1".into()];
    });
    rejected("seeds", "host:port", |config| {
        config.seeds = vec!["http://a:1".into()];
    });
    rejected("seeds", "--insecure-peers", |config| {
        config.seeds = vec!["10.0.0.1:7101".into()];
    });
    accepted(|config| config.seeds = vec!["localhost:7101".into(), "ringpost.svc:7101".into()]);
}

#[test]
fn unauthenticated_addresses_need_insecure_peers_or_loopback() {
    rejected("peer-listen", "--insecure-peers", |config| {
        config.peer_listen = address("10.0.0.1:1");
    });
    rejected("advertise-peer", "--insecure-peers", |config| {
        config.advertise_peer = Some("10.0.0.1:1".into());
    });
    rejected("admin-listen", "--insecure-peers", |config| {
        config.admin_listen = address("0.0.0.0:1");
    });
    accepted(|config| {
        config.insecure_peers = true;
        config.peer_listen = address("10.0.0.1:1");
        config.admin_listen = address("0.0.0.0:2");
    });
}

#[test]
fn the_failure_detector_has_time_for_an_answer() {
    let ms = Duration::from_millis;
    rejected("probe-timeout", "--probe-period", |config| {
        config.gossip.probe_timeout = ms(250);
    });
    rejected("suspicion-timeout", "two probe periods, 500ms", |config| {
        config.gossip.suspicion_timeout = ms(499);
    });
    accepted(|config| config.gossip.suspicion_timeout = ms(500));
    rejected("probe-period", "1ms", |config| {
        config.gossip.probe_period = Duration::ZERO;
    });
}

#[test]
fn min_members_is_bounded() {
    rejected("min-members", "1 to 1024", |config| config.min_members = 0);
    rejected("min-members", "1 to 1024", |config| {
        config.min_members = 1025;
    });
    accepted(|config| config.min_members = 3);
}

#[test]
fn the_number_of_copies_is_bounded() {
    rejected("replicas", "1 to 5", |config| config.replicas = 0);
    rejected("replicas", "1 to 5", |config| config.replicas = 6);
    rejected("min-copies", "1 to --replicas, 2", |config| {
        config.min_copies = MinCopies::Fixed(0);
    });
    rejected("min-copies", "1 to --replicas, 2", |config| {
        config.min_copies = MinCopies::Fixed(3);
    });
    rejected("min-copies", "--replicas, 1", |config| {
        config.replicas = 1;
        config.min_copies = MinCopies::Fixed(2);
    });
    accepted(|config| config.min_copies = MinCopies::Fixed(2));
    accepted(|config| {
        config.replicas = Config::REPLICAS_MAX;
        config.min_copies = MinCopies::Fixed(Config::REPLICAS_MAX);
    });
}

#[test]
fn an_inbox_fits_one_message_and_a_node_fits_one_inbox() {
    rejected("max-inbox-messages", "at least 1", |config| {
        config.inbox.messages_max = 0;
    });
    rejected("max-inbox-bytes", "--max-message-bytes, 65536", |config| {
        config.inbox.bytes_max = 65535;
    });
    rejected("max-user-node-share", "1 to 100", |config| {
        config.inbox.shares.user_of_node = 0;
    });
    rejected("max-user-inbox-share", "1 to 100", |config| {
        config.inbox.shares.user_of_inbox = 101;
    });
    rejected(
        "max-node-inbox-bytes",
        "--max-inbox-bytes, 70000",
        |config| {
            config.inbox.bytes_max = 70_000;
            config.inbox.node_bytes_max = 69_999;
        },
    );
    accepted(|config| {
        config.inbox.bytes_max = 65536;
        config.inbox.node_bytes_max = 65536;
        config.inbox.messages_max = 1;
        config.inbox.dedupe_ids_max = 1;
    });
    for key in ["max-dedupe-ids", "max-room-dedupe-ids"] {
        let set = |config: &mut Config, ids| {
            config.inbox.dedupe_ids_max = if key == "max-dedupe-ids" { ids } else { 1 };
            config.room.dedupe_ids_max = if key == "max-dedupe-ids" { 1 } else { ids };
        };
        rejected(key, "1 to 1000000", |config| set(config, 0));
        rejected(key, "1 to 1000000", |config| set(config, 1_000_001));
        accepted(|config| set(config, 1_000_000));
    }
}

#[test]
fn repeats_are_recognised_for_longer_than_clients_send_them() {
    let secs = Duration::from_secs;
    rejected(
        "dedupe-window",
        "two request time-outs, 30s with a --request-timeout of 15s",
        |config| config.inbox.dedupe_window = secs(29),
    );
    accepted(|config| config.inbox.dedupe_window = secs(30));
    rejected("dedupe-window", "two request time-outs, 602s", |config| {
        config.limits.request_timeout = secs(301);
    });
}

#[test]
fn messages_are_stored_for_at_most_thirty_days() {
    let month = Duration::from_secs(30 * 24 * 60 * 60);
    for (key, field) in [
        (
            "inbox-age",
            (|i| &mut i.age_max) as fn(&mut InboxConfig) -> &mut Duration,
        ),
        ("dedupe-window", |i| &mut i.dedupe_window),
    ] {
        for wrong in [Duration::ZERO, month + Duration::from_millis(1)] {
            rejected(key, "1ms to 30d", |config| {
                *field(&mut config.inbox) = wrong;
            });
        }
        accepted(|config| *field(&mut config.inbox) = month);
    }
    rejected("request-timeout", "24h", |config| {
        config.limits.request_timeout = month;
    });
}

#[test]
fn a_rejected_duration_is_shown_in_the_largest_unit_that_divides_it() {
    for text in ["366d", "8761h", "525601m", "31536001s", "999ms", "0s"] {
        let time = crate::config::parse_duration(text).unwrap();
        rejected("max-absence", &format!("= {text}"), |config| {
            config.max_absence = Some(time);
        });
    }
}

#[test]
fn no_limit_is_zero() {
    rejected("rebalance-rate", "at least 1", |config| {
        config.rebalance_rate = 0;
    });
    rejected("max-message-bytes", "at least 1", |config| {
        config.limits.message_bytes_max = 0;
    });
    rejected("max-outbound-bytes", "at least", |config| {
        config.limits.outbound_bytes_max = 0;
    });
    rejected("max-presence-users", "at least 1", |config| {
        config.limits.presence_users_max = 0;
    });
    rejected("max-pending-sends", "at least 1", |config| {
        config.limits.pending_sends_max = 0;
    });
    rejected("locate-rate", "at least 1", |config| {
        config.limits.locate_rate = 0;
    });
    for (key, field) in [
        (
            "handshake-timeout",
            (|limits| &mut limits.handshake_timeout) as fn(&mut Limits) -> &mut Duration,
        ),
        ("heartbeat-interval", |limits| {
            &mut limits.heartbeat_interval
        }),
        ("heartbeat-timeout", |limits| &mut limits.heartbeat_timeout),
        ("request-timeout", |limits| &mut limits.request_timeout),
    ] {
        rejected(key, "1ms to 24h", |config| {
            *field(&mut config.limits) = Duration::ZERO;
        });
    }
    rejected("max-header-bytes", "8192", |config| {
        config.limits.header_bytes_max = 8191;
    });
    accepted(|config| config.drain_timeout = Duration::ZERO);
}

#[test]
fn a_queue_fits_at_least_one_message() {
    rejected(
        "max-outbound-bytes",
        "--max-message-bytes, 65536",
        |config| {
            config.limits.outbound_bytes_max = 65535;
        },
    );
}

#[test]
fn without_authentication_only_loopback_peers_are_allowed() {
    let of = |change: &dyn Fn(&mut Config)| {
        let mut config = Config::new(NodeId::new("n1").unwrap());
        change(&mut config);
        let networks = config.peer_networks();
        networks.iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    // A seed may be a host name, and a member can claim any address. So the peer's address itself is checked.
    assert_eq!(of(&|_| {}), ["127.0.0.0/8", "::1/128"]);
    let networks = |config: &mut Config| {
        let given = ["10.0.0.0/8", "127.0.0.1/32"].map(|net| net.parse().unwrap());
        config.peers.networks = given.to_vec();
    };
    assert_eq!(of(&networks), ["127.0.0.1/32"]);
    assert!(of(&|config| config.insecure_peers = true).is_empty());
    assert!(of(&|config| config.peers.secret = Some("secret".into())).is_empty());
}

#[test]
fn a_node_and_its_seeds_must_be_in_the_peer_networks() {
    let networks =
        |config: &mut Config| config.peers.networks = vec!["127.0.0.0/8".parse().unwrap()];
    accepted(|config| {
        networks(config);
        config.seeds = vec!["127.0.0.2:1".into(), "n1.example:1".into()];
    });
    accepted(|config| {
        networks(config);
        config.peer_listen = address("[::]:7101");
        config.advertise_peer = Some("n1.example:7101".into());
        config.peers.secret = Some("file".into());
    });
    rejected("peer-listen", "--peer-networks", |config| {
        networks(config);
        config.peer_listen = address("[::1]:7101");
    });
    rejected("advertise-peer", "--insecure-peers", |config| {
        networks(config);
        config.advertise_peer = Some("10.0.0.1:7101".into());
    });
    rejected("seeds", "not in --peer-networks", |config| {
        networks(config);
        config.peers.secret = Some("file".into());
        config.seeds = vec!["10.0.0.1:7101".into()];
    });
}

#[test]
fn options_without_effect_are_rejected() {
    rejected("tls-key", "--tls-cert", |config| {
        config.tls_key = Some("key".into());
    });
    rejected("peer-ca", "--peer-cert", |config| {
        config.peers.ca = Some("ca".into());
    });
    rejected("webhook-secret-file", "no use", |config| {
        config.webhook.secret_file = Some("secret".into());
    });
    rejected("webhook-events", "at least 1", |config| {
        config.webhook.url = Some("http://127.0.0.1:1/".into());
        config.webhook.events.clear();
    });
    rejected("webhook-queue-bytes", "--max-message-bytes", |config| {
        config.webhook.queue_bytes_max = 65_535;
    });
    rejected("webhook-timeout", "1ms", |config| {
        config.webhook.timeout = Duration::ZERO;
    });
    rejected("webhook-retry-for", "24h", |config| {
        config.webhook.retry_for = 25 * DAY;
    });
}

use std::net::SocketAddr;

use ringpost_base::id::NodeId;
use ringpost_cluster::ring::Partitions;

use super::*;
use crate::config::{Limits, NodeConfig};

fn config() -> Config {
    let mut config = Config::new(NodeId::new("n1").unwrap());
    config.insecure_users = true;
    config
}

/// Asserts that applying `change` makes `key` invalid, with an error that contains `expected`.
fn assert_rejected(key: &str, expected: &str, change: impl FnOnce(&mut Config)) {
    let mut config = config();
    change(&mut config);
    let error = config.check().expect_err(key);
    assert_eq!(error.key, key, "{error}");
    assert!(error.to_string().contains(expected), "{error}");
}

fn assert_accepted(change: impl FnOnce(&mut Config)) {
    let mut config = config();
    change(&mut config);
    assert_eq!(config.check(), Ok(()));
}

fn address(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

#[test]
fn requires_either_token_keys_or_insecure_users() {
    assert_accepted(|_| {});
    assert_rejected("insecure-users", "--jwt-keys", |config| {
        config.insecure_users = false;
    });
    assert_rejected("insecure-users", "keys", |config| {
        config.users.jwt_keys = vec!["keys.json".into()];
    });
    assert_accepted(|config| {
        config.insecure_users = false;
        config.users.jwt_secrets = vec!["secret".into()];
    });
    assert_rejected("jwt-leeway", "at most 5m", |config| {
        config.users.leeway = Duration::from_secs(301);
    });
}

#[test]
fn cluster_name_weight_and_threads_are_bounded() {
    assert_rejected("cluster", "1 to 64", |config| config.cluster.clear());
    assert_rejected("cluster", "control", |config| {
        config.cluster = "a\nb".into();
    });
    assert_rejected("weight", "1 to 64", |config| config.weight = 0);
    assert_rejected("threads", "1 to 1024", |config| config.threads = Some(0));
    assert_rejected("weight", "1 to 64", |config| config.weight = 65);
    assert_accepted(|config| config.weight = NodeConfig::WEIGHT_MAX);
}

#[test]
fn a_wildcard_address_needs_an_advertised_one() {
    assert_rejected("listen", "--advertise-url", |config| {
        config.listen = address("0.0.0.0:1");
    });
    assert_rejected("listen", "--advertise-url", |config| {
        config.listen = address("[::]:1");
    });
    assert_rejected("peer-listen", "--advertise-peer", |config| {
        config.insecure_peers = true;
        config.peer_listen = address("0.0.0.0:1");
    });
    assert_rejected("advertise-url", "wildcard", |config| {
        config.advertise_url = Some("ws://0.0.0.0:1".into());
    });
    assert_rejected("advertise-peer", "wildcard", |config| {
        config.advertise_peer = Some("0.0.0.0:1".into());
    });
    assert_rejected("advertise-peer", "port", |config| {
        config.advertise_peer = Some("127.0.0.1:0".into());
    });
    assert_accepted(|config| {
        config.listen = address("0.0.0.0:1");
        config.redirect = Redirect::Never;
    });
    assert_accepted(|config| {
        config.listen = address("0.0.0.0:0");
        config.peer_listen = address("[::]:0");
        config.advertise_url = Some("wss://n1.example".into());
        config.advertise_peer = Some("n1.example:7101".into());
        config.insecure_peers = true;
    });
}

#[test]
fn seeds_are_host_and_port() {
    assert_rejected("seeds", "port is missing", |config| {
        config.seeds = vec!["127.0.0.1".into()];
    });
    assert_rejected("seeds", "host:port", |config| {
        config.seeds = vec!["http://a:1".into()];
    });
    assert_rejected("seeds", "--insecure-peers", |config| {
        config.seeds = vec!["10.0.0.1:7101".into()];
    });
    assert_accepted(|config| {
        config.seeds = vec!["localhost:7101".into(), "ringpost.svc:7101".into()];
    });
}

#[test]
fn unauthenticated_addresses_need_insecure_peers_or_loopback() {
    assert_rejected("peer-listen", "--insecure-peers", |config| {
        config.peer_listen = address("10.0.0.1:1");
    });
    assert_rejected("advertise-peer", "--insecure-peers", |config| {
        config.advertise_peer = Some("10.0.0.1:1".into());
    });
    assert_rejected("admin-listen", "--insecure-peers", |config| {
        config.admin_listen = address("0.0.0.0:1");
    });
    assert_accepted(|config| {
        config.insecure_peers = true;
        config.peer_listen = address("10.0.0.1:1");
        config.admin_listen = address("0.0.0.0:2");
    });
}

#[test]
fn the_suspicion_timeout_spans_two_probes() {
    let ms = Duration::from_millis;
    assert_rejected("suspicion-timeout", "two probe periods, 500ms", |config| {
        config.gossip.suspicion_timeout = ms(499);
    });
    assert_accepted(|config| config.gossip.suspicion_timeout = ms(500));
}

#[test]
fn min_members_is_bounded() {
    assert_rejected("min-members", "1 to 1024", |config| config.min_members = 0);
    assert_rejected("min-members", "1 to 1024", |config| {
        config.min_members = 1025;
    });
    assert_accepted(|config| config.min_members = 3);
}

#[test]
fn replica_counts_are_bounded() {
    assert_rejected("replicas", "1 to 5", |config| config.replicas = 0);
    assert_rejected("replicas", "1 to 5", |config| config.replicas = 6);
    assert_rejected("min-replicas", "1 to --replicas, 2", |config| {
        config.min_replicas = MinReplicas::Fixed(0);
    });
    assert_rejected("min-replicas", "1 to --replicas, 2", |config| {
        config.min_replicas = MinReplicas::Fixed(3);
    });
    assert_rejected("min-replicas", "--replicas, 1", |config| {
        config.replicas = 1;
        config.min_replicas = MinReplicas::Fixed(2);
    });
    assert_accepted(|config| config.min_replicas = MinReplicas::Fixed(2));
    assert_accepted(|config| {
        config.replicas = Config::REPLICAS_MAX;
        config.min_replicas = MinReplicas::Fixed(Config::REPLICAS_MAX);
    });
}

#[test]
fn an_inbox_fits_one_message_and_a_node_fits_one_inbox() {
    assert_rejected("max-inbox-messages", "at least 1", |config| {
        config.inbox.messages_max = 0;
    });
    assert_rejected("max-inbox-bytes", "--max-message-bytes, 65536", |config| {
        config.inbox.bytes_max = 65535;
    });
    assert_rejected("max-user-inbox-quota", "1 to 100", |config| {
        config.inbox.quotas.inbox_percent = 101;
    });
    assert_rejected(
        "max-node-inbox-bytes",
        "--max-inbox-bytes, 70000",
        |config| {
            config.inbox.bytes_max = 70_000;
            config.inbox.node_bytes_max = 69_999;
        },
    );
    assert_accepted(|config| {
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
        assert_rejected(key, "1 to 1000000", |config| set(config, 0));
        assert_rejected(key, "1 to 1000000", |config| set(config, 1_000_001));
        assert_accepted(|config| set(config, 1_000_000));
    }
}

#[test]
fn dedupe_window_must_outlast_client_retries() {
    let secs = Duration::from_secs;
    assert_rejected(
        "dedupe-window",
        "two request timeouts, 30s with a --request-timeout of 15s",
        |config| config.inbox.dedupe_window = secs(29),
    );
    assert_accepted(|config| config.inbox.dedupe_window = secs(30));
    assert_rejected("dedupe-window", "two request timeouts, 602s", |config| {
        config.limits.request_timeout = secs(301);
    });
}

#[test]
fn retention_is_unlimited_but_replay_and_deduplication_last_at_most_thirty_days() {
    let month = Duration::from_hours(30 * 24);
    for (key, field) in [
        (
            "room-age",
            (|config| &mut config.room.age_max) as fn(&mut Config) -> &mut Duration,
        ),
        ("dedupe-window", |config| &mut config.inbox.dedupe_window),
    ] {
        for invalid in [Duration::ZERO, month + Duration::from_millis(1)] {
            assert_rejected(key, "1ms to 30d", |config| *field(config) = invalid);
        }
        assert_accepted(|config| *field(config) = month);
    }
    assert_accepted(|config| config.inbox.age_max = Some(120 * month));
    assert_rejected("inbox-age", "at least 1ms", |config| {
        config.inbox.age_max = Some(Duration::ZERO);
    });
    assert_rejected("request-timeout", "24h", |config| {
        config.limits.request_timeout = month;
    });
}

#[test]
fn errors_show_durations_in_the_largest_exact_unit() {
    for text in ["366d", "8761h", "525601m", "31536001s", "999ms", "0s"] {
        let time = crate::config::parse_duration(text).unwrap();
        assert_rejected("max-absence", &format!("= {text}"), |config| {
            config.max_absence = Some(time);
        });
    }
}

#[test]
fn rejects_zero_limits() {
    assert_rejected("rebalance-rate", "at least 1", |config| {
        config.rebalance_rate = 0;
    });
    assert_rejected("max-message-bytes", "at least 1", |config| {
        config.limits.message_bytes_max = 0;
    });
    assert_rejected("max-outbound-bytes", "at least", |config| {
        config.limits.outbound_bytes_max = 0;
    });
    assert_rejected("max-presence-users", "at least 1", |config| {
        config.limits.presence_users_max = 0;
    });
    assert_rejected("max-pending-sends", "at least 1", |config| {
        config.limits.pending_sends_max = 0;
    });
    assert_rejected("locate-rate", "at least 1", |config| {
        config.limits.locate_rate = 0;
    });
    for (key, field) in [
        (
            "heartbeat-interval",
            (|limits| &mut limits.heartbeat_interval) as fn(&mut Limits) -> &mut Duration,
        ),
        ("heartbeat-timeout", |limits| &mut limits.heartbeat_timeout),
        ("request-timeout", |limits| &mut limits.request_timeout),
    ] {
        assert_rejected(key, "1ms to 24h", |config| {
            *field(&mut config.limits) = Duration::ZERO;
        });
    }
    assert_rejected("handshake-timeout", "1ms to 24h", |config| {
        config.connections.handshake_timeout = Duration::ZERO;
    });
    assert_rejected("max-header-bytes", "8192", |config| {
        config.connections.header_bytes_max = 8191;
    });
    assert_accepted(|config| config.drain_timeout = Duration::ZERO);
}

#[test]
fn a_queue_fits_at_least_one_message() {
    assert_rejected(
        "max-outbound-bytes",
        "--max-message-bytes, 65536",
        |config| {
            config.limits.outbound_bytes_max = 65535;
        },
    );
}

#[test]
fn without_authentication_only_loopback_peers_are_allowed() {
    let networks_after = |change: &dyn Fn(&mut Config)| {
        let mut config = Config::new(NodeId::new("n1").unwrap());
        change(&mut config);
        let networks = config.peer_networks();
        networks.iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    // A seed may be a host name, and a member can claim any address, so the restriction has to
    // apply to each peer's actual address at runtime.
    assert_eq!(networks_after(&|_| {}), ["127.0.0.0/8", "::1/128"]);
    let networks = |config: &mut Config| {
        let given = ["10.0.0.0/8", "127.0.0.1/32"].map(|net| net.parse().unwrap());
        config.peers.networks = given.to_vec();
    };
    assert_eq!(networks_after(&networks), ["127.0.0.1/32"]);
    assert!(networks_after(&|config| config.insecure_peers = true).is_empty());
    assert!(networks_after(&|config| config.peers.secret = Some("secret".into())).is_empty());
}

#[test]
fn a_node_and_its_seeds_must_be_in_the_peer_networks() {
    let networks =
        |config: &mut Config| config.peers.networks = vec!["127.0.0.0/8".parse().unwrap()];
    assert_accepted(|config| {
        networks(config);
        config.seeds = vec!["127.0.0.2:1".into(), "n1.example:1".into()];
    });
    assert_accepted(|config| {
        networks(config);
        config.peer_listen = address("[::]:7101");
        config.advertise_peer = Some("n1.example:7101".into());
        config.peers.secret = Some("file".into());
    });
    assert_rejected("peer-listen", "--peer-networks", |config| {
        networks(config);
        config.peer_listen = address("[::1]:7101");
    });
    assert_rejected("advertise-peer", "--insecure-peers", |config| {
        networks(config);
        config.advertise_peer = Some("10.0.0.1:7101".into());
    });
    assert_rejected("seeds", "not in --peer-networks", |config| {
        networks(config);
        config.peers.secret = Some("file".into());
        config.seeds = vec!["10.0.0.1:7101".into()];
    });
}

#[test]
fn options_without_effect_are_rejected() {
    assert_rejected("tls-key", "--tls-cert", |config| {
        config.tls_key = Some("key".into());
    });
    assert_rejected("peer-ca", "--peer-cert", |config| {
        config.peers.ca = Some("ca".into());
    });
    assert_rejected("webhook-secret-file", "no effect", |config| {
        config.webhook.secret_file = Some("secret".into());
    });
    assert_rejected("webhook-events", "at least 1", |config| {
        config.webhook.url = Some("http://127.0.0.1:1/".into());
        config.webhook.events.clear();
    });
    assert_rejected("webhook-queue-bytes", "--max-message-bytes", |config| {
        config.webhook.queue_bytes_max = 65_535;
    });
    assert_rejected("webhook-timeout", "1ms", |config| {
        config.webhook.timeout = Duration::ZERO;
    });
    assert_rejected("webhook-retry-for", "24h", |config| {
        config.webhook.retry_for = 25 * DAY;
    });
}

#[test]
fn the_archive_needs_exactly_one_database() {
    assert_rejected("archive", "--data-dir or --sqlite-file", |config| {
        config.archive.enabled = true;
    });
    let mut config = config();
    config.data_dir = Some("data".into());
    assert_eq!(config.sqlite_file(), None);
    config.archive.enabled = true;
    assert_eq!(config.sqlite_file(), Some("data/archive.sqlite".into()));
    assert!(config.check().is_ok());
    (config.data_dir, config.archive.sqlite_file) = (None, Some("shared".into()));
    assert_eq!(config.sqlite_file(), Some("shared".into()));
    assert!(config.check().is_ok());
    config.postgres.url_file = Some("url".into());
    assert_eq!(config.sqlite_file(), None);
    assert!(config.check().is_err());
}

#[test]
fn archive_settings_need_the_archive() {
    assert_rejected("sqlite-file", "without --archive", |config| {
        config.archive.sqlite_file = Some("file".into());
    });
    assert_rejected("archive-age", "without --archive", |config| {
        config.archive.age_max = Some(DAY);
    });
    assert_rejected("passivate-after", "without --archive", |config| {
        config.archive.passivate_after = DAY;
    });
}

#[test]
fn optional_tokens_need_keys_and_a_loopback_address() {
    assert_rejected("insecure-optional-tokens", "--jwt-keys", |config| {
        config.insecure_optional_tokens = true;
    });
    assert_rejected("listen", "loopback", |config| {
        (config.insecure_users, config.insecure_optional_tokens) = (false, true);
        config.users.jwt_secrets = vec!["secret".into()];
        config.listen = address("10.0.0.1:7001");
    });
}

#[test]
fn the_rings_constants_match_the_default_and_the_maximum_of_partitions() {
    let mut config = config();
    assert_eq!(config.ring_partitions(), Partitions::DEFAULT);
    config.partitions = Partitions::MAX.count().into();
    assert!(config.check().is_ok());
    assert_eq!(config.ring_partitions(), Partitions::MAX);
    config.partitions *= 2;
    assert!(config.check().is_err());
}

#[test]
fn forwarding_cookies_requires_allowed_origins() {
    let with_backend = |config: &mut Config| {
        config.insecure_users = false;
        config.access.url = Some("http://127.0.0.1:9/access".into());
    };
    assert_rejected("login-headers", "--allowed-origins", |config| {
        with_backend(config);
        config.users.login_headers = vec!["x-session".into(), "Cookie".into()];
    });
    assert_rejected("login-client-headers", "--allowed-origins", |config| {
        with_backend(config);
        config.users.login_client_headers = vec!["cookie".into()];
    });
    assert_accepted(|config| {
        with_backend(config);
        config.users.login_headers = vec!["cookie".into()];
        config.allowed_origins = vec!["https://app.example".into()];
    });
    assert_accepted(|config| {
        with_backend(config);
        config.users.login_headers = vec!["x-session".into()];
    });
}

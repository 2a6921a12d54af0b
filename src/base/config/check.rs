//! Refuses configurations that cannot work, and unsafe ones that were not asked for.
//!
//! Keys, secrets and certificates are files, never values, so that no process list shows them.

use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeBounds;
use std::time::Duration;

use ipnet::IpNet;

use super::values::duration_text;
use super::{
    Config, ConfigError, InboxConfig, MinCopies, PeerTrust, PostgresConfig, Redirect, UserTrust,
    address,
};
use crate::util::networks::permits;

const MOMENT: Duration = Duration::from_millis(1);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

type Checked = Result<(), ConfigError>;

impl Config {
    /// Refuses values that cannot work, and unsafe ones that were not asked for. Reads no files.
    ///
    /// # Errors
    /// The first setting that cannot stay as it is.
    pub fn check(&self) -> Checked {
        self.check_numbers()?;
        self.check_times()?;
        self.check_addresses()?;
        self.check_trust()?;
        self.users.check_key_urls()?;
        self.check_peers()?;
        self.check_postgres()?;
        self.check_files()
    }

    fn check_numbers(&self) -> Checked {
        let (limits, inbox, room) = (&self.limits, &self.inbox, &self.room);
        let (shares, name) = (inbox.shares, &self.cluster);
        if !(1..=64).contains(&name.len()) || name.contains(char::is_control) {
            let reason = "it must be 1 to 64 bytes without control characters";
            return reject("cluster", format_args!("{name:?}"), reason);
        }
        let (weight_max, replicas_max) = (Self::WEIGHT_MAX.into(), Self::REPLICAS_MAX.into());
        let (bytes_max, ids_max) = (InboxConfig::BYTES_MAX, InboxConfig::DEDUPE_IDS_MAX);
        for (key, value, least, most) in [
            ("weight", self.weight.into(), 1, weight_max),
            ("threads", self.threads.unwrap_or(1).into(), 1, 1024),
            ("min-members", self.min_members.into(), 1, 1024),
            ("replicas", self.replicas.into(), 1, replicas_max),
            ("max-user-node-share", shares.user_of_node.into(), 1, 100),
            ("max-feed-share", self.webhook.feed_share.into(), 1, 100),
            ("max-user-inbox-share", shares.user_of_inbox.into(), 1, 100),
            // All of an inbox or room goes to another node in one message.
            ("max-inbox-bytes", inbox.bytes_max, 1, bytes_max),
            ("max-room-bytes", room.bytes_max, 0, bytes_max),
            ("max-dedupe-ids", inbox.dedupe_ids_max, 1, ids_max),
            (
                "max-conversation-bytes",
                room.conversation_bytes_max,
                0,
                bytes_max,
            ),
            ("max-room-dedupe-ids", room.dedupe_ids_max, 1, ids_max),
            // Escapes can make a body six times as long, and it must still fit into a block of a backup.
            (
                "max-open-message-bytes",
                limits.open_bytes_max,
                1,
                4 * 1024 * 1024,
            ),
        ] {
            bounded(key, value, least..=most, format!("{least} to {most}"))?;
        }
        if let MinCopies::Fixed(copies) = self.min_copies {
            let wanted = format!("auto, or 1 to --replicas, {}", self.replicas);
            bounded("min-copies", copies, 1..=self.replicas, wanted)?;
        }
        let per_address = limits.connections_per_address_max;
        let events_min = usize::from(self.webhook.url.is_some());
        for (key, value, least) in [
            ("max-message-bytes", limits.message_bytes_max, 1),
            // hyper's smallest read buffer, which bounds a request head.
            ("max-header-bytes", limits.header_bytes_max, 8192),
            ("max-sessions-per-user", limits.sessions_per_user_max, 1),
            ("max-rooms-per-session", room.per_session_max, 1),
            ("max-room-members", room.members_max, 1),
            ("max-rooms-per-user", room.per_user_max, 1),
            ("max-member-listeners", room.member_listeners_max, 1),
            ("max-inbox-messages", inbox.messages_max, 1),
            ("max-presence-users", limits.presence_users_max, 1),
            ("max-pending-sends", limits.pending_sends_max, 1),
            ("max-connections", limits.connections_max, 1),
            ("max-connections-per-address", per_address, 1),
            ("webhook-events", self.webhook.events.len(), events_min),
            ("rebalance-rate", self.rebalance_rate as usize, 1),
            ("repair-rate", self.repair_rate, 64 * 1024),
            ("locate-rate", limits.locate_rate as usize, 1),
            ("message-rate", limits.message_rate as usize, 1),
            ("message-burst", limits.message_burst as usize, 1),
            ("handshake-rate", limits.handshake_rate as usize, 1),
            ("handshake-burst", limits.handshake_burst as usize, 1),
        ] {
            bounded(key, value, least.., format!("at least {least}"))?;
        }
        let message = ("--max-message-bytes", limits.message_bytes_max);
        let one_inbox = ("--max-inbox-bytes", inbox.bytes_max);
        for (key, bytes, (other, least)) in [
            ("max-inbox-bytes", inbox.bytes_max, message),
            ("max-outbound-bytes", limits.outbound_bytes_max, message),
            ("webhook-queue-bytes", self.webhook.queue_bytes_max, message),
            ("max-node-inbox-bytes", inbox.node_bytes_max, one_inbox),
        ] {
            bounded(key, bytes, least.., format!("at least {other}, {least}"))?;
        }
        Ok(())
    }

    fn check_times(&self) -> Checked {
        let (limits, inbox, gossip) = (&self.limits, &self.inbox, &self.gossip);
        for (key, time, least) in [
            ("probe-period", gossip.probe_period, MOMENT),
            ("probe-timeout", gossip.probe_timeout, MOMENT),
            ("suspicion-timeout", gossip.suspicion_timeout, MOMENT),
            ("handshake-timeout", limits.handshake_timeout, MOMENT),
            ("heartbeat-interval", limits.heartbeat_interval, MOMENT),
            ("heartbeat-timeout", limits.heartbeat_timeout, MOMENT),
            ("request-timeout", limits.request_timeout, MOMENT),
            ("access-timeout", self.access.timeout, MOMENT),
            ("webhook-timeout", self.webhook.timeout, MOMENT),
            ("webhook-retry-for", self.webhook.retry_for, Duration::ZERO),
            ("unread-after", self.webhook.unread_after, Duration::ZERO),
            ("drain-timeout", self.drain_timeout, Duration::ZERO),
            ("token-warning", self.users.expiry_warning, Duration::ZERO),
        ] {
            let wanted = format!("{} to 24h", duration_text(least));
            bounded_time(key, time, least..=DAY, wanted)?;
        }
        for (key, time) in [
            ("inbox-age", inbox.age_max),
            ("room-age", self.room.age_max),
            ("conversation-age", self.room.conversation_age),
            ("dedupe-window", inbox.dedupe_window),
        ] {
            bounded_time(key, time, MOMENT..=30 * DAY, "1ms to 30d")?;
        }
        let absences = Duration::from_secs(1)..=365 * DAY;
        let absence = self.max_absence.unwrap_or(Self::MAX_ABSENCE);
        bounded_time("max-absence", absence, absences, "1s to 365d")?;
        let repair_after = self.repair_after.unwrap_or_default();
        bounded_time("repair-after", repair_after, ..=DAY, "at most 1d")?;
        let (interval, range) = (self.compact_interval, Duration::from_secs(10)..=30 * DAY);
        bounded_time("compact-interval", interval, range, "10s to 30d")?;
        let leeway_max = Duration::from_secs(300);
        bounded_time("jwt-leeway", self.users.leeway, ..=leeway_max, "at most 5m")?;

        let (period, timeout) = (gossip.probe_period, gossip.probe_timeout);
        let suspicion = gossip.suspicion_timeout;
        let wanted = format!("shorter than --probe-period, {}", duration_text(period));
        bounded_time("probe-timeout", timeout, ..period, wanted)?;
        let least = 2 * period;
        let wanted = format!(
            "at least two probe periods, {} with a --probe-period of {}",
            duration_text(least),
            duration_text(period)
        );
        bounded_time("suspicion-timeout", suspicion, least.., wanted)?;
        let (timeout, least) = (limits.request_timeout, 2 * limits.request_timeout);
        let wanted = format!(
            "at least two request time-outs, {} with a --request-timeout of {}, or a client that was \
             told unknown could not repeat its message without sending it twice",
            duration_text(least),
            duration_text(timeout)
        );
        bounded_time("dedupe-window", inbox.dedupe_window, least.., wanted)
    }

    fn check_addresses(&self) -> Checked {
        let is_sent_here = self.advertise_url.is_none() && self.redirect == Redirect::Auto;
        if is_sent_here && self.listen.ip().is_unspecified() {
            let reason = "clients cannot be redirected to a wildcard address; set --advertise-url to what clients reach \
                          this node at, such as ws://n1.example:7001, or, behind a load balancer, --redirect never";
            return reject("listen", self.listen, reason);
        }
        if self.advertise_peer.is_none() && self.peer_listen.ip().is_unspecified() {
            let reason = "other nodes cannot dial a wildcard address; set --advertise-peer to what they reach this \
                          node at, such as 10.0.0.1:7101";
            return reject("peer-listen", self.peer_listen, reason);
        }
        let listeners = [
            ("listen", self.listen),
            ("peer-listen", self.peer_listen),
            ("admin-listen", self.admin_listen),
        ];
        for (at, (key, address)) in listeners.into_iter().enumerate() {
            let is_taken = |(_, other): &&(&str, SocketAddr)| {
                let is_any = address.ip().is_unspecified() || other.ip().is_unspecified();
                let is_same = is_any || address.ip() == other.ip();
                address.port() != 0 && address.port() == other.port() && is_same
            };
            if let Some((other, _)) = listeners[..at].iter().find(is_taken) {
                let reason = format!("--{other} is on that port, too; give each its own");
                return reject(key, address, reason);
            }
        }
        let addresses = [
            ("advertise-url", &self.advertise_url),
            ("advertise-peer", &self.advertise_peer),
            ("webhook-url", &self.webhook.url),
            ("access-url", &self.access.url),
        ];
        let addresses = addresses.into_iter();
        let addresses = addresses.filter_map(|(key, value)| Some((key, value.as_ref()?)));
        for (key, value) in addresses.chain(self.seeds.iter().map(|seed| ("seeds", seed))) {
            let checked = match key {
                "advertise-url" => address::client_url(value),
                "webhook-url" | "access-url" => address::url(value, "http"),
                _ => address::dialable(value).map(drop),
            };
            // Errors are logged, so they leave out a user name and password.
            let shown = value.rsplit_once('@').map_or(&**value, |(_, host)| host);
            checked.or_else(|error| reject(key, shown, error.to_string()))?;
        }
        Ok(())
    }

    /// Checks that nobody gets in without a proof, unless that was asked for.
    fn check_trust(&self) -> Checked {
        let users = &self.users;
        self.check_login_headers("login-headers", &users.login_headers)?;
        self.check_login_headers("login-client-headers", &users.login_client_headers)?;
        let has_way_in = users.is_on() || users.anonymous || users.has_logins();
        if self.insecure_users && users.is_on() || !self.insecure_users && !has_way_in {
            let reason = if self.insecure_users {
                "it contradicts --jwt-keys and --jwt-secret-file: leave out one or the other"
            } else {
                "nobody could connect. In production give --jwt-keys or --jwt-secret-file; for development \
                 set --insecure-users, which believes everybody"
            };
            return reject("insecure-users", self.insecure_users, reason);
        }
        if self.api_keys.is_none() && !is_local(self.admin_listen) && !self.insecure_peers {
            let reason = "anybody who reaches it could send in the name of any user: give --api-keys-file, use a \
                          loopback address, or set --insecure-peers if only the cluster is on that network";
            return reject("admin-listen", self.admin_listen, reason);
        }
        Ok(())
    }

    fn check_login_headers(&self, flag: &'static str, names: &[String]) -> Checked {
        let reason = if names.is_empty() {
            return Ok(());
        } else if names
            .iter()
            .any(|name| hyper::header::HeaderName::try_from(name).is_err())
        {
            "it must be names of HTTP headers, such as cookie,x-session"
        } else if self.insecure_users {
            "it contradicts --insecure-users: leave out one or the other"
        } else if self.access.url.is_none() {
            "give the backend that logs clients in with --access-url"
        } else {
            return Ok(());
        };
        reject(flag, names.join(","), reason)
    }

    /// Refuses nodes outside of [`Self::peer_networks`]. The addresses of names are checked when they are resolved.
    fn check_peers(&self) -> Checked {
        let networks = self.peer_networks();
        let check = |key, peer: &str, ip: Option<IpAddr>| {
            let Some(ip) = ip.filter(|ip| !permits(&networks, *ip)) else {
                return Ok(());
            };
            let is_open = self.is_open_to_peers() && !ip.to_canonical().is_loopback();
            let outside = "it is not in --peer-networks: nodes would not believe each other";
            reject(key, peer, if is_open { OPEN } else { outside })
        };
        let (own, given) = (self.peer_listen, &self.advertise_peer);
        // Others may reach the listener at another address, unless it is for this machine only.
        if given.is_none() || self.is_open_to_peers() {
            check("peer-listen", &own.to_string(), Some(own.ip()))?;
        }
        let given = given.iter().map(|peer| ("advertise-peer", peer));
        let mut peers = given.chain(self.seeds.iter().map(|seed| ("seeds", seed)));
        let ip_of = |peer: &str| address::dialable(peer).ok()?.parse().ok();
        peers.try_for_each(|(key, peer)| check(key, peer, ip_of(peer)))
    }

    fn check_postgres(&self) -> Checked {
        let PostgresConfig {
            url_file,
            ca,
            archive,
            outbox,
        } = &self.postgres;
        let (is_used, user) = (
            *archive || *outbox,
            if *archive { "archive" } else { "outbox" },
        );
        match (url_file, ca) {
            // Any other error would show the path, and with it the password.
            (Some(file), _) if file.to_string_lossy().contains("://") => reject(
                "postgres-url-file",
                "a URL",
                "write the URL into a file, and give the name of that",
            ),
            _ if is_used && !cfg!(feature = "postgres") => reject(
                user,
                true,
                "this program was built without the Cargo feature \"postgres\"",
            ),
            (None, _) if is_used => {
                reject(user, true, "name its database with --postgres-url-file")
            }
            (None, Some(file)) => reject(
                "postgres-ca",
                file.display(),
                "it is of no use without --postgres-url-file",
            ),
            (Some(file), _) if !is_used => reject(
                "postgres-url-file",
                file.display(),
                "it is of no use without --outbox or --archive",
            ),
            _ => Ok(()),
        }
    }

    /// Refuses files that are of no use without another setting.
    fn check_files(&self) -> Checked {
        let PeerTrust { ca, cert, key, .. } = &self.peers;
        let (admin_cert, admin_key) = (&self.admin_tls_cert, &self.admin_tls_key);
        let groups = [
            &[("peer-ca", ca), ("peer-cert", cert), ("peer-key", key)][..],
            &[("tls-cert", &self.tls_cert), ("tls-key", &self.tls_key)],
            &[("admin-tls-cert", admin_cert), ("admin-tls-key", admin_key)],
        ];
        for group in groups {
            let given = group
                .iter()
                .find_map(|(key, file)| Some((*key, file.as_ref()?)));
            let missing = group.iter().find(|(_, file)| file.is_none());
            if let (Some((key, file)), Some((other, _))) = (given, missing) {
                let reason = format!("it is of no use without --{other}");
                return reject(key, file.display(), reason);
            }
        }
        let has_backend = self.webhook.url.is_some() || self.access.url.is_some();
        match (&self.https_ca, &self.webhook.secret_file) {
            (Some(file), _) if !self.calls_https() => {
                let reason =
                    "it is of no use unless --webhook-url, --access-url or --jwt-keys is https://";
                reject("https-ca", file.display(), reason)
            }
            (_, Some(file)) if !has_backend => {
                let reason = "it is of no use without --webhook-url or --access-url";
                reject("webhook-secret-file", file.display(), reason)
            }
            _ => Ok(()),
        }
    }

    /// Says if the node calls servers with TLS outside of the cluster.
    pub fn calls_https(&self) -> bool {
        let backends = [&self.webhook.url, &self.access.url].into_iter().flatten();
        let mut urls = backends.map(String::as_str).chain(self.users.key_urls());
        urls.any(|url| url.starts_with("https://"))
    }

    fn is_open_to_peers(&self) -> bool {
        !self.peers.is_on() && !self.insecure_peers
    }

    /// The networks that nodes may be in; empty: all. Without authentication or `--insecure-peers` only this machine.
    pub fn peer_networks(&self) -> Vec<IpNet> {
        let mut networks = self.peers.networks.clone();
        if self.is_open_to_peers() {
            let loopback = ["127.0.0.0/8", "::1/128"].map(|net| net.parse().expect("a network"));
            networks.retain(|net| loopback.iter().any(|all: &IpNet| all.contains(net)));
            if networks.is_empty() {
                networks.extend(loopback);
            }
        }
        networks
    }
}

impl UserTrust {
    /// Users need tokens.
    pub fn is_on(&self) -> bool {
        !self.jwt_keys.is_empty() || !self.jwt_secrets.is_empty()
    }

    /// Returns the names of the headers of a request that the backend gets at a login.
    pub fn login_header_names(&self) -> impl Iterator<Item = &str> {
        let names = self.login_headers.iter().chain(&self.login_client_headers);
        names.map(String::as_str)
    }

    /// The backend logs in clients without a token.
    pub fn has_logins(&self) -> bool {
        self.login_header_names().next().is_some()
    }
}

impl PeerTrust {
    /// Nodes authenticate each other.
    pub fn is_on(&self) -> bool {
        self.ca.is_some() || self.secret.is_some()
    }
}

/// Why a node without authentication is for this machine only.
const OPEN: &str = "anybody who reaches it could join the ring and read messages: give --cluster-secret-file, or \
                    --peer-ca, --peer-cert and --peer-key; or use a loopback address, or set --insecure-peers if \
                    only the cluster is on that network";

/// Returns true if only this machine can reach the address.
pub(super) fn is_local(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

fn reject(key: &'static str, value: impl Display, reason: impl Into<String>) -> Checked {
    Err(ConfigError::new(key, value, reason))
}

/// Refuses a value outside of its bounds, which `wanted` has in words.
fn bounded<T: Copy + PartialOrd + Display>(
    key: &'static str,
    value: T,
    bounds: impl RangeBounds<T>,
    wanted: impl Display,
) -> Checked {
    if bounds.contains(&value) {
        return Ok(());
    }
    reject(key, value, format!("it must be {wanted}"))
}

/// The same as [`bounded`] for a duration.
fn bounded_time(
    key: &'static str,
    time: Duration,
    bounds: impl RangeBounds<Duration>,
    wanted: impl Display,
) -> Checked {
    if bounds.contains(&time) {
        return Ok(());
    }
    reject(key, duration_text(time), format!("it must be {wanted}"))
}

#[cfg(test)]
mod tests;

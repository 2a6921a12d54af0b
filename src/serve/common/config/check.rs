//! Configuration validation.
//!
//! Rejects settings that cannot work, as well as insecure setups that the operator has not
//! explicitly opted in to with an `--insecure-*` flag.

use std::time::Duration;

use ringpost_base::config::address;
use ringpost_base::config::check::{
    CheckResult, DAY, ONE_MS, bounded, bounded_duration, check_address, is_local, reject,
};
use ringpost_base::config::values::duration_text;

use super::{
    ArchiveConfig, Config, DEFAULTS, InboxConfig, MinReplicas, PostgresConfig, Redirect,
    UserAuthConfig,
};

impl Config {
    /// Validates the configuration, without reading any of the files that it refers to.
    ///
    /// # Errors
    ///
    /// Returns the first setting that is invalid, conflicts with another setting, or is insecure
    /// without the corresponding `insecure_*` option.
    pub fn check(&self) -> CheckResult {
        self.check_numbers()?;
        self.check_durations()?;
        self.check_urls()?;
        self.shared.check()?;
        self.check_files()?;
        self.check_admin()?;
        self.check_authentication()?;
        self.users.check_key_urls()?;
        self.check_postgres()?;
        self.check_archive()
    }

    fn check_numbers(&self) -> CheckResult {
        let limits = &self.limits;
        let inbox = &self.inbox;
        let room = &self.room;
        let quotas = inbox.quotas;
        if !(256..=16_384).contains(&self.partitions) || !self.partitions.is_power_of_two() {
            let reason = "it must be a power of two from 256 to 16384";
            return reject("partitions", self.partitions, reason);
        }
        let replicas_max = Self::REPLICAS_MAX.into();
        let bytes_max = InboxConfig::BYTES_MAX;
        let ids_max = InboxConfig::DEDUPE_IDS_MAX;
        for (key, value, min, max) in [
            ("min-members", self.min_members.into(), 1, 1024),
            ("replicas", self.replicas.into(), 1, replicas_max),
            ("max-feed-quota", self.webhook.feed_quota.into(), 1, 100),
            ("max-user-inbox-quota", quotas.inbox_percent.into(), 1, 100),
            ("max-inbox-bytes", inbox.bytes_max, 1, bytes_max),
            ("max-room-bytes", room.bytes_max, 0, bytes_max),
            ("max-dedupe-ids", inbox.dedupe_ids_max, 1, ids_max),
            ("max-room-dedupe-ids", room.dedupe_ids_max, 1, ids_max),
            // Escaping can grow a body sixfold, and it must still fit in a backup block.
            (
                "max-open-message-bytes",
                limits.open_bytes_max,
                1,
                4 * 1024 * 1024,
            ),
        ] {
            bounded(key, value, min..=max, format!("{min} to {max}"))?;
        }
        if let MinReplicas::Fixed(count) = self.min_replicas {
            let expected = format!("auto, or 1 to --replicas, {}", self.replicas);
            bounded("min-replicas", count, 1..=self.replicas, expected)?;
        }
        let events_min = usize::from(self.webhook.url.is_some());
        for (key, value, min) in [
            ("max-message-bytes", limits.message_bytes_max, 1),
            ("max-sessions-per-user", limits.sessions_per_user_max, 1),
            ("max-rooms-per-session", room.per_session_max, 1),
            ("max-room-members", room.members_max, 1),
            ("max-rooms-per-user", room.per_user_max, 1),
            ("max-inbox-messages", inbox.messages_max, 1),
            // Zero looks like "no limit", but would drop every message.
            (
                "max-conversation-messages",
                room.conversation_messages_max.unwrap_or(1),
                1,
            ),
            (
                "max-conversation-bytes",
                room.conversation_bytes_max.unwrap_or(1),
                1,
            ),
            ("max-presence-users", limits.presence_users_max, 1),
            ("max-pending-sends", limits.pending_sends_max, 1),
            ("webhook-events", self.webhook.events.len(), events_min),
            ("rebalance-rate", self.rebalance_rate as usize, 1),
            ("locate-rate", limits.locate_rate as usize, 1),
            ("message-rate", limits.message_rate as usize, 1),
            ("message-burst", limits.message_burst as usize, 1),
        ] {
            bounded(key, value, min.., format!("at least {min}"))?;
        }
        let message = ("--max-message-bytes", limits.message_bytes_max);
        let one_inbox = ("--max-inbox-bytes", inbox.bytes_max);
        for (key, bytes, (other, min)) in [
            ("max-inbox-bytes", inbox.bytes_max, message),
            ("max-outbound-bytes", limits.outbound_bytes_max, message),
            ("webhook-queue-bytes", self.webhook.queue_bytes_max, message),
            ("max-node-inbox-bytes", inbox.node_bytes_max, one_inbox),
        ] {
            bounded(key, bytes, min.., format!("at least {other}, {min}"))?;
        }
        Ok(())
    }

    fn check_durations(&self) -> CheckResult {
        let limits = &self.limits;
        let inbox = &self.inbox;
        for (key, time, min) in [
            ("heartbeat-interval", limits.heartbeat_interval, ONE_MS),
            ("heartbeat-timeout", limits.heartbeat_timeout, ONE_MS),
            ("request-timeout", limits.request_timeout, ONE_MS),
            ("access-timeout", self.access.timeout, ONE_MS),
            ("call-timeout", self.access.call_timeout, ONE_MS),
            ("webhook-timeout", self.webhook.timeout, ONE_MS),
            ("webhook-retry-for", self.webhook.retry_for, Duration::ZERO),
            ("unread-after", self.webhook.unread_after, Duration::ZERO),
            ("drain-timeout", self.drain_timeout, Duration::ZERO),
            ("token-warning", self.users.expiry_warning, Duration::ZERO),
        ] {
            let expected = format!("{} to 24h", duration_text(min));
            bounded_duration(key, time, min..=DAY, expected)?;
        }
        for (key, time) in [
            ("room-age", self.room.age_max),
            ("dedupe-window", inbox.dedupe_window),
        ] {
            bounded_duration(key, time, ONE_MS..=30 * DAY, "1ms to 30d")?;
        }
        for (key, age) in [
            ("inbox-age", inbox.age_max),
            ("conversation-age", self.room.conversation_age),
        ] {
            bounded_duration(key, age.unwrap_or(ONE_MS), ONE_MS.., "at least 1ms")?;
        }
        let absence_range = Duration::from_secs(1)..=365 * DAY;
        let absence = self.max_absence.unwrap_or(Self::MAX_ABSENCE);
        bounded_duration("max-absence", absence, absence_range, "1s to 365d")?;
        let repair_after = self.repair_after.unwrap_or_default();
        bounded_duration("repair-after", repair_after, ..=DAY, "at most 1d")?;
        let leeway_max = Duration::from_secs(300);
        bounded_duration("jwt-leeway", self.users.leeway, ..=leeway_max, "at most 5m")?;

        let timeout = limits.request_timeout;
        let min = 2 * limits.request_timeout;
        let expected = format!(
            "at least two request timeouts, {} with a --request-timeout of {}, so that a client \
             can retry after an unknown outcome without creating a duplicate",
            duration_text(min),
            duration_text(timeout)
        );
        bounded_duration("dedupe-window", inbox.dedupe_window, min.., expected)
    }

    fn check_urls(&self) -> CheckResult {
        let advertises_listen_address =
            self.advertise_url.is_none() && self.redirect == Redirect::Auto;
        if advertises_listen_address && self.listen.ip().is_unspecified() {
            let reason = "clients cannot be redirected to a wildcard address; set --advertise-url \
                          to this node's public URL, such as ws://n1.example:7001, or use \
                          --redirect never behind a load balancer";
            return reject("listen", self.listen, reason);
        }
        for (key, url) in [
            ("webhook-url", &self.webhook.url),
            ("access-url", &self.access.url),
        ] {
            check_address(key, url.as_deref(), |url| address::url(url, "http"))?;
        }
        Ok(())
    }

    /// Checks that clients must authenticate, unless the operator has opted out.
    fn check_authentication(&self) -> CheckResult {
        let users = &self.users;
        self.check_login_headers("login-headers", &users.login_headers)?;
        self.check_login_headers("login-client-headers", &users.login_client_headers)?;
        let has_auth_method = users.is_enabled() || users.anonymous || users.has_logins();
        if self.insecure_users && users.is_enabled() || !self.insecure_users && !has_auth_method {
            let reason = if self.insecure_users {
                "it cannot be combined with --jwt-keys or --jwt-secret-file"
            } else {
                "no client could authenticate. In production, set --jwt-keys or \
                 --jwt-secret-file; for development, set --insecure-users, which trusts everyone"
            };
            return reject("insecure-users", self.insecure_users, reason);
        }
        if self.insecure_optional_tokens && !users.is_enabled() {
            let reason = "it requires --jwt-keys or --jwt-secret-file; without tokens, use \
                          --insecure-users";
            return reject("insecure-optional-tokens", true, reason);
        }
        if self.insecure_optional_tokens && !is_local(self.listen) {
            let reason = "anyone who can reach it could act as any user; use a loopback address, \
                          or run `ringpost serve` without --insecure-optional-tokens";
            return reject("listen", self.listen, reason);
        }
        Ok(())
    }

    /// Checks that backends must authenticate, unless they are local or the operator has opted out.
    fn check_admin(&self) -> CheckResult {
        if self.api_keys.is_none() && !is_local(self.admin_listen) && !self.insecure_peers {
            let reason = "anyone who can reach it could send as any user; set --api-keys-file, use \
                          a loopback address, or set --insecure-peers if the network is dedicated \
                          to the cluster";
            return reject("admin-listen", self.admin_listen, reason);
        }
        Ok(())
    }

    fn check_login_headers(&self, flag: &'static str, names: &[String]) -> CheckResult {
        let reason = if names.is_empty() {
            return Ok(());
        } else if names
            .iter()
            .any(|name| hyper::header::HeaderName::try_from(name).is_err())
        {
            "it must be a list of HTTP header names, such as cookie,x-session"
        } else if self.insecure_users {
            "it cannot be combined with --insecure-users"
        } else if self.access.url.is_none() {
            "it requires --access-url, the backend that authenticates clients"
        } else if self.allowed_origins.is_empty()
            && names.iter().any(|name| name.eq_ignore_ascii_case("cookie"))
        {
            "any web page on a node's host, on any port, could connect with its visitor's cookies; \
             list your web apps in --allowed-origins, such as https://app.example"
        } else {
            return Ok(());
        };
        reject(flag, names.join(","), reason)
    }

    fn check_postgres(&self) -> CheckResult {
        let PostgresConfig {
            url_file,
            ca,
            outbox,
        } = &self.postgres;
        let is_used = self.archive.enabled || *outbox;
        match (url_file, ca) {
            // Check this first, because the other errors print the value, which includes the
            // password.
            (Some(file), _) if file.to_string_lossy().contains("://") => reject(
                "postgres-url-file",
                "a URL",
                "put the URL in a file, and pass the path to that file",
            ),
            (Some(file), _) if !cfg!(feature = "postgres") => reject(
                "postgres-url-file",
                file.display(),
                "this binary was built without the Cargo feature \"postgres\"",
            ),
            (None, _) if *outbox => reject("outbox", true, "it requires --postgres-url-file"),
            (None, Some(file)) => reject(
                "postgres-ca",
                file.display(),
                "it has no effect without --postgres-url-file",
            ),
            (Some(file), _) if !is_used => reject(
                "postgres-url-file",
                file.display(),
                "it has no effect without --outbox or --archive",
            ),
            _ => Ok(()),
        }
    }

    fn check_archive(&self) -> CheckResult {
        let ArchiveConfig {
            enabled,
            sqlite_file,
            passivate_after,
            age_max,
        } = &self.archive;
        if !enabled {
            let reason = "it has no effect without --archive";
            return match (sqlite_file, age_max) {
                (Some(file), _) => reject("sqlite-file", file.display(), reason),
                (_, Some(age)) => reject("archive-age", duration_text(*age), reason),
                _ if *passivate_after != DEFAULTS.archive.passivate_after => {
                    reject("passivate-after", duration_text(*passivate_after), reason)
                }
                _ => Ok(()),
            };
        }
        let range = ONE_MS..=365 * DAY;
        bounded_duration("passivate-after", *passivate_after, range, "1ms to 365d")?;
        if let Some(age) = age_max {
            bounded_duration("archive-age", *age, ONE_MS.., "at least 1ms")?;
        }
        match (&self.postgres.url_file, sqlite_file) {
            (Some(_), Some(file)) => {
                let reason = "it cannot be combined with --postgres-url-file, which puts the \
                              archive in PostgreSQL";
                reject("sqlite-file", file.display(), reason)
            }
            (None, None) if self.data_dir.is_none() => {
                let reason = "it needs a database; set --postgres-url-file for PostgreSQL, or set \
                              --data-dir or --sqlite-file for the embedded SQLite";
                reject("archive", true, reason)
            }
            _ => Ok(()),
        }
    }

    /// Rejects file settings that have no effect without another setting.
    fn check_files(&self) -> CheckResult {
        let has_backend = self.webhook.url.is_some() || self.access.url.is_some();
        match (&self.https_ca, &self.webhook.secret_file) {
            (Some(file), _) if !self.calls_https() => {
                let reason =
                    "it has no effect unless --webhook-url, --access-url or --jwt-keys is https://";
                reject("https-ca", file.display(), reason)
            }
            (_, Some(file)) if !has_backend => {
                let reason = "it has no effect without --webhook-url or --access-url";
                reject("webhook-secret-file", file.display(), reason)
            }
            _ => Ok(()),
        }
    }

    /// Returns `true` if any webhook, callback or key URL uses HTTPS.
    pub fn calls_https(&self) -> bool {
        let backends = [&self.webhook.url, &self.access.url].into_iter().flatten();
        let mut urls = backends.map(String::as_str).chain(self.users.key_urls());
        urls.any(|url| url.starts_with("https://"))
    }
}

impl UserAuthConfig {
    /// Returns `true` if token authentication is configured.
    pub fn is_enabled(&self) -> bool {
        !self.jwt_keys.is_empty() || !self.jwt_secrets.is_empty()
    }

    /// Returns the names of the request headers to forward in a login callback.
    pub fn login_header_names(&self) -> impl Iterator<Item = &str> {
        let names = self.login_headers.iter().chain(&self.login_client_headers);
        names.map(String::as_str)
    }

    /// Returns `true` if clients without a token are authenticated by a login callback.
    pub fn has_logins(&self) -> bool {
        self.login_header_names().next().is_some()
    }
}

#[cfg(test)]
mod tests;

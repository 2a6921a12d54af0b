//! Chooses among the hosts in the database URL, and among the addresses of each.
//!
//! As in libpq, they are tried in order, each with its own timeout. Unlike in libpq, those that have
//! failed come last, because a node reconnects every minute, and a request cannot wait for a dead
//! host each time. They are rechecked in the background, so that the URL's order applies again once
//! they recover.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rand::seq::SliceRandom as _;
use ringpost_base::util::lock::locked;
use rustls::ClientConfig;
use tokio::net::lookup_host;
use tokio::time::{Instant, timeout};
use tokio_postgres::Config;
use tokio_postgres::config::{Host as HostName, LoadBalanceHosts, SslMode};

use super::connection::{DatabaseError, Health, Session, TIMEOUT};

/// The default `connect_timeout` if there is another address to try. It allows for two lost SYNs.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum time between rechecks of the addresses that have failed.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
const DEFAULT_PORT: u16 = 5432;

/// The servers that a URL names, and what is known about them.
pub(super) struct Hosts {
    url: Config,
    /// `None` if `sslmode=disable`.
    tls: Option<ClientConfig>,
    entries: Vec<Host>,
    rechecked_at: Mutex<Instant>,
}

/// One entry in the URL's list of hosts.
pub(super) struct Host {
    name: HostName,
    /// The `hostaddr`, which replaces the DNS lookup.
    fixed_ip: Option<IpAddr>,
    port: u16,
    lookup: Health,
    /// The result of the last lookup. A Unix socket has a single entry, without an IP address.
    addresses: Mutex<HashMap<Option<IpAddr>, Arc<Health>>>,
}

/// One of a host's addresses.
struct Address {
    ip: Option<IpAddr>,
    health: Arc<Health>,
}

impl Host {
    /// Pairs up the URL's hosts, `hostaddr`s and ports. Returns `None` if their numbers differ.
    pub fn list(url: &Config) -> Option<Vec<Self>> {
        let (ips, ports) = (url.get_hostaddrs(), url.get_ports());
        let mut names = Vec::new();
        for name in url.get_hosts() {
            match name {
                // The driver does not split a list in the `host` parameter of a URL.
                HostName::Tcp(list) => {
                    names.extend(list.split(',').map(|name| HostName::Tcp(name.to_owned())));
                }
                #[cfg(unix)]
                HostName::Unix(_) => names.push(name.clone()),
            }
        }
        if names.is_empty() {
            names.extend(ips.iter().map(|ip| HostName::Tcp(ip.to_string())));
        }
        if ![0, names.len()].contains(&ips.len()) || ![0, 1, names.len()].contains(&ports.len()) {
            return None;
        }
        let hosts = names.into_iter().enumerate().map(|(index, name)| Self {
            name,
            fixed_ip: ips.get(index).copied(),
            port: *ports.get(index).or(ports.first()).unwrap_or(&DEFAULT_PORT),
            lookup: Health::default(),
            addresses: Mutex::default(),
        });
        Some(hosts.collect())
    }

    /// Returns when the host last failed, or `None` if any of its addresses may work.
    fn failed_at(&self) -> Option<Instant> {
        let addresses = locked(&self.addresses);
        let best = addresses.values().map(|health| health.failed_at()).min();
        self.lookup.failed_at().max(best.flatten())
    }

    fn has_failures(&self) -> bool {
        let addresses = locked(&self.addresses);
        let mut all = addresses.values().map(Arc::as_ref).chain([&self.lookup]);
        all.any(|health| health.failed_at().is_some())
    }

    /// Looks up the host's addresses.
    async fn resolve(&self, limit: Duration) -> Result<Vec<Address>, DatabaseError> {
        let ips = match (&self.name, self.fixed_ip) {
            (HostName::Tcp(name), None) => {
                let found = match timeout(limit, lookup_host((name.as_str(), self.port))).await {
                    Ok(found) => found.map_err(DatabaseError::Lookup),
                    Err(elapsed) => Err(DatabaseError::Lookup(elapsed.into())),
                };
                self.lookup.record(found.is_ok());
                found?.map(|address| Some(address.ip())).collect()
            }
            (_, ip) => vec![ip],
        };
        let mut known = locked(&self.addresses);
        known.retain(|ip, _| ips.contains(ip));
        let addresses = ips.into_iter().map(|ip| Address {
            ip,
            health: Arc::clone(known.entry(ip).or_default()),
        });
        Ok(addresses.collect())
    }
}

impl Hosts {
    /// Creates the list without connecting.
    pub fn new(url: Config, hosts: Vec<Host>, tls: Option<ClientConfig>) -> Arc<Self> {
        Arc::new(Self {
            url,
            tls,
            entries: hosts,
            rechecked_at: Mutex::new(Instant::now()),
        })
    }

    /// Connects to the first address that has a usable primary.
    pub async fn connect(self: &Arc<Self>) -> Result<Session, DatabaseError> {
        let mut failures = Vec::new();
        let mut hosts: Vec<_> = self.entries.iter().zip(1_usize..).collect();
        self.sort(&mut hosts, |(host, _)| host.failed_at());
        for (host, number) in hosts {
            // Errors do not name the host: after an unescaped `@`, that is part of the password.
            let mut addresses = match host.resolve(self.timeout(1)).await {
                Ok(addresses) => addresses,
                Err(error) => {
                    failures.push((format!("host {number}"), error));
                    continue;
                }
            };
            self.sort(&mut addresses, |address| address.health.failed_at());
            let limit = self.timeout(addresses.len());
            for address in addresses {
                match self.attempt(host, &address, limit).await {
                    Ok(session) => {
                        self.start_recheck();
                        return Ok(session);
                    }
                    Err(error) => {
                        let at = address.ip.map_or(String::new(), |ip| format!(" at {ip}"));
                        failures.push((format!("host {number}{at}"), error));
                    }
                }
            }
        }
        if failures.len() == 1 {
            return Err(failures.remove(0).1);
        }
        failures.sort_by(|one, other| one.0.cmp(&other.0));
        Err(DatabaseError::NoHost(failures))
    }

    /// Puts the candidates that have failed last, and the most recent failure at the very end.
    fn sort<T>(&self, candidates: &mut [T], failed_at: impl Fn(&T) -> Option<Instant>) {
        if self.url.get_load_balance_hosts() == LoadBalanceHosts::Random {
            candidates.shuffle(&mut rand::rng());
        }
        // Other connections record failures during the sort, so each key must be read only once.
        candidates.sort_by_cached_key(failed_at);
    }

    /// Returns the time allowed for each address of a host that has this many.
    fn timeout(&self, addresses: usize) -> Duration {
        match self.url.get_connect_timeout() {
            Some(limit) => *limit,
            None if self.entries.len() > 1 || addresses > 1 => FAILOVER_TIMEOUT,
            None => TIMEOUT,
        }
    }

    /// Logs in at one address, and records the outcome.
    async fn attempt(
        &self,
        host: &Host,
        address: &Address,
        limit: Duration,
    ) -> Result<Session, DatabaseError> {
        let config = self.config(host, address.ip);
        let login = Session::log_in(&config, self.tls.clone(), Arc::clone(&address.health));
        let result = timeout(limit, Box::pin(login)).await;
        let result = result.unwrap_or(Err(DatabaseError::Timeout));
        address.health.record(result.is_ok());
        result
    }

    /// Tries the addresses that have failed again, in a task that no request waits for.
    fn start_recheck(self: &Arc<Self>) {
        let mut rechecked_at = locked(&self.rechecked_at);
        if rechecked_at.elapsed() < RECHECK_INTERVAL {
            return;
        }
        *rechecked_at = Instant::now();
        for index in (0..self.entries.len()).filter(|index| self.entries[*index].has_failures()) {
            tokio::spawn(Arc::clone(self).recheck(index));
        }
    }

    async fn recheck(self: Arc<Self>, index: usize) {
        let host = &self.entries[index];
        let addresses = host.resolve(self.timeout(1)).await.unwrap_or_default();
        let limit = self.timeout(addresses.len());
        for address in addresses {
            if address.health.failed_at().is_some() {
                _ = self.attempt(host, &address, limit).await;
            }
        }
    }

    /// Returns the URL's settings with a single address. They must be copied one by one, because
    /// the driver cannot remove a host.
    fn config(&self, host: &Host, ip: Option<IpAddr>) -> Config {
        let url = &self.url;
        let mut config = Config::new();
        config
            .port(host.port)
            .application_name(url.get_application_name().unwrap_or("ringpost"))
            .ssl_mode(url.get_ssl_mode())
            .ssl_negotiation(url.get_ssl_negotiation())
            .channel_binding(url.get_channel_binding())
            .target_session_attrs(url.get_target_session_attrs())
            .keepalives(url.get_keepalives())
            .keepalives_idle(url.get_keepalives_idle());
        match &host.name {
            HostName::Tcp(name) => config.host(name),
            #[cfg(unix)]
            HostName::Unix(path) => config.host_path(path),
        };
        match ip {
            Some(ip) => config.hostaddr(ip),
            // As in libpq, `sslmode` does not apply to a Unix socket.
            None => config.ssl_mode(SslMode::Disable),
        };
        if let Some(user) = url.get_user() {
            config.user(user);
        }
        if let Some(password) = url.get_password() {
            config.password(password);
        }
        if let Some(name) = url.get_dbname() {
            config.dbname(name);
        }
        if let Some(options) = url.get_options() {
            config.options(options);
        }
        if let Some(limit) = url.get_tcp_user_timeout() {
            config.tcp_user_timeout(*limit);
        }
        if let Some(interval) = url.get_keepalives_interval() {
            config.keepalives_interval(interval);
        }
        if let Some(retries) = url.get_keepalives_retries() {
            config.keepalives_retries(retries);
        }
        config
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts(url: &str) -> Option<Arc<Hosts>> {
        let url: Config = url.parse().unwrap();
        Host::list(&url).map(|hosts| Hosts::new(url, hosts, None))
    }

    #[test]
    fn each_host_gets_its_own_address_and_port_and_all_other_settings() {
        let rest = "user=u password=p dbname=d options=-cx=1 application_name=n sslmode=require \
            sslnegotiation=direct channel_binding=require target_session_attrs=read-write \
            keepalives=0 keepalives_idle=1 keepalives_interval=2 keepalives_retries=3 \
            tcp_user_timeout=4";
        for (list, second) in [
            ("host=a,b port=1,2 hostaddr=::1,::2", "host=b port=2"),
            ("host=a,b port=1 hostaddr=::1,::2", "host=b port=1"),
            ("hostaddr=::1,::2", "host=::2 port=5432"),
        ] {
            let all = hosts(&format!("{list} {rest}")).unwrap();
            let expected: Config = format!("{second} hostaddr=::2 {rest}").parse().unwrap();
            assert_eq!(
                all.config(&all.entries[1], all.entries[1].fixed_ip),
                expected
            );
        }
        assert_eq!(hosts("postgres:///d?host=a,b").unwrap().entries.len(), 2);
        assert!(hosts("host=a,b port=1,2,3").is_none());
        assert!(hosts("host=a,b hostaddr=::1").is_none());
    }

    #[test]
    fn only_load_balancing_changes_the_order_and_failures_always_come_last() {
        let now = Instant::now();
        let failed_at = [Some(now + TIMEOUT), None, Some(now), None];
        for (url, expected) in [
            ("host=a", &[[1, 3, 2, 0]][..]),
            (
                "host=a load_balance_hosts=random",
                &[[1, 3, 2, 0], [3, 1, 2, 0]],
            ),
        ] {
            let all = hosts(url).unwrap();
            let orders = (0..100).map(|_| {
                let mut order = [0_usize, 1, 2, 3];
                all.sort(&mut order, |index| failed_at[*index]);
                order
            });
            let orders: std::collections::BTreeSet<_> = orders.collect();
            assert_eq!(Vec::from_iter(orders), expected);
        }
    }

    #[test]
    fn an_address_gets_less_time_if_there_is_another_to_try() {
        let limit = |url, addresses| hosts(url).unwrap().timeout(addresses).as_secs();
        assert_eq!(limit("host=a", 1), 15);
        assert_eq!(limit("host=a", 2), 5);
        assert_eq!(limit("host=a,b", 1), 5);
        assert_eq!(limit("host=a,b connect_timeout=30", 1), 30);
    }
}

//! Warnings about configurations that are valid but risky.

use std::path::Path;

use ringpost_base::config::check::is_local;
use ringpost_base::config::{address, memory};

use super::{Config, NOTHING_PUBLIC};

impl Config {
    /// Returns a warning for each insecure or questionable setting.
    ///
    /// Unlike [`Self::check`], this inspects the environment: the permissions of secret files, and
    /// the memory available to the process.
    pub fn warnings(&self) -> Vec<String> {
        self.warnings_with(memory::usable())
    }

    fn warnings_with(&self, memory: Option<u64>) -> Vec<String> {
        let mut warnings = Vec::new();
        let mut warn = |warning: &str| warnings.push(warning.to_owned());
        if self.insecure_users {
            warn("--insecure-users: anyone who can reach --listen can act as any user");
            if self.access.rules.is_some() {
                warn(
                    "--insecure-users: every user has full permissions; the --access rules only \
                     affect room options and anonymous clients",
                );
            }
        }
        if self.insecure_optional_tokens {
            warn("--insecure-optional-tokens: anyone who can reach --listen can act as any user");
        }
        if self.users.has_logins() && self.allowed_origins.is_empty() {
            warn(
                "--login-headers without --allowed-origins: any web page on a node's host, on any \
                 port or scheme, can connect as its visitor if a browser or gateway adds them",
            );
        }
        if !self.peers.is_enabled() {
            if !is_local(self.peer_listen) {
                warn("--insecure-peers: anyone can join the ring at --peer-listen and read data");
            }
            if self.seeds.len() > 1 {
                warn(
                    "there are several --seeds, but neither --peer-ca nor --cluster-secret-file: \
                     nodes do not authenticate each other, and their traffic is not encrypted",
                );
            }
        }
        if self.api_keys.is_none() {
            warn("no --api-keys-file: anyone who can reach --admin-listen can send as any user");
        }
        let is_plaintext = match &self.advertise_url {
            Some(url) => url.starts_with("ws://") && !address::is_local_url(url),
            None => self.tls_cert.is_none() && !is_local(self.listen),
        };
        if is_plaintext {
            warn(
                "remote clients connect without TLS (ws://), so tokens and messages can be read in \
                 transit; set --tls-cert and --tls-key, or a wss:// --advertise-url if a proxy \
                 terminates TLS",
            );
        }
        let budget = self.inbox.node_bytes_max as u64;
        if let Some(memory) = memory.filter(|memory| budget > memory / 2) {
            warn(&format!(
                "--max-node-inbox-bytes = {budget}: this process may use {memory} bytes of memory, \
                 and stored data should take at most half of that; set it to {} or less",
                memory / 2
            ));
        }
        let secrets = [
            ("peer-key", &self.peers.key),
            ("cluster-secret-file", &self.peers.secret),
            ("api-keys-file", &self.api_keys),
            ("tls-key", &self.tls_key),
            ("admin-tls-key", &self.admin_tls_key),
            ("webhook-secret-file", &self.webhook.secret_file),
        ];
        let secrets = secrets
            .into_iter()
            .filter_map(|(flag, path)| Some((flag, path.as_ref()?)));
        let jwt_secret_files = self
            .users
            .jwt_secrets
            .iter()
            .map(|path| ("jwt-secret-file", path));
        for (flag, path) in secrets.chain(jwt_secret_files) {
            if is_world_readable(path) {
                let path = path.display();
                warn(&format!(
                    "--{flag} = {path}: the file is world-readable; run chmod 600 on it"
                ));
            }
        }
        warnings.extend(self.conflict_warnings());
        warnings
    }

    /// Returns warnings about settings that defeat the purpose of other settings. These are a
    /// subset of [`Self::warnings`].
    pub fn conflict_warnings(&self) -> Vec<String> {
        let mut warnings = self.shared.conflict_warnings();
        if self.users.anonymous && self.access.rules.is_none() {
            warnings.push(NOTHING_PUBLIC.to_owned());
        }
        if self.users.key_urls().next().is_some() && self.users.audiences.is_empty() {
            let warning = "--jwt-keys has a URL, but there is no --jwt-audience: tokens that name \
                an audience, as most providers' do, will be rejected";
            warnings.push(warning.to_owned());
        }
        warnings
    }
}

#[cfg(unix)]
fn is_world_readable(path: &Path) -> bool {
    use std::os::unix::fs::PermissionsExt as _;
    const READABLE_BY_OTHERS: u32 = 0o004;
    let metadata = path.metadata();
    metadata.is_ok_and(|file| file.permissions().mode() & READABLE_BY_OTHERS != 0)
}

/// Other platforms have no Unix permission bits to check.
#[cfg(not(unix))]
fn is_world_readable(_: &Path) -> bool {
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringpost_base::id::NodeId;

    /// Applies `change` to a safe configuration, and returns the resulting warnings.
    fn warnings(change: impl FnOnce(&mut Config)) -> Vec<String> {
        let mut config = Config::new(NodeId::new("n1").unwrap());
        config.api_keys = Some("no-such-file".into());
        change(&mut config);
        config.warnings_with(Some(2 << 30))
    }

    /// Asserts that `change` causes exactly one warning, and that it contains `expected`.
    fn assert_warns(expected: &str, change: impl FnOnce(&mut Config)) {
        let warnings = warnings(change);
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].contains(expected), "{warnings:?}");
    }

    fn assert_no_warnings(change: impl FnOnce(&mut Config)) {
        assert_eq!(warnings(change), Vec::<String>::new());
    }

    #[test]
    fn a_safe_configuration_causes_no_warning() {
        assert_no_warnings(|_| {});
        assert_no_warnings(|c| c.advertise_url = Some("ws://localhost:7001".into()));
        assert_no_warnings(|c| c.advertise_url = Some("ws://[::1]:7001/x".into()));
        assert_no_warnings(|c| c.advertise_url = Some("wss://n1.example".into()));
        assert_no_warnings(|c| {
            c.listen = "10.0.0.1:1".parse().unwrap();
            c.tls_cert = Some("cert".into());
        });
        assert_no_warnings(|c| {
            c.peer_listen = "10.0.0.1:1".parse().unwrap();
            c.seeds = vec!["a:1".into(), "b:1".into()];
            c.peers.secret = Some("no-such-file".into());
        });
        assert_no_warnings(|c| c.insecure_peers = true);
    }

    #[test]
    fn unauthenticated_access_causes_a_warning() {
        assert_warns("any user", |c| c.insecure_users = true);
        let both = warnings(|c| {
            c.insecure_users = true;
            c.access.rules = Some("rules".into());
        });
        assert!(both[1].contains("--access"), "{both:?}");
        assert_warns("can join the ring", |c| {
            c.insecure_peers = true;
            c.peer_listen = "10.0.0.1:1".parse().unwrap();
        });
        assert_warns("do not authenticate", |c| {
            c.seeds = vec!["127.0.0.1:1".into(), "127.0.0.1:2".into()];
        });
        assert_warns("--admin-listen", |c| c.api_keys = None);
        assert_warns("ws://", |c| {
            c.advertise_url = Some("ws://n1.example".into());
        });
        assert_warns("ws://", |c| {
            c.advertise_url = Some("ws://[fd00::1]:1".into());
        });
        assert_warns("ws://", |c| c.listen = "10.0.0.1:1".parse().unwrap());
        assert_warns("any address", |c| {
            c.trusted_proxies = vec!["10.0.0.0/8".parse().unwrap(), "::/0".parse().unwrap()];
        });
        assert_no_warnings(|c| c.trusted_proxies = vec!["10.0.0.0/8".parse().unwrap()]);
        assert_warns("\"public\"", |c| c.users.anonymous = true);
    }

    #[test]
    fn warns_if_the_budget_exceeds_half_of_memory() {
        assert_warns("set it to 1073741824", |c| c.inbox.node_bytes_max += 1);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn detects_available_memory() {
        assert!(memory::usable().is_some_and(|bytes| bytes > 1 << 20));
    }

    #[cfg(unix)]
    #[test]
    fn warns_about_world_readable_secrets() {
        use std::os::unix::fs::PermissionsExt as _;
        let name = format!("ringpost-warnings-{}", std::process::id());
        let path = std::env::temp_dir().join(name);
        std::fs::write(&path, "a secret").unwrap();
        let chmod =
            |mode| std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        chmod(0o644);
        assert_warns("api-keys-file", |c| c.api_keys = Some(path.clone()));
        assert_warns("cluster-secret-file", |c| {
            c.peers.secret = Some(path.clone());
        });
        assert_warns("jwt-secret-file", |c| {
            c.users.jwt_secrets = vec![path.clone()];
        });
        chmod(0o640);
        assert_no_warnings(|c| c.api_keys = Some(path.clone()));
        std::fs::remove_file(&path).unwrap();
    }
}

//! Warnings about a configuration that works but is unsafe.

use std::path::Path;

use super::check::is_local;
use super::{Config, NOTHING_PUBLIC, Redirect, RedirectLocation, address, memory};

impl Config {
    /// Sentences about unsafe settings. Looks at the modes of files with secrets, and at the memory of this process.
    pub fn warnings(&self) -> Vec<String> {
        self.warnings_with(memory::usable())
    }

    fn warnings_with(&self, memory: Option<u64>) -> Vec<String> {
        let mut warnings = Vec::new();
        let mut warn = |sentence: &str| warnings.push(sentence.to_owned());
        if self.insecure_users {
            warn("--insecure-users: anybody who reaches --listen can act as any user");
            if self.access.rules.is_some() {
                warn(
                    "--insecure-users: every user may do everything; of the rules of --access only the options of rooms \
                     are used, and what anonymous clients may do",
                );
            }
        }
        if let Some(sentence) = self.users.audience_warning() {
            warn(sentence);
        }
        if self.users.has_logins() && self.allowed_origins.is_empty() {
            warn(
                "--login-headers without --allowed-origins: each page on the host of a node can connect with its \
                 visitor's cookies, whatever its port and scheme",
            );
        }
        if !self.peers.is_on() {
            if !is_local(self.peer_listen) {
                warn("--insecure-peers: anybody can join the ring at --peer-listen, and read all");
            }
            if self.seeds.len() > 1 {
                warn(
                    "there are several --seeds, but neither --peer-ca nor --cluster-secret-file: nodes do not \
                     authenticate each other, and their traffic is not encrypted",
                );
            }
        }
        if self.api_keys.is_none() {
            warn("no --api-keys-file: anybody at --admin-listen can send in the name of any user");
        }
        let is_plain = match &self.advertise_url {
            Some(url) => url.starts_with("ws://") && !address::is_local_url(url),
            None => self.tls_cert.is_none() && !is_local(self.listen),
        };
        if is_plain {
            warn(
                "clients from other machines connect without TLS (ws://): tokens and messages can be read on the way; give \
                 --tls-cert and --tls-key, or an --advertise-url with wss:// if a proxy in front has TLS",
            );
        }
        let inboxes = self.inbox.node_bytes_max as u64;
        if let Some(memory) = memory.filter(|memory| inboxes > memory / 2) {
            warn(&format!(
                "--max-node-inbox-bytes = {inboxes}: this process may use {memory} bytes of memory, and inboxes half \
                 of that at most; {} would do",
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
        let of_users = self
            .users
            .jwt_secrets
            .iter()
            .map(|path| ("jwt-secret-file", path));
        for (flag, path) in secrets.chain(of_users) {
            if is_for_everybody(path) {
                let path = path.display();
                warn(&format!(
                    "--{flag} = {path}: everybody on this machine may read it; run chmod 600 on it"
                ));
            }
        }
        warnings.extend(self.contradictions());
        warnings
    }

    /// Sentences about settings that make others useless. [`Self::warnings`] includes them.
    pub fn contradictions(&self) -> Vec<String> {
        let is_everybody = self
            .trusted_proxies
            .iter()
            .any(|network| network.prefix_len() == 0);
        let everybody = is_everybody.then_some(
            "--trusted-proxies: this is everybody, so each client can claim any address, and has no limits for it; \
             give the addresses of your proxies",
        );
        let has_form = self.redirect_location != RedirectLocation::default();
        let form = (has_form && self.redirect == Redirect::Never)
            .then_some("--redirect-location: it has no effect with --redirect never");
        let has_no_rules = self.users.anonymous && self.access.rules.is_none();
        let sentences = [everybody, form, has_no_rules.then_some(NOTHING_PUBLIC)]
            .into_iter()
            .flatten();
        sentences.map(str::to_owned).collect()
    }
}

#[cfg(unix)]
fn is_for_everybody(path: &Path) -> bool {
    use std::os::unix::fs::PermissionsExt as _;
    const READABLE_BY_OTHERS: u32 = 0o004;
    let metadata = path.metadata();
    metadata.is_ok_and(|file| file.permissions().mode() & READABLE_BY_OTHERS != 0)
}

/// Other systems have no such modes.
#[cfg(not(unix))]
fn is_for_everybody(_: &Path) -> bool {
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::NodeId;

    /// Returns the warnings after a change to a safe configuration.
    fn warnings(change: impl FnOnce(&mut Config)) -> Vec<String> {
        let mut config = Config::new(NodeId::new("n1").unwrap());
        config.api_keys = Some("no-such-file".into());
        change(&mut config);
        config.warnings_with(Some(2 << 30))
    }

    /// Asserts that the change causes exactly one warning, which contains `words`.
    fn warned(words: &str, change: impl FnOnce(&mut Config)) {
        let warnings = warnings(change);
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].contains(words), "{warnings:?}");
    }

    fn unwarned(change: impl FnOnce(&mut Config)) {
        assert_eq!(warnings(change), Vec::<String>::new());
    }

    #[test]
    fn a_safe_configuration_causes_no_warning() {
        unwarned(|_| {});
        unwarned(|c| c.advertise_url = Some("ws://localhost:7001".into()));
        unwarned(|c| c.advertise_url = Some("ws://[::1]:7001/x".into()));
        unwarned(|c| c.advertise_url = Some("wss://n1.example".into()));
        unwarned(|c| {
            c.listen = "10.0.0.1:1".parse().unwrap();
            c.tls_cert = Some("cert".into());
        });
        unwarned(|c| {
            c.peer_listen = "10.0.0.1:1".parse().unwrap();
            c.seeds = vec!["a:1".into(), "b:1".into()];
            c.peers.secret = Some("no-such-file".into());
        });
        unwarned(|c| c.insecure_peers = true);
    }

    #[test]
    fn unauthenticated_access_causes_a_warning() {
        warned("any user", |c| c.insecure_users = true);
        let both = warnings(|c| {
            c.insecure_users = true;
            c.access.rules = Some("rules".into());
        });
        assert!(both[1].contains("--access"), "{both:?}");
        warned("can join the ring", |c| {
            c.insecure_peers = true;
            c.peer_listen = "10.0.0.1:1".parse().unwrap();
        });
        warned("do not authenticate", |c| {
            c.seeds = vec!["127.0.0.1:1".into(), "127.0.0.1:2".into()];
        });
        warned("--admin-listen", |c| c.api_keys = None);
        warned("ws://", |c| {
            c.advertise_url = Some("ws://n1.example".into());
        });
        warned("ws://", |c| {
            c.advertise_url = Some("ws://[fd00::1]:1".into());
        });
        warned("ws://", |c| c.listen = "10.0.0.1:1".parse().unwrap());
        warned("any address", |c| {
            c.trusted_proxies = vec!["10.0.0.0/8".parse().unwrap(), "::/0".parse().unwrap()];
        });
        unwarned(|c| c.trusted_proxies = vec!["10.0.0.0/8".parse().unwrap()]);
        warned("\"public\"", |c| c.users.anonymous = true);
        warned("--redirect-location", |c| {
            c.redirect = Redirect::Never;
            c.redirect_location = RedirectLocation::Absolute;
        });
    }

    #[test]
    fn inboxes_that_may_use_more_than_half_of_the_memory_cause_a_warning() {
        warned("1073741824 would do", |c| c.inbox.node_bytes_max += 1);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn the_memory_limit_of_this_process_can_be_read() {
        assert!(memory::usable().is_some_and(|bytes| bytes > 1 << 20));
    }

    #[cfg(unix)]
    #[test]
    fn secret_files_that_all_users_can_read_cause_a_warning() {
        use std::os::unix::fs::PermissionsExt as _;
        let name = format!("ringpost-warnings-{}", std::process::id());
        let path = std::env::temp_dir().join(name);
        std::fs::write(&path, "a secret").unwrap();
        let may =
            |mode| std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        may(0o644);
        warned("api-keys-file", |c| c.api_keys = Some(path.clone()));
        warned("cluster-secret-file", |c| {
            c.peers.secret = Some(path.clone());
        });
        warned("jwt-secret-file", |c| {
            c.users.jwt_secrets = vec![path.clone()];
        });
        may(0o640);
        unwarned(|c| c.api_keys = Some(path.clone()));
        std::fs::remove_file(&path).unwrap();
    }
}

//! Keys, secrets, certificates and access rules.
//!
//! All of these are loaded from files at startup and collected in [`Trust`]. They are reloaded
//! whenever their files change, so credentials can be rotated without a restart.

use std::sync::Arc;

#[cfg(feature = "postgres")]
use ringpost_archive::postgres::PostgresLogin;
use ringpost_base::config::ConfigError;
use ringpost_base::tls::RootCertificates;
use ringpost_base::util::key_file;
use ringpost_common::config::Config;
use ringpost_engine::token_keys::TokenKeys;
use ringpost_messaging::auth::access::{Access, Rules};
use ringpost_net::credentials::files::Loaded;
use ringpost_net::credentials::{ApiKeys, Files, PeerTls, Reloadable, ServerTls, peers};

/// The name of the access rules setting. When the rules change, every session's permissions are
/// reevaluated.
pub(crate) const RULES: &str = "access";

/// Everything that a node loads from files to authenticate itself and others.
pub(crate) struct Trust {
    /// Verifies user tokens. If `None`, clients can claim any user ID.
    pub tokens: Option<Arc<TokenKeys>>,
    /// Authenticates other nodes. If `None`, every connection to the peer port is trusted.
    pub peers: Option<Arc<PeerTls>>,
    /// Authenticates backends. If `None`, every request to the admin port is trusted.
    pub api_keys: Option<Arc<Reloadable<ApiKeys>>>,
    /// The access policy for clients.
    pub access: Arc<Reloadable<Access>>,
    /// TLS for the client port. If `None`, the port serves plain HTTP.
    pub tls: Option<ServerTls>,
    /// TLS for the admin port. If `None`, the port serves plain HTTP.
    pub admin_tls: Option<ServerTls>,
    /// Root certificates for outgoing HTTPS requests.
    pub roots: Arc<Reloadable<RootCertificates>>,
    /// Signs requests to the backend. Empty if the node sends none.
    pub backend_secret: Arc<Reloadable<Vec<u8>>>,
    /// `None` unless `--postgres-url-file` is set.
    #[cfg(feature = "postgres")]
    pub postgres: Option<Arc<Reloadable<PostgresLogin>>>,
    /// The underlying files. Values are reloaded only while [`Files::follow`] is running.
    pub files: Files,
}

impl Trust {
    /// Loads all configured files. Fails on the first one that is unreadable or invalid.
    pub fn load(config: &Config) -> Result<Self, ConfigError> {
        let mut files = Files::default();
        let api_keys = ApiKeys::load(config, &mut files);
        let is_enabled = config.peers.is_enabled();
        let users = &config.users;
        let peers = is_enabled.then(|| peers::load(&config.id, config, &mut files));
        let tokens =
            (!config.insecure_users).then(|| TokenKeys::load(users, &mut files).map(Arc::new));
        let tls = [("tls-cert", &config.tls_cert), ("tls-key", &config.tls_key)];
        let cert = &config.admin_tls_cert;
        let key = &config.admin_tls_key;
        let admin_tls = [("admin-tls-cert", cert), ("admin-tls-key", key)];
        Ok(Self {
            api_keys: api_keys.transpose()?,
            // WebSocket over HTTP/2 (RFC 8441) is not supported.
            tls: ServerTls::load(tls, &[b"http/1.1"], &mut files)?,
            admin_tls: ServerTls::load(admin_tls, &[b"h2", b"http/1.1"], &mut files)?,
            tokens: tokens.transpose()?,
            peers: peers.transpose()?,
            access: access(config, &mut files)?,
            roots: roots(config, &mut files)?,
            backend_secret: backend_secret(config, &mut files)?,
            #[cfg(feature = "postgres")]
            postgres: PostgresLogin::load(&config.postgres, &mut files)?,
            files,
        })
    }
}

fn access(config: &Config, files: &mut Files) -> Loaded<Access> {
    let is_open = config.insecure_users || config.insecure_optional_tokens;
    let clients_may_broadcast = config.clients_may_broadcast;
    let has_backend = config.access.url.is_some();
    let has_anonymous = config.users.anonymous;
    let file = config.access.rules.iter().map(|path| (RULES, path));
    files.load(file, move |files| {
        let rules = files
            .first()
            .map(|file| file.parse(|bytes: &[u8]| parse_rules(bytes, has_backend, has_anonymous)))
            .transpose()?;
        Ok(Access {
            rules: rules.unwrap_or_default(),
            is_open,
            clients_may_broadcast,
        })
    })
}

fn parse_rules(file: &[u8], has_backend: bool, has_anonymous: bool) -> Result<Rules, String> {
    const NO_RULES: &str = "it is empty, or has only comments; to have no rules, write `room = []`";
    // A file is empty while it is being rewritten, and after a template has failed to render.
    if key_file::document(file).is_empty() {
        return Err(NO_RULES.to_owned());
    }
    let text = std::str::from_utf8(file).map_err(|_| "it is not UTF-8 text")?;
    let rules = Rules::parse(text).map_err(|error| error.to_string())?;
    if rules.needs_backend() && !has_backend {
        return Err("a rule uses \"backend\", which requires --access-url".to_owned());
    }
    for warning in rules.warnings(has_anonymous) {
        tracing::warn!("--access: {warning}");
    }
    Ok(rules)
}

fn backend_secret(config: &Config, files: &mut Files) -> Loaded<Vec<u8>> {
    let webhook = config.webhook.clone();
    if webhook.url.is_none() && config.access.url.is_none() && webhook.secret_file.is_none() {
        return Ok(Arc::default());
    }
    let file = config.webhook.secret_file.iter();
    files.load(file.map(|path| ("webhook-secret-file", path)), move |_| {
        webhook.secret()
    })
}

/// Loads the root certificates for HTTPS requests from `--https-ca`, falling back to the system's.
fn roots(config: &Config, files: &mut Files) -> Loaded<RootCertificates> {
    if config.https_ca.is_none() && config.calls_https() {
        // Fail at startup. Otherwise, every request would fail later, and only the log would show
        // it.
        RootCertificates::system().config().map_err(|error| {
            let reason = format!("{error}; install them (ca-certificates), or specify a file");
            ConfigError::new("https-ca", "", reason)
        })?;
    }
    let file = config.https_ca.iter().map(|path| ("https-ca", path));
    files.load(file, |files| match files.first() {
        None => Ok(RootCertificates::system()),
        Some(file) => file.parse(RootCertificates::from_pem),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_without_rules_must_say_so() {
        let parse = |text: &str| parse_rules(text.as_bytes(), false, false);
        for text in ["", "\n", "# generated\n"] {
            assert!(parse(text).unwrap_err().contains("`room = []`"), "{text:?}");
        }
        assert_eq!(parse("room = []"), Ok(Rules::default()));
    }
}

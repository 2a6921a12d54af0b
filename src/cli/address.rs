//! Connection flags shared by several commands, and hints for common connection errors.

use super::outcome::{Failure, rejected};
use clap::Args;
use ringpost_base::config::read_file;
use ringpost_base::util::key_file;
use ringpost_client::{Error, RootCertificates, Target, Token};

/// Loads the PEM file given by `--ca`.
pub fn root_certificates(path: &str) -> Result<RootCertificates, Failure> {
    let pem = read_file(path.as_ref(), key_file::BYTES_MAX).map_err(rejected)?;
    RootCertificates::from_pem(&pem).map_err(rejected)
}

/// Flags for connecting to a node's admin port.
#[derive(Debug, Args)]
pub struct AdminAddress {
    /// Admin address of a node (its --admin-listen): host:port, http://host:port or
    /// https://host:port
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:7201")]
    node: Target,

    /// PEM file with the CA certificates for verifying an https:// node. Default: the system trust
    /// store
    #[arg(long, value_name = "FILE", value_parser = root_certificates)]
    ca: Option<RootCertificates>,
}

impl AdminAddress {
    /// Returns the node's address, configured to trust the `--ca` certificates.
    pub fn node(&self) -> Target {
        let roots = self.ca.clone().unwrap_or_default();
        self.node.clone().with_root_certificates(&roots)
    }
}

/// Flags for connecting to a node's client port.
#[derive(Debug, Args)]
pub struct ClientAddress {
    /// Client address of a node (its --listen): host:port, optionally prefixed with ws://, wss://,
    /// http:// or https://
    #[arg(long, value_name = "URL", default_value = "ws://127.0.0.1:7001")]
    pub node: Target,

    /// PEM file with the CA certificates for verifying a wss:// node. Default: the system trust
    /// store
    #[arg(long, value_name = "FILE", value_parser = root_certificates)]
    pub ca: Option<RootCertificates>,

    /// User token, if the cluster requires one. Prefer the environment variable, because command
    /// lines are visible to other users of the machine
    #[arg(long, env = "RINGPOST_TOKEN", hide_env_values = true)]
    pub token: Option<Token>,
}

/// Returns the error message for a command that only works with `ringpost serve`.
pub fn is_a_proxy(node: &Target) -> String {
    format!(
        "{node} is a proxy node, and this command needs `ringpost serve`. A proxy node supports only \
         status, health, locate and remove, all on its admin address"
    )
}

/// Formats a request error. A 404, or a 401 when no credential was sent, is replaced by a hint
/// about which flag to fix, because the node's own message is aimed at client developers.
pub fn explain(error: &Error, has_credential: bool) -> String {
    const ADDRESS_HINT: &str = "returned 404 Not Found: locate, send and bench need the node's \
                                client address (--listen), and other commands need its admin \
                                address (--admin-listen). On a proxy node, locate needs the admin \
                                address too";
    const CREDENTIAL_HINT: &str = "returned 401 Unauthorized: pass a user token with --token or \
                                   RINGPOST_TOKEN, or, for the admin port, an API key with \
                                   --api-key-file";
    match error {
        // A proxy node starts each of its own errors with this prefix.
        Error::Rejected {
            node,
            status: 404,
            response,
            ..
        } if response.contains(": ringpost: ") => is_a_proxy(node),
        Error::Rejected { node, status, .. } if *status == 404 => format!("{node} {ADDRESS_HINT}"),
        Error::Rejected { node, status, .. } if *status == 401 && !has_credential => {
            format!("{node} {CREDENTIAL_HINT}")
        }
        _ => error.to_string(),
    }
}

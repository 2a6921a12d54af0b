//! The flags that name a node, which several commands share, and the advice when that node cannot be asked.

use super::outcome::{Failure, rejected};
use clap::Args;
use ringpost::client::{Error, RootCertificates, Target, Token};

/// Reads the file of `--ca`.
pub fn root_certificates(path: &str) -> Result<RootCertificates, Failure> {
    let pem =
        std::fs::read(path).map_err(|error| rejected(format!("it cannot be read ({error})")))?;
    RootCertificates::from_pem(&pem).map_err(rejected)
}

/// The address of a node for operators, and how to trust it.
#[derive(Debug, Args)]
pub struct AdminAddress {
    /// A node's admin address (--admin-listen): http://host:port or host:port; with TLS https://host:port
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:7201")]
    node: Target,

    /// Root certificates in PEM that an https:// node's must be signed by. Default: the system's
    #[arg(long, value_name = "FILE", value_parser = root_certificates)]
    ca: Option<RootCertificates>,
}

impl AdminAddress {
    /// Returns the address, with the certificates to trust.
    pub fn node(&self) -> Target {
        let roots = self.ca.clone().unwrap_or_default();
        self.node.clone().trusting(&roots)
    }
}

/// The address of a node for clients, and how client and node authenticate each other.
#[derive(Debug, Args)]
pub struct ClientAddress {
    /// A node's client address (--listen): ws://host:port, http://host:port or host:port; with TLS wss://host:port or
    /// https://host:port
    #[arg(long, value_name = "URL", default_value = "ws://127.0.0.1:7001")]
    pub node: Target,

    /// Root certificates in PEM that a wss:// node's must be signed by. Default: the system's
    #[arg(long, value_name = "FILE", value_parser = root_certificates)]
    pub ca: Option<RootCertificates>,

    /// The user's token, if the nodes need one. Safer in the environment, because other users of the machine see
    /// command lines
    #[arg(long, env = "RINGPOST_TOKEN", hide_env_values = true)]
    pub token: Option<Token>,
}

/// Explains why a node could not be asked. Where its own sentence is rather for authors of clients, there is another.
pub fn explain(error: &Error, has_credential: bool) -> String {
    const ADDRESS: &str = "has no such path: locate, send and bench take a client address (--listen of the node), other \
                           commands an admin address (--admin-listen)";
    const CREDENTIAL: &str = "answered 401 Unauthorized: give the user's token by --token or RINGPOST_TOKEN, or at an \
                              admin address a key of its --api-keys-file by --api-key-file";
    match error {
        Error::Rejected { node, status, .. } if *status == 404 => format!("{node} {ADDRESS}"),
        Error::Rejected { node, status, .. } if *status == 401 && !has_credential => {
            format!("{node} {CREDENTIAL}")
        }
        _ => error.to_string(),
    }
}

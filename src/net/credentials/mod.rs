//! Secrets, certificates and API keys.
//!
//! All of these are loaded from files at startup. They are reloaded whenever their files change, so
//! credentials can be rotated without a restart.

mod api_keys;
mod certificates;
pub mod files;
pub mod peers;
mod tickets;
mod tls;

pub use self::api_keys::{ApiKeys, KeyPermissions};
pub use self::certificates::check_certificates;
pub use self::files::{Files, Reloadable};
pub use self::peers::PeerTls;
pub(crate) use self::peers::{AuthenticatedPeer, handshake_failure_reason};
pub(crate) use self::tickets::server_name;
pub use self::tls::{ServerTls, speaks_plain_http};

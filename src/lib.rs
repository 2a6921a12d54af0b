//! Ringpost: a WebSocket cluster on a consistent hash ring, with no broker.
//!
//! Every node is equal. Nodes detect each other by gossip and build the same ring over user ids. The ring sends each
//! client to the node that owns its user, and each message to the node that can deliver it.
//!
//! ```no_run
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let mut config = ringpost::Config::new(ringpost::id::NodeId::new("n1")?);
//! config.insecure_users = true;
//! let node = ringpost::Node::start(config).await?;
//! println!("clients connect to {}/ws?user=…", node.ready().url);
//! node.drain().await;
//! # Ok(())
//! # }
//! ```
//!
//! # Features
//!
//! - `client`: the module `client`, with which a program connects to a cluster as a user.
//! - `server`: `Node` and all else that runs a node in a program.
//! - `cli`, on by default: both of them, and the command `ringpost`.
//! - `postgres`, on by default: `server`, and the outbox in PostgreSQL.

#[doc(inline)]
pub use ringpost_base::{error, error::RunError, id};
#[cfg(feature = "client")]
#[doc(inline)]
pub use ringpost_client as client;
#[cfg(feature = "server")]
#[doc(inline)]
pub use {
    async_trait::async_trait,
    ringpost_base::config::{self, Config},
    ringpost_server::handler::{
        self, Body, Handle, Handler, Incoming, Message, RawHandler, RawSession, Recipient,
        Rejection, SendKind, Session, Verdict,
    },
    ringpost_server::{Node, Ready, StartError},
};

/// The gRPC API with which backends send: the generated types of `proto/ringpost/v1/api.proto` and a client.
///
/// ```no_run
/// use ringpost::api::{SendRequest, Target, api_client::ApiClient, target::To};
///
/// # async fn run() -> Result<(), Box<dyn std::error::Error>> {
/// let mut api = ApiClient::connect("http://127.0.0.1:7201").await?;
/// let message = SendRequest {
///     from: "shop".into(),
///     to: Some(Target { to: Some(To::User("bob".into())) }),
///     id: "order-1".into(),
///     body: r#"{"text":"it is on its way"}"#.into(),
///     ..SendRequest::default()
/// };
/// let receipt = api.send(message).await?.into_inner();
/// println!("{:?}", receipt.status());
/// # Ok(())
/// # }
/// ```
#[cfg(feature = "server")]
pub mod api {
    pub use ringpost_protocol::api::grpc::*;
}

/// Compiles the Rust code in the document.
#[cfg(all(doctest, feature = "client", feature = "server"))]
#[doc = include_str!("../docs/guides/rust-library.md")]
struct LibraryDocument;

//! The gRPC API with which backends send: the generated types of `proto/ringpost/v1/api.proto` and a client.
//!
//! ```no_run
//! use ringpost::api::{SendRequest, Target, api_client::ApiClient, target::To};
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let mut api = ApiClient::connect("http://127.0.0.1:7201").await?;
//! let message = SendRequest {
//!     from: "shop".into(),
//!     to: Some(Target { to: Some(To::User("bob".into())) }),
//!     id: "order-1".into(),
//!     body: r#"{"text":"it is on its way"}"#.into(),
//!     ..SendRequest::default()
//! };
//! let receipt = api.send(message).await?.into_inner();
//! println!("{:?}", receipt.status());
//! # Ok(())
//! # }
//! ```

pub use self::generated::*;

#[allow(missing_docs, clippy::pedantic, reason = "generated")]
mod generated {
    tonic::include_proto!("ringpost.v1");
}

//! The three ports. Each decides on a request's target, and passes it to the forwarder.
//!
//! - [`client`] routes by the key in the request.
//! - [`admin`] routes by the key in the path, for the app's own messages. It also serves operators.
//! - [`peer`] passes requests from other nodes to the local app.
//!
//! [`listener`] accepts and limits the connections of the first two.

pub mod admin;
pub mod client;
pub mod listener;
pub mod peer;
mod status;

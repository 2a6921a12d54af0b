//! Tests of the Rust client and of third-party WebSocket libraries against real nodes.

mod python_clients;
mod rust_client;

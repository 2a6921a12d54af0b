//! The handlers and handles of the library, on clusters of nodes in this process. The clients share no code with the
//! library.
#![allow(clippy::unwrap_used)]

mod anywhere;
mod blocking;
mod examples;
mod failing;
mod judging;
pub mod ring;
mod script;

//! Changes of presence, and the limit for the sessions of a user.

mod changes;
mod limits;
mod members;

//! Conversations: the members of rooms, their read positions, and the index of a user's rooms.
//!
//! The node that is asked turns a call into [steps](crate::link::conversations::Step) for the owners of rooms and users.
//! Answers and ticks drive the work, so it needs no task. The rules are in `docs/stored-data.md`, section "Members".
//!
//! | files | subject |
//! | --- | --- |
//! | `calls`, `requests`, `lists` | the node that a backend or a client has asked |
//! | `repair` | what owners send without being asked |
//! | `owner` | the owners carry out steps. Some of these begin rounds of their own |
//! | `rounds` | steps go to their owners, and are repeated |

mod calls;
mod lists;
mod owner;
mod repair;
mod requests;
mod rounds;

//! Imports conversations from another system. See "Imports" in `docs/internals/passivation.md`.
//!
//! A room's owner takes each [`Portion`] of its lines through these steps, and the archive's
//! importer does the I/O in between:
//!
//! 1. A [`Ticket`] notes the room's state in the partition.
//! 2. A [`Plan`] compares the lines with what the database has.
//! 3. A [`Reservation`] keeps all requests away from the room, and sets offsets aside.
//! 4. [`build()`] turns the new lines into events, which go to the database without being replicated.
//! 5. [`Reservation::release`] gives the room an ordinary stub.

mod build;
pub mod lines;
mod plan;
mod portion;
mod reservation;

pub use self::build::build;
pub use self::plan::{Comparison, Plan};
pub use self::portion::{ImportRooms, Imported, Portion};
pub use self::reservation::{Reservation, Term, Ticket};

//! Imports conversations from another system. See "Imports" in `docs/internals/passivation.md`.
//!
//! The command first takes a [`Survey`] of the file. A room's owner then takes each [`Portion`] of
//! its lines through these steps, and the archive's importer does the I/O in between:
//!
//! 1. A [`Ticket`] notes the room's state in the partition.
//! 2. A [`Plan`] compares the lines with what the database has. A [check](CheckRooms) ends here.
//! 3. A [`Reservation`] keeps all requests away from the room, and sets offsets aside.
//! 4. [`build()`] turns the new lines into events, which go to the database without being replicated.
//! 5. [`Reservation::release`] gives the room an ordinary stub.

mod build;
mod fields;
pub mod lines;
mod plan;
mod portion;
mod reservation;
mod survey;

pub use self::build::build;
pub use self::plan::{Comparison, Plan, check_repeat};
pub use self::portion::{CheckRooms, ImportRooms, Imported, Portion};
pub use self::reservation::{Reservation, Term, Ticket};
pub use self::survey::{Entry, LineError, Order, Reading, Survey};

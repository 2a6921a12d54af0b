//! The protocol of the [echo app](crate::workload::app), which returns each message unchanged.

use super::{Event, Frames, Protocol};
use crate::error::Error;
use crate::payload::{Body, User};

pub struct Echo {
    user: User,
    is_ready: bool,
}

impl Echo {
    pub fn new(user: User) -> Self {
        Self {
            user,
            is_ready: false,
        }
    }
}

impl Protocol for Echo {
    fn path(&self) -> String {
        format!("/?key=u{}", self.user)
    }

    /// A proxy may allocate its buffers only when the first message passes.
    fn greet(&self, out: &mut Frames) {
        out.text(&[b"hello"]);
    }

    fn is_ready(&self) -> bool {
        self.is_ready
    }

    fn receive(
        &mut self,
        data: &[u8],
        _out: &mut Frames,
        emit: &mut dyn FnMut(Event),
    ) -> Result<(), Error> {
        if self.is_ready {
            emit(Event::Message(data));
        }
        self.is_ready = true;
        Ok(())
    }

    fn send(&mut self, _to: User, body: &Body, out: &mut Frames) {
        out.text(&[&body.0]);
    }
}
